"""The command: its verbs, its errors, and the exit codes."""

import argparse
import base64
import importlib.metadata
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from importlib.metadata import EntryPoint
from pathlib import Path

import pytest

from coterie.cli import command
from coterie.cli.demo.cluster import Agent
from coterie.cli.subcommands import parser
from coterie.cli.subcommands import registry as table
from coterie.node.config import ENVIRONMENT, OTHER_VARIABLES
from coterie.node.key_derivation import new_secret
from coterie.node.network import udp
from coterie.node.storage.disk import Disk
from tests.cli.running import Output, failing, printed, run


def test_without_arguments_it_says_what_to_try_first(capsys: Output) -> None:
    out = printed(capsys)
    for example in "coterie demo", "coterie agent", "coterie counter increment visits":
        assert example in out
    assert len(out.splitlines()) <= 12
    assert max(map(len, out.splitlines())) <= 80


def test_help_lists_every_verb_also_those_of_other_packages(capsys: Output) -> None:
    out = printed(capsys, "--help")
    for verb in ("demo", "keygen", "agent", "members", "info", "join", "leave", "counter", "set"):
        assert f"\n  {verb} " in out
    for verb in "map", "digest", "wait", "sim", "bench":
        assert f"\n  {verb} " in out


def test_the_help_has_one_line_for_each_verb_under_its_heading_and_their_own_help_the_rest(
    capsys: Output,
) -> None:
    out = printed(capsys, "--help")
    _, _, *sections = out.partition("\noptions:")[0].split("\n\n")
    listed = {}
    for section in sections:
        heading, *lines = section.splitlines()
        listed[heading] = [line.split()[0] for line in lines]
    assert listed == {
        f"{heading}:": " ".join(group.values()).split() for heading, group in table.GROUPS.items()
    }
    assert max(map(len, out.splitlines())) <= 80
    assert "is a text again" in " ".join(printed(capsys, "map", "put", "--help").split())


