"""The verbs doctor, top and debug, with an agent and without one."""

import http.server
import io
import json
import os
import pty
import re
import signal
import socket
import subprocess
import sys
import tarfile
import threading
import zipfile
from pathlib import Path

import pytest

from coterie.agent.client import AgentProblemError
from coterie.agent.diagnosis import findings
from coterie.agent.diagnosis.findings import Finding
from coterie.cli.demo.cluster import Agent
from coterie.cli.diagnosis import offline_checks as silence
from coterie.cli.diagnosis import top
from coterie.cli.subcommands import diagnosis
from tests.cli.running import Output, failing, printed, run
from tests.node.waiting import until

PARTS = "doctor members why reachability names settings log versions status".split()
TEXTS = ["tasks.txt", "threads.txt", "metrics.txt"]


def said(capsys: Output, *arguments: str) -> tuple[int, list[str]]:
    """The exit code of a verb, and its lines."""
    capsys.readouterr()
    code = run(*arguments)
    return code, capsys.readouterr().out.splitlines()


def test_the_doctor_asks_the_agent(agent: Agent, capsys: Output) -> None:
    code, (line,) = said(capsys, "doctor", "-o", "json")
    content = json.loads(line)
    assert code == bool(content["findings"])
    assert content["measured"]["disk_sync"] > 0
    assert content["measured"]["files"] > 0
    assert content["measured"]["common_ports"] == []
    assert content["agent"] == agent.http
    code, (first, *lines) = said(capsys, "doctor")
    assert first == f"agent: {agent.http} answers"
    assert lines == ["nothing is wrong"] if code == 0 else all(": " in line for line in lines)


