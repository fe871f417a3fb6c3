"""The `doctor`, `top` and `debug` subcommands, with and without a running agent."""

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
from coterie.cli import applications
from coterie.cli.demo.cluster import Agent
from coterie.cli.diagnosis import offline_checks, top
from coterie.cli.subcommands import diagnosis
from coterie.node.local_group import runtime_dirs
from tests.cli.running import Output, run, run_failing, run_ok
from tests.ports import reserve_port
from tests.waiting import until

JSON_PARTS = "doctor members why reachability names settings log versions status".split()
TEXT_FILES = ["tasks.txt", "threads.txt", "metrics.txt"]


def run_lines(capsys: Output, *arguments: str) -> tuple[int, list[str]]:
    """Run the CLI, and return its exit code and the lines of its stdout."""
    capsys.readouterr()
    code = run(*arguments)
    return code, capsys.readouterr().out.splitlines()


def test_doctor_reports_findings_of_running_agent(agent: Agent, capsys: Output) -> None:
    code, (line,) = run_lines(capsys, "doctor", "-o", "json")
    content = json.loads(line)
    assert code == bool(content["findings"])
    assert content["measured"]["disk_sync"] > 0
    assert content["measured"]["files"] > 0
    assert content["measured"]["common_ports"] == []
    assert content["agent"] == agent.http
    code, (first, *lines) = run_lines(capsys, "doctor")
    assert first == f"agent: {agent.http} is responding"
    assert lines == ["no problems found"] if code == 0 else all(": " in line for line in lines)


def test_doctor_lists_well_known_ports(capsys: Output, monkeypatch: pytest.MonkeyPatch) -> None:
    measured = {"common_ports": [7847, 27493]}
    content = {"agent": "here", "findings": [], "notes": [], "measured": measured}
    monkeypatch.setattr(diagnosis, "_diagnose", lambda _: content)
    code, lines = run_lines(capsys, "doctor")
    assert code == 0
    assert "ports: other hosts join through UDP 7847 and 27493" in lines