def test_the_parser_is_where_tools_for_completion_look_for_it(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    found = []

    def parse_args(parser: argparse.ArgumentParser, *_: object) -> None:
        found.append(parser)
        raise SystemExit

    monkeypatch.setattr(argparse.ArgumentParser, "parse_args", parse_args)
    with pytest.raises(SystemExit):
        command.main(["members"])
    assert "members" in found[0].format_help()


def test_a_foreign_verb_is_loaded_only_when_it_is_asked_for(
    capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    broken = EntryPoint("broken", "no.such.module:add", "coterie.verbs")
    monkeypatch.setattr(importlib.metadata, "entry_points", lambda group: [broken])
    assert "\nother packages:\n  broken " in printed(capsys, "--help")
    assert len(base64.b64decode(printed(capsys, "keygen"))) == 32
    assert "no is not installed" in failing(capsys, 1, "broken")


MODULES = {module for group in table.GROUPS.values() for module in group} - {table.ELSEWHERE}


@pytest.mark.parametrize("module", sorted(MODULES))
def test_the_table_says_where_each_verb_is(module: str) -> None:
    added = parser.Parser().add_subparsers()
    importlib.import_module(f"coterie.cli.subcommands.{module}").add(added)
    listed = " ".join(group.get(module, "") for group in table.GROUPS.values()).split()
    assert sorted(added.choices) == sorted(listed)


def test_verbs_are_listed_without_the_protocol() -> None:
    """Loading it takes longer than all that most verbs do."""
    program = """
import sys
from coterie.cli.command import parser
parser("")
print({"coterie.gossip", "trio", "nacl", "rich", "starlette"} & {*sys.modules})
"""
    ended = subprocess.run([sys.executable, "-P", "-c", program], capture_output=True, check=True)
    assert ended.stdout == b"set()\n"


def test_keygen_prints_another_secret_each_time(capsys: Output) -> None:
    assert printed(capsys, "keygen") != printed(capsys, "keygen")


@pytest.mark.parametrize(
    "line",
    [
        "nonsense",
        "counter",
        "counter multiply visits",
        "counter get",
        "counter increment visits many",
        "counter get visits -o yaml",
        "counter get visits --timeout soon",
        "members --timeout 0s",
        "members --timeout 99999999999999s",
        "query load --timeout 99999999999999s",
        "set add online",
        "wait",
        "wait --for members",
        "wait --for members=-1",
        "wait --for state:a=dead",
        "wait --for members=" + "9" * 5000,
        "agent --tag role",
        "counter get visits --agent ftp://127.0.0.1",
        "counter get visits --agent ftp://127.0.0.1:7848",
        "help nonsense",
        "--agent 127.0.0.1:7848",
        "--nonsense members",
    ],
)
def test_bad_usage_is_2(capsys: Output, line: str) -> None:
    failing(capsys, 2, *line.split())


@pytest.mark.parametrize(
    ("line", "same"),
    [
        ("help", "--help"),
        ("help members", "members --help"),
        ("--help members", "members --help"),
        ("help counter get", "counter get --help"),
        ("--agent 127.0.0.1 help members", "members --help"),
        ("version", "--version"),
        ("-V", "--version"),
    ],
)
def test_help_and_version_are_found_by_every_habit(capsys: Output, line: str, same: str) -> None:
    assert printed(capsys, *line.split()) == printed(capsys, *same.split())


@pytest.mark.parametrize(
    ("line", "meant", "where"),
    [
        ("member", "members", "coterie --help"),
        ("ls", "members", "coterie --help"),
        ("monitro -o json", "monitor", "coterie --help"),
        ("--agent 127.0.0.1 dijest", "digest", "coterie --help"),
        ("counter incremnt visits", "increment", "coterie counter --help"),
        ("counter incr visits", "increment", "coterie counter --help"),
        ("map set config a 1", "put", "coterie map --help"),
        ("set list online", "get", "coterie set --help"),
        ("incr visits", "counter increment", "coterie --help"),
        ("counter visits", "get visits", "coterie counter --help"),
        ("logs", "monitor", "coterie --help"),
        ("reload", "kill -HUP PID, or systemctl reload coterie", "coterie --help"),
        ("catalog", "services", "coterie --help"),
        ("maint", "services", "coterie --help"),
        ("cluster", "info", "coterie --help"),
        ("members --json", "-o json", "coterie members --help"),
        ("--host 127.0.0.1 members", "--agent", "coterie --help"),
        ("members --ouptut json", "--output", "coterie members --help"),
        ("counter get visits --time 1s --agnet x", "--agent", "coterie counter get --help"),
    ],
)
def test_a_wrong_word_gets_the_one_that_was_meant(
    capsys: Output, line: str, meant: str, where: str
) -> None:
    said = failing(capsys, 2, *line.split())
    assert f"(did you mean {meant}?); try: {where}\n" in said


def test_a_word_that_is_like_no_other_gets_no_guess(capsys: Output) -> None:
    line = failing(capsys, 2, "zzz")
    assert line == "coterie: 'zzz' is not a verb; try: coterie --help\n"


def test_the_agent_may_stand_before_the_verb_and_without_http(
    running: Agent, capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    address = running.http.removeprefix("http://")
    digest = printed(capsys, "digest", "--agent", running.http)
    assert printed(capsys, "--agent", address, "digest") == digest
    assert printed(capsys, f"--agent={address}", "--timeout", "9s", "digest") == digest
    assert printed(capsys, "--agent", "127.0.0.1:1", "digest", "--agent", address) == digest
    monkeypatch.setenv("COTERIE_AGENT", address)
    assert printed(capsys, "-o", "json", "digest") == printed(capsys, "digest", "--output", "json")


@pytest.fixture
def nobody() -> Iterator[str]:
    """The address of no agent."""
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))  # bound and not listening: nobody else can take it
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"


def test_no_agent_is_3(nobody: str, capsys: Output, tmp_path: Path) -> None:
    for verb in "members", "info", "digest", "counter get x", "map put m k 1", "leave":
        assert nobody in failing(capsys, 3, *verb.split(), "--agent", nobody)
    failing(capsys, 3, "wait", "--for", "converged", "--timeout", "0s", "--agent", nobody)
    failing(capsys, 3, "digest", "--agent", f"unix:{tmp_path}/absent")


def test_an_agent_that_does_not_answer_is_3(capsys: Output) -> None:
    with socket.create_server(("127.0.0.1", 0)) as deaf:
        url = f"http://127.0.0.1:{deaf.getsockname()[1]}"
        line = failing(capsys, 3, "digest", "--agent", url, "--timeout", "50ms")
        assert "no answer in 0.05 s" in line


@pytest.mark.parametrize(
    "line",
    [
        "counter get \udcff",
        "set add s \udcff",
        "members --agent http://\udcff:1",
        "members --agent http://" + "a" * 300 + ".com",
    ],
)
def test_text_that_cannot_be_sent_is_one_line(agent: Agent, capsys: Output, line: str) -> None:
    capsys.readouterr()
    assert run(*line.split()) in (2, 3)
    out, err = capsys.readouterr()
    assert out == ""
    assert err.startswith("coterie: ")
    assert err.count("\n") == 1


def test_a_misspelled_variable_is_named(
    running: Agent, capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    kubernetes = "SERVICE_HOST", "SERVICE_PORT_HTTP", "PORT", "PORT_7848_TCP_ADDR"
    for name in (*kubernetes, *OTHER_VARIABLES):
        monkeypatch.setenv(f"COTERIE_{name}", "1")
    for variable in ENVIRONMENT:
        monkeypatch.setenv(variable, "1")
    printed(capsys, "digest", "--agent", running.http)
    monkeypatch.setenv("COTERIE_AGNET", running.http)
    assert run("digest", "--agent", running.http) == 0
    said = "coterie: COTERIE_AGNET has no effect (did you mean COTERIE_AGENT?)\n"
    assert capsys.readouterr().err == said


def test_the_flag_goes_before_the_environment(
    running: Agent, nobody: str, capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COTERIE_AGENT", nobody)
    failing(capsys, 3, "digest")
    printed(capsys, "digest", "--agent", running.http)


@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("rich.console", "needs the extra 'agent' (rich is not installed); try: pip install 'cot"),
        ("distributed", "needs the extra 'dask' (distributed is not installed); try: pip install"),
        (
            "dns.resolver",
            "needs the extra 'dns' (dns is not installed); try: pip install 'coterie[",
        ),
        ("google.protobuf", "needs the extra 'grpc' (google is not installed)"),
        ("opentelemetry.sdk", "needs the extra 'otel' (opentelemetry is not installed)"),
        ("trio", "only partly installed (trio is not installed); try: pip install --force-rein"),
        ("anyio", "only partly installed (anyio is not installed)"),
    ],
)
def test_what_is_missing_is_named_with_what_installs_it(
    capsys: Output, monkeypatch: pytest.MonkeyPatch, name: str, said: str
) -> None:
    def load(*_: object) -> None:
        raise ModuleNotFoundError(f"No module named {name!r}", name=name)

    monkeypatch.setattr(table, "add", load)
    assert said in failing(capsys, 1, "members")


def test_a_missing_extra_is_named(capsys: Output, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "coterie.agent.daemon", None)
    monkeypatch.delitem(sys.modules, "coterie.agent.daemon")
    monkeypatch.setitem(sys.modules, "httptools", None)
    line = failing(capsys, 1, "agent", "--dev")
    assert "pip install 'coterie[agent]'" in line


def test_output_that_cannot_be_written_is_one_line(agent: Agent) -> None:
    command_line = [sys.executable, "-P", "-m", "coterie", "members"]
    with Path("/dev/full").open("wb") as full:
        ended = subprocess.run(
            command_line, stdout=full, stderr=subprocess.PIPE, timeout=30, check=False
        )
    assert ended.returncode == 1
    assert ended.stderr == b"coterie: the system refuses (No space left on device)\n"


def test_a_reader_that_has_seen_enough_is_no_error(agent: Agent) -> None:
    command_line = [sys.executable, "-P", "-m", "coterie", "members"]
    with subprocess.Popen(command_line, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.close()
        assert process.stderr.read() == b""
    assert process.returncode == 0


def start_agent(*arguments: str, environ: dict[str, str] | None = None, code: int = 1) -> str:
    """The one line of an agent that cannot start: it ends at once, with this code and no
    traceback.
    """
    clean = {key: value for key, value in os.environ.items() if not key.startswith("COTERIE_")}
    ended = subprocess.run(
        [sys.executable, "-P", "-m", "coterie", "agent", *arguments],
        capture_output=True,
        text=True,
        env=clean | (environ or {}),
        timeout=30,
        check=False,
    )
    assert (ended.returncode, ended.stdout) == (code, "")
    assert ended.stderr.startswith("coterie: ")
    assert ended.stderr.count("\n") == 1, ended.stderr
    return ended.stderr


def test_an_agent_whose_settings_are_wrong_does_not_start(tmp_path: Path, capsys: Output) -> None:
    def refuse_settings(*arguments: str) -> str:
        return failing(capsys, 2, "agent", *arguments)

    file = tmp_path / "coterie.toml"
    file.write_text('nmae = "web-1"\n')
    assert "nmae" in refuse_settings("--config", str(file))
    file.write_text("name = web-1\n")
    assert "is not TOML" in refuse_settings("--config", str(file))
    absent = str(tmp_path / "absent")
    assert absent in refuse_settings("--config", absent)
    assert absent in refuse_settings("--secret-file", absent)
    assert "secret: " in refuse_settings("--bind", "0.0.0.0:0")
    assert "bind: " in refuse_settings("--bind", "nowhere")
    assert "http: " in refuse_settings("--http", "0.0.0.0:0")
    assert "join: " in refuse_settings("--join", "a:b:c")
    assert "octal" in refuse_settings("--join", "010.0.0.5:7847")
    assert "advertise: " in refuse_settings("--advertise", "0.0.0.0")
    assert "'uptime' is not TOPIC=COMMAND" in refuse_settings("--on-query", "uptime")
    assert "'x' has two commands" in refuse_settings("--on-event", "x=one", "--on-event", "x=two")
    assert "no closing quotation" in refuse_settings("--on-query", "x=echo 'one")
    assert "command_timeout: " in refuse_settings("--command-timeout", "soon")
    assert "profile: " in start_agent(environ={"COTERIE_PROFILE": "fast"}, code=2)


def test_an_agent_whose_network_card_has_no_address_yet_may_be_started_again(
    monkeypatch: pytest.MonkeyPatch, capsys: Output
) -> None:
    """As while the machine starts: a supervisor takes 2 for a setting that stays wrong."""
    monkeypatch.setattr(udp, "cards", lambda: ["eth7"])
    monkeypatch.setattr(udp, "of_card", lambda _: [])
    assert "'eth7' has no address" in failing(capsys, 1, "agent", "--bind", "eth7")
    assert "eth7" in failing(capsys, 2, "agent", "--bind", "eth8")


def test_an_agent_whose_ports_are_taken_does_not_start(running: Agent) -> None:
    url = running.http.removeprefix("http://")
    line = start_agent("--bind", "127.0.0.1:0", "--http", url)
    assert url in line
    assert "Address already in use" in line
    line = start_agent("--bind", running.gossip, "--http", "127.0.0.1:0")
    assert running.gossip in line
    assert "; try: " in line


def test_an_agent_whose_data_directory_is_a_file_does_not_start(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.touch()
    line = start_agent("--bind", "127.0.0.1:0", "--http", "127.0.0.1:0", "--data-dir", str(file))
    assert str(file) in line


def test_an_agent_whose_data_directory_is_in_use_does_not_start(running: Agent) -> None:
    used = str(running.directory / running.name)
    line = start_agent("--bind", "127.0.0.1:0", "--http", "127.0.0.1:0", "--data-dir", used)
    assert used in line
    assert "another process" in line


def test_an_agent_without_its_disk_key_does_not_start(tmp_path: Path) -> None:
    key, other = tmp_path / "key", tmp_path / "other"
    for file in (key, other):
        file.write_text(new_secret())
        file.chmod(0o600)
    data = tmp_path / "data"
    Disk(data, [key.read_bytes()]).close()
    options = ["--bind", "127.0.0.1:0", "--http", "127.0.0.1:0", "--data-dir", str(data)]
    assert "there is no disk key); try: --disk-key-file FILE" in start_agent(*options)
    assert "another disk key); try: " in start_agent(*options, "--disk-key-file", str(other))
    other.unlink()
    line = start_agent(*options, environ={"COTERIE_DISK_KEY_FILE": str(other)})
    assert "No such file or directory); try: " in line


def test_options_may_stand_before_an_argument_that_may_be_left_out(
    agent: Agent, capsys: Output
) -> None:
    assert printed(capsys, "event", "deploy", "--json", '{"v": 7}') == ""
    assert printed(capsys, "rtt", "solo", "--agent", agent.http, "solo") == "0.000 ms\n"
    assert "unrecognized" in failing(capsys, 2, "event", "deploy", "--json", "1", "2")