def test_the_doctor_names_the_ports_that_firewalls_have_to_let_in(
    capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    content = {"agent": "here", "findings": [], "measured": {"common_ports": [7847, 27493]}}
    monkeypatch.setattr(diagnosis, "_examined", lambda _: content)
    code, lines = said(capsys, "doctor")
    assert code == 0
    assert "ports: other machines join at UDP 7847 and 27493" in lines


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        return int(taken.getsockname()[1])


def test_without_an_agent_the_doctor_looks_at_this_machine(
    tmp_path: Path, capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(silence, "agents", lambda: iter(()))  # those of other tests
    file = tmp_path / "agent.toml"
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.1", 0))
        port = taken.getsockname()[1]
        (tmp_path / "data").write_text("no directory")
        file.write_text(
            f'bind = "127.0.0.1:{port}"\ndata_dir = "{tmp_path}/data"\n'
            '[on_query]\nload = "/nowhere/load"\n'
        )
        words = ("doctor", "--agent", f"127.0.0.1:{free_port()}", "--config", str(file))
        code, lines = said(capsys, *words)
    assert code == 1
    first, command, directory, taker = lines
    assert first.startswith("agent: cannot reach http://127.0.0.1:")
    assert command.startswith("settings: on_query: the command '/nowhere/load' for 'load' is not")
    assert directory.startswith(f"data_dir: {tmp_path}/data is not a directory")
    assert f"process {os.getpid()} (" in taker
    assert f"has UDP port {port}" in taker
    file.write_text('nam = "x"')
    code, lines = said(capsys, *words)
    assert code == 1
    assert lines[1:] == [f"settings: nam: no such setting in '{file}'; try: name"]
    file.write_text("# later")
    assert said(capsys, *words)[1][1] == f"settings: {file} has no settings"


def test_the_settings_say_where_the_agent_is(
    running: Agent, tmp_path: Path, capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COTERIE_AGENT", f"127.0.0.1:{free_port()}")
    file = tmp_path / "agent.toml"
    file.write_text(f'http = "{running.http.removeprefix("http://")}"')
    assert json.loads(said(capsys, "doctor", "--config", str(file), "-o", "json")[1][0])["measured"]
    file.write_text(f'http = "unix:{tmp_path}/no.sock"')
    code, lines = said(capsys, "doctor", "--config", str(file))
    assert code == 1
    assert lines[1].startswith(f"agent: there is no {tmp_path}/no.sock")
    monkeypatch.setenv("COTERIE_AGENT", running.http)
    code, again = said(capsys, "doctor", "--config", str(file))
    assert (code, again[:2]) == (1, lines[:2])  # after that come the agents of other tests
    file.write_text('nam = "x"')
    code, lines = said(capsys, "doctor", "--config", str(file))
    assert (code, lines) == (1, [f"settings: nam: no such setting in '{file}'; try: name"])


def test_without_an_agent_the_doctor_looks_at_its_disk(
    tmp_path: Path, capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(silence, "agents", lambda: iter(()))
    monkeypatch.setattr(findings, "FREE_BYTES_MIN", 2**80)
    file = tmp_path / "agent.toml"
    file.write_text(f'bind = "127.0.0.1:0"\ndata_dir = "{tmp_path}/data"\n')
    words = ("doctor", "--agent", f"127.0.0.1:{free_port()}", "--config", str(file))
    code, (_, line) = said(capsys, *words)
    assert code == 1
    assert re.fullmatch(rf"disk: {tmp_path} has \d+ MiB left; try: make room", line)


def test_the_doctor_names_the_program_that_has_the_port(capsys: Output) -> None:
    server = http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        code, lines = said(capsys, "doctor", "--agent", f"127.0.0.1:{server.server_port}")
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
    assert code == 1
    assert "is no coterie agent" in lines[0]
    assert f"process {os.getpid()} (" in lines[1]
    assert lines[1].endswith("and is not an agent; try: another --http and --agent")


def test_of_another_machine_nothing_is_asked() -> None:
    (finding,) = silence.examine("http://192.0.2.7:7848", None)
    assert finding.what == "192.0.2.7 is another machine"


def test_an_agent_that_is_stopped_is_named(agent: Agent, capsys: Output) -> None:
    assert agent.pid is not None
    os.kill(agent.pid, signal.SIGSTOP)
    try:
        code, lines = said(capsys, "doctor", "--timeout", "100ms")
    finally:
        os.kill(agent.pid, signal.SIGCONT)
    assert code == 1
    assert lines[1].endswith(f"is stopped; try: kill -CONT {agent.pid}")


def test_an_archive_for_a_maintainer_has_neither_secrets_nor_data(
    agent: Agent, tmp_path: Path, capsys: Output
) -> None:
    agent.client.request("PUT", "v1", "maps", "my-name", "my-key", body='"my-value"')
    agent.client.request("PUT", "v1", "tags", body='{"role": "my-tag"}')
    assert printed(capsys, "debug", str(tmp_path / "a.tar.gz")) == ""
    assert printed(capsys, "debug", str(tmp_path / "a.zip")) == ""
    with tarfile.open(tmp_path / "a.tar.gz") as archive:
        files = {
            Path(entry.name).name: archive.extractfile(entry).read()  # type: ignore[union-attr]
            for entry in archive
        }
    with zipfile.ZipFile(io.BytesIO((tmp_path / "a.zip").read_bytes())) as packed:
        assert {Path(name).name for name in packed.namelist()} == files.keys()
    assert files.keys() == {*(f"{part}.json" for part in PARTS), *TEXTS}
    secret = (agent.directory / "secret").read_bytes().strip()
    for name, text in files.items():
        assert text, name
        for private in (secret, b"my-name", b"my-key", b"my-value", b"my-tag"):
            assert private not in text, name
    assert json.loads(files["settings.json"])["secret"] == "(hidden)"
    assert json.loads(files["names.json"]) == {"map": 1}
    assert json.loads(files["members.json"])[0]["tags"] == ["role"]
    assert "agent.ready" in {event["event"] for event in json.loads(files["log.json"])}
    assert b"coterie.agent.daemon.serve" in files["tasks.txt"]
    assert b"\ncoterie_ready 1\n" in files["metrics.txt"]


def test_an_archive_has_no_findings_with_what_users_wrote(
    tmp_path: Path, capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    told = [
        Finding("command.failed", "3 s ago: the command `my-command` for the query 'my-topic' …"),
        Finding("disk", "/data has 3 MiB left"),
        Finding("other", "1 min ago: my-value is odd"),
        Finding("settings", "on_event: the command 'my-command' for 'my-topic' is not there"),
    ]
    monkeypatch.setattr(diagnosis, "_examined", lambda _: diagnosis._told(told))
    assert run("debug", str(tmp_path / "a.zip"), "--agent", f"127.0.0.1:{free_port()}") == 3
    capsys.readouterr()
    with zipfile.ZipFile(tmp_path / "a.zip") as packed:
        findings = json.loads(packed.read("coterie-debug/doctor.json"))["findings"]
    assert [(each["check"], each["what"]) for each in findings] == [
        ("disk", "/data has 3 MiB left"),
        ("settings", "on_event"),
    ]


def test_without_an_agent_there_is_an_archive_all_the_same(tmp_path: Path, capsys: Output) -> None:
    path = tmp_path / "a.tgz"
    assert run("debug", str(path), "--agent", f"127.0.0.1:{free_port()}") == 3
    assert f"{path} has what this machine tells" in capsys.readouterr().err
    with tarfile.open(path) as archive:
        assert len(archive.getnames()) == 2
    assert "is no file that could be replaced" in failing(capsys, 1, "debug", str(tmp_path))


def test_top_in_a_pipe_prints_once(agent: Agent, capsys: Output) -> None:
    head, row = printed(capsys, "top").splitlines()
    assert head.split()[:5] == ["NAME", "STATE", "RTT", "CPU", "MEMORY"]
    assert row.split()[:2] == ["solo", "alive"]
    assert row.split()[3].endswith("%")
    assert json.loads(printed(capsys, "top", "-o", "json"))["members"][0]["vitals"]["cpu"] > 0


@pytest.mark.parametrize("how", ["q", "\x1b[Aq", pytest.param("signal", marks=pytest.mark.long)])
def test_top_on_a_terminal_goes_on_until_it_is_ended(agent: Agent, how: str) -> None:
    ours, its = pty.openpty()
    command = [sys.executable, "-P", "-m", "coterie", "top", "--agent", agent.http]
    environment = os.environ | {"TERM": "xterm", "COLUMNS": "120", "LINES": "30"}
    shown = b""

    def frames() -> bool:
        nonlocal shown
        shown += os.read(ours, 65536)
        return b"solo" in shown

    try:
        with subprocess.Popen(command, stdin=its, stdout=its, stderr=its, env=environment) as top:
            until(frames)
            if how == "signal":
                top.send_signal(signal.SIGINT)
            else:  # also after an arrow, which is three bytes
                os.write(ours, how.encode())
            assert top.wait(20) == 0
        assert b"1 alive" in shown
    finally:
        os.close(ours)
        os.close(its)


def test_top_goes_on_while_an_agent_cannot_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    class Leaving:
        """An agent that leaves, until its user has seen enough."""

        errors = iter(
            [AgentProblemError(503, {"detail": "the node is leaving"}), KeyboardInterrupt()]
        )

        def get(self, *_: str) -> None:
            raise next(self.errors)

    monkeypatch.setattr(top, "POLL_SECONDS", 0)
    assert top.show(Leaving(), []) == 0  # type: ignore[arg-type]
