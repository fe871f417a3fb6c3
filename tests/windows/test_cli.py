"""Tests of the agent and the command-line interface on Windows."""

import json
import os
import re
import subprocess
import sys
from urllib.parse import urljoin
from urllib.request import urlopen

import pytest

from coterie.cli.command import main
from tests.windows.consoles import COTERIE, read_until, running, running_agent

pytestmark = pytest.mark.skipif(sys.platform != "win32", reason="tests the rules of Windows")

UNIX_ADVICE = r"chmod|chown|sudo|ulimit|\bkill -|export \w+=|SIG[A-Z]{3}|XDG_|systemctl"
NAME = "Łukasz"


@pytest.fixture(scope="module")
def agent():
    with running_agent("--dev") as agent:
        assert main(["set", "add", "names", NAME, "--agent", agent.url]) == 0
        yield agent


def run_piped(*arguments, **variables):
    environment = os.environ | {"PYTHONUTF8": "0", "PYTHONIOENCODING": ""} | variables
    return subprocess.run([*COTERIE, *arguments], capture_output=True, env=environment, check=False)


def test_piped_text_is_utf8(agent):
    assert run_piped("set", "get", "names", "--agent", agent.url).stdout.decode().strip() == NAME


@pytest.mark.parametrize(("code_page", "warning_count"), [(437, 1), (65001, 0)])
def test_piped_text_names_the_remedy_for_the_code_page_of_the_console(
    agent, code_page, warning_count
):
    program = f"""
import sys
from coterie.cli.command import main
from coterie.node.platform.windows.api import kernel32
kernel32.GetConsoleOutputCP = lambda: {code_page}
sys.exit(main(["set", "get", "names", "--agent", {agent.url!r}]))
"""
    environment = os.environ | {"PYTHONUTF8": "0", "PYTHONIOENCODING": ""}
    command = [sys.executable, "-c", program]
    result = subprocess.run(command, capture_output=True, env=environment, check=True)
    assert result.stdout.decode().strip() == NAME
    assert result.stderr.count(b"[Console]::OutputEncoding") == warning_count


def test_piped_json_is_valid_in_every_code_page(agent):
    result = run_piped("set", "get", "names", "-o", "json", "--agent", agent.url)
    assert json.loads(result.stdout.decode("ascii"))["value"] == [NAME]


def test_chosen_code_page_fails_with_the_remedy(agent):
    result = run_piped("set", "get", "names", "--agent", agent.url, PYTHONIOENCODING="cp1252")
    assert b"PYTHONUTF8=1" in result.stderr


def test_piped_log_is_utf8():
    with running(*COTERIE, "agent", "--dev", "--http", "127.0.0.1:0", "--name", NAME) as process:
        assert read_until(process, r"ready: name=(\S+)")[1] == NAME


def test_closed_pipe_is_not_an_error(agent):
    reader, writer = os.pipe()
    os.close(reader)
    argv = [*COTERIE, "members", "--agent", agent.url]
    result = subprocess.run(argv, stdout=writer, stderr=subprocess.PIPE, check=False)
    os.close(writer)
    assert (result.returncode, result.stderr) == (0, b"")


def test_metrics_are_served(agent):
    with urlopen(f"{agent.url}/metrics") as response:
        assert b"coterie_" in response.read()


def test_dashboard_is_served_with_its_script(agent):
    with urlopen(f"{agent.url}/") as response:
        page = response.read().decode()
        base = response.url
    script = re.search(r'<script[^>]* src="([^"]+)"', page)[1]
    with urlopen(urljoin(base, script)) as response:
        assert response.headers.get_content_type() == "text/javascript"


def test_grpc_is_served(agent):
    grpc = pytest.importorskip("grpc")
    v1 = pytest.importorskip("coterie.agent.grpc.values").v1
    with grpc.insecure_channel(agent.url.removeprefix("http://")) as channel:
        response = channel.unary_unary("/coterie.v1.Members/List")(b"", timeout=30)
    assert len(v1.ListMembersResponse.FromString(response).members) == 1


@pytest.mark.long
def test_demo_succeeds():
    result = run_piped("demo")
    assert result.returncode == 0, result.stdout + result.stderr


def test_doctor_finds_an_agent_at_another_address(agent):
    offline_checks = pytest.importorskip("coterie.cli.diagnosis.offline_checks")
    assert offline_checks.Ports().listen_addresses(agent.process.pid) == [
        agent.url.removeprefix("http://")
    ]


def test_command_of_a_killed_leader_is_killed(agent):
    psutil = pytest.importorskip("psutil")
    command = (sys.executable, "-uc", "import os, time; print(os.getpid()); time.sleep(60)")
    with running(*COTERIE, "lead", "--agent", agent.url, "job", "--", *command) as leader:
        child = psutil.Process(int(read_until(leader, r"^\d+")[0]))
    child.wait(10)


@pytest.mark.parametrize("line", ["agent --help", "lead --help", "reload"])
def test_help_names_nothing_of_unix(line, capsys):
    with pytest.raises(SystemExit):
        main(line.split())
    assert not re.search(UNIX_ADVICE, "".join(capsys.readouterr()))


@pytest.mark.parametrize("line", ["host-agent shop", "members --application shop"])
def test_unix_only_feature_fails_with_one_line(line, capsys):
    assert main(line.split()) == 4
    assert re.fullmatch(r"coterie: Windows does not support .*; try: .*\n", capsys.readouterr().err)