def test_offline_doctor_checks_settings_data_dir_and_port(
    tmp_path: Path, capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Hide the agents that other tests have started.
    monkeypatch.setattr(offline_checks, "local_agent_pids", lambda: iter(()))
    file = tmp_path / "agent.toml"
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.1", 0))
        port = taken.getsockname()[1]
        (tmp_path / "data").write_text("no directory")
        file.write_text(
            f'bind = "127.0.0.1:{port}"\ndata_dir = "{tmp_path}/data"\n'
            '[on_query]\nload = "/nowhere/load"\n'
        )
        arguments = ("doctor", "--agent", f"127.0.0.1:{reserve_port()}", "--config", str(file))
        code, lines = run_lines(capsys, *arguments)
    assert code == 1
    first, command, directory, port_owner = lines
    assert first.startswith("agent: cannot reach http://127.0.0.1:")
    assert command.startswith("settings: on_query: the command '/nowhere/load' for 'load' was not")
    assert directory.startswith(f"data_dir: {tmp_path}/data is not a directory")
    assert f"process {os.getpid()} (" in port_owner
    assert f"is using the configured UDP port {port}" in port_owner
    file.write_text('nam = "x"')
    code, lines = run_lines(capsys, *arguments)
    assert code == 1
    assert lines[1:] == [f"settings: nam: no such setting in '{file}'; try: use name"]
    file.write_text("# later")
    assert run_lines(capsys, *arguments)[1][1] == f"settings: {file} has no settings"


def test_doctor_takes_agent_address_from_config_file(
    running: Agent, tmp_path: Path, capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COTERIE_AGENT", f"127.0.0.1:{reserve_port()}")
    file = tmp_path / "agent.toml"
    file.write_text(f'http = "{running.http.removeprefix("http://")}"')
    assert json.loads(run_lines(capsys, "doctor", "--config", str(file), "-o", "json")[1][0])[
        "measured"
    ]
    file.write_text(f'http = "unix:{tmp_path}/no.sock"')
    code, lines = run_lines(capsys, "doctor", "--config", str(file))
    assert code == 1
    assert lines[1].startswith(f"agent: {tmp_path}/no.sock does not exist")
    monkeypatch.setenv("COTERIE_AGENT", running.http)
    code, second_lines = run_lines(capsys, "doctor", "--config", str(file))
    # Later lines may list the agents of other tests.
    assert (code, second_lines[:2]) == (1, lines[:2])
    file.write_text('nam = "x"')
    code, lines = run_lines(capsys, "doctor", "--config", str(file))
    assert (code, lines) == (1, [f"settings: nam: no such setting in '{file}'; try: use name"])


def test_search_for_applications_skips_a_directory_that_is_deleted_meanwhile(tmp_path, monkeypatch):
    for name in ("deleted", "running"):
        (tmp_path / name).mkdir(0o700)
    (tmp_path / "running/1").write_text(f"127.0.0.1:7 {applications.network_namespace()}")
    monkeypatch.setattr(applications, "group_directories", lambda name: [tmp_path / name])
    scandir = os.scandir

    def delete_and_scan(path):
        if Path(path).name == "deleted":
            os.rmdir(path)
        return scandir(path)

    monkeypatch.setattr(os, "scandir", delete_and_scan)
    assert [*applications.registered_processes()] == [("running", "127.0.0.1:7")]

    (tmp_path / "deleted").mkdir(0o700)
    monkeypatch.setattr(runtime_dirs, "group_directories", lambda name: [tmp_path / name])
    assert runtime_dirs.api_sockets("deleted") == []
    assert not (tmp_path / "deleted").exists()


def test_offline_doctor_reports_low_disk_space(
    tmp_path: Path, capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(offline_checks, "local_agent_pids", lambda: iter(()))
    monkeypatch.setattr(findings, "MIN_FREE_BYTES", 2**80)
    file = tmp_path / "agent.toml"
    file.write_text(f'bind = "127.0.0.1:0"\ndata_dir = "{tmp_path}/data"\n')
    arguments = ("doctor", "--agent", f"127.0.0.1:{reserve_port()}", "--config", str(file))
    code, (_, line) = run_lines(capsys, *arguments)
    assert code == 1
    assert re.fullmatch(rf"disk: {tmp_path} has only \d+ MiB free; try: free up disk space", line)


def test_doctor_names_process_using_agent_port(capsys: Output) -> None:
    server = http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        code, lines = run_lines(capsys, "doctor", "--agent", f"127.0.0.1:{server.server_port}")
    finally:
        server.shutdown()
        thread.join()
        server.server_close()
    assert code == 1
    assert "is not a coterie agent" in lines[0]
    assert f"process {os.getpid()} (" in lines[1]
    assert lines[1].endswith("but is not an agent; try: change --http and --agent")


def test_offline_checks_skip_remote_host() -> None:
    (finding,) = offline_checks.examine("http://192.0.2.7:7848", None)
    assert finding.what == "192.0.2.7 is a remote host"


def test_doctor_reports_stopped_agent(agent: Agent, capsys: Output) -> None:
    assert agent.pid is not None
    os.kill(agent.pid, signal.SIGSTOP)
    try:
        code, lines = run_lines(capsys, "doctor", "--timeout", "100ms")
    finally:
        os.kill(agent.pid, signal.SIGCONT)
    assert code == 1
    assert lines[1].endswith(f"is stopped; try: run `kill -CONT {agent.pid}`")


def test_debug_bundle_contains_no_secrets_or_data(
    agent: Agent, tmp_path: Path, capsys: Output
) -> None:
    agent.client.request("PUT", "v1", "maps", "my-name", "my-key", body='"my-value"')
    agent.client.request("PUT", "v1", "tags", body='{"role": "my-tag"}')
    # The agent logs that this name is not valid in DNS.
    agent.client.request("PUT", "v1", "services", "my service", "one", body='{"port": 80}')
    assert run_ok(capsys, "debug", str(tmp_path / "a.tar.gz")) == ""
    assert run_ok(capsys, "debug", str(tmp_path / "a.zip")) == ""
    with tarfile.open(tmp_path / "a.tar.gz") as archive:
        files = {
            Path(entry.name).name: archive.extractfile(entry).read()  # type: ignore[union-attr]
            for entry in archive
        }
    with zipfile.ZipFile(io.BytesIO((tmp_path / "a.zip").read_bytes())) as packed:
        assert {Path(name).name for name in packed.namelist()} == files.keys()
    assert files.keys() == {*(f"{part}.json" for part in JSON_PARTS), *TEXT_FILES}
    secret = (agent.directory / "secret").read_bytes().strip()
    for name, text in files.items():
        assert text, name
        for private in (secret, b"my-name", b"my-key", b"my-value", b"my-tag", b"my service"):
            assert private not in text, name
    assert json.loads(files["settings.json"])["secret"] == "(hidden)"
    assert json.loads(files["names.json"]) == {"map": 1}
    assert json.loads(files["members.json"])[0]["tags"] == ["role"]
    assert "agent.ready" in {event["event"] for event in json.loads(files["log.json"])}
    assert b"coterie.agent.daemon.serve" in files["tasks.txt"]
    assert b"\ncoterie_ready 1\n" in files["metrics.txt"]


def test_debug_bundle_redacts_user_data_in_findings(
    tmp_path: Path, capsys: Output, monkeypatch: pytest.MonkeyPatch
) -> None:
    unredacted = [
        Finding("command.failed", "3 s ago: the command `my-command` for the query 'my-topic' …"),
        Finding("data.lost", "data was lost with web-2"),
        Finding("disk", "/data has 3 MiB left"),
        Finding("other", "1 min ago: my-value is odd"),
        Finding("services", "my-service is critical", "run `coterie services list my-service`"),
        Finding("settings", "on_event: the command 'my-command' for 'my-topic' is not there"),
    ]
    monkeypatch.setattr(diagnosis, "_diagnose", lambda _: diagnosis._offline_report(unredacted))
    assert run("debug", str(tmp_path / "a.zip"), "--agent", f"127.0.0.1:{reserve_port()}") == 3
    capsys.readouterr()
    with zipfile.ZipFile(tmp_path / "a.zip") as packed:
        findings = json.loads(packed.read("coterie-debug/doctor.json"))["findings"]
    assert [(each["check"], each["what"]) for each in findings] == [
        ("data.lost", "data was lost with web-2"),
        ("disk", "/data has 3 MiB left"),
        ("services", "services"),
        ("settings", "on_event"),
    ]
    assert "my-" not in json.dumps(findings)


def test_debug_bundle_is_written_without_agent(tmp_path: Path, capsys: Output) -> None:
    path = tmp_path / "a.tgz"
    assert run("debug", str(path), "--agent", f"127.0.0.1:{reserve_port()}") == 3
    assert f"{path} has only local diagnostics" in capsys.readouterr().err
    with tarfile.open(path) as archive:
        assert len(archive.getnames()) == 2
    assert "it is not a regular file" in run_failing(capsys, 4, "debug", str(tmp_path))


def test_top_prints_one_sample_when_piped(agent: Agent, capsys: Output) -> None:
    head, row = run_ok(capsys, "top").splitlines()
    assert head.split()[:5] == ["NAME", "STATE", "RTT", "CPU", "MEMORY"]
    assert row.split()[:2] == ["solo", "alive"]
    assert row.split()[3].endswith("%")
    assert json.loads(run_ok(capsys, "top", "-o", "json"))["members"][0]["vitals"]["cpu"] > 0


@pytest.mark.parametrize("how", ["q", "\x1b[Aq", pytest.param("signal", marks=pytest.mark.long)])
def test_top_on_terminal_runs_until_quit(agent: Agent, how: str) -> None:
    controller, terminal = pty.openpty()
    command = [sys.executable, "-P", "-m", "coterie", "top", "--agent", agent.http]
    environment = os.environ | {"TERM": "xterm", "COLUMNS": "120", "LINES": "30"}
    shown = b""

    def has_drawn_member() -> bool:
        nonlocal shown
        shown += os.read(controller, 65536)
        return b"solo" in shown

    try:
        with subprocess.Popen(
            command, stdin=terminal, stdout=terminal, stderr=terminal, env=environment
        ) as top:
            until(has_drawn_member)
            if how == "signal":
                top.send_signal(signal.SIGINT)
            else:
                # `q` must also work after an arrow key, which sends three bytes.
                os.write(controller, how.encode())
            assert top.wait(20) == 0
        assert b"1 alive" in shown
    finally:
        os.close(controller)
        os.close(terminal)


def test_top_keeps_running_while_agent_is_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    class LeavingAgentClient:
        """A fake client that gets a 503 response and is then interrupted by Ctrl-C."""

        errors = iter(
            [AgentProblemError(503, {"detail": "the node is leaving"}), KeyboardInterrupt()]
        )

        def get(self, *_: str) -> None:
            raise next(self.errors)

    monkeypatch.setattr(top, "POLL_INTERVAL_SECONDS", 0)
    assert top.show(LeavingAgentClient(), []) == 0  # type: ignore[arg-type]
