"""Tests for agent shutdown: on signals, during startup, and when its terminal closes."""

import fcntl
import itertools
import json
import os
import pty
import signal
import socket
import subprocess
import sys
import termios
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import trio

from coterie.agent import daemon
from coterie.agent import discovery_listeners as interfaces
from coterie.agent.client import AgentProblemError, AgentUnreachableError, Client
from coterie.agent.process.listeners import open_listeners
from coterie.cli.demo.cluster import Agent
from coterie.node import Config, Node
from tests.agent.clusters import Cluster
from tests.marks import linux_only
from tests.waiting import until

AGENT = [sys.executable, "-P", "-m", "coterie", "agent", "--dev", "--http", "127.0.0.1:0"]

HUNG_DNS_PROGRAM = """
import socket, sys, time
def ask(*_, **__):
    print("asked", file=sys.stderr)
    time.sleep(1000)
socket.getaddrinfo = ask
from coterie.node.network import seeds
from coterie.cli.command import main
seeds.STARTUP_TIMEOUT_SECONDS = 1000
sys.exit(main(["agent", "--dev", "--http", "127.0.0.1:0", "--join", "name.test"]))
"""
"""Runs an agent whose startup hangs in a DNS lookup."""

Start = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Yield a function that starts a process, by default logging to `log`. Teardown kills it."""
    started: list[subprocess.Popen[bytes]] = []

    def spawn(*command: str, **options: Any) -> subprocess.Popen[bytes]:
        with (tmp_path / "log").open("ab") as log:
            defaults = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, "cwd": tmp_path}
            started.append(subprocess.Popen(command, **defaults | options))
        return started[-1]

    yield spawn
    for process in started:
        process.kill()
        process.wait()


@pytest.fixture
def pair() -> Iterator[Sequence[Agent]]:
    """Yield two agents. A test can stop the second, so that the first one's leave has to time
    out.
    """
    cluster = Cluster(["a", "b"])
    leaver, other = cluster.agents
    try:
        leaver.start(join=[])
        until(leaver.is_ready)
        other.start(join=[leaver.gossip])
        until(other.is_ready)
        alive = {"a": "alive", "b": "alive"}
        until(lambda: all(view and view.states == alive for view in cluster.views().values()))
        yield cluster.agents
    finally:
        os.kill(other.pid or 0, signal.SIGCONT)
        cluster.close(keep_logs=False)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        pytest.param(signal.SIGINT, signal.SIGINT, marks=pytest.mark.long),
        pytest.param(signal.SIGTERM, signal.SIGTERM, marks=pytest.mark.long),
        (signal.SIGINT, signal.SIGTERM),
    ],
)
def test_second_signal_exits_immediately(
    pair: Sequence[Agent], first: signal.Signals, second: signal.Signals
) -> None:
    leaver, other = pair
    assert leaver.pid is not None
    assert other.pid is not None
    os.kill(other.pid, signal.SIGSTOP)
    os.kill(leaver.pid, first)
    # The kernel does not preserve the order of signals, so wait for the first to be handled.
    until(lambda: first.name in leaver.log.read_text())

    # A signal that arrives right after the first counts as the same signal, so keep sending.
    def resend() -> bool:
        os.kill(leaver.pid or 0, second)
        return leaver.exit_code() is not None

    until(resend)
    assert leaver.exit_code() == 128 + second
    text = leaver.log.read_text()
    assert f"{second.name} after {first.name}: exiting without leaving the cluster" in text
    assert "Traceback" not in text


def test_simultaneous_signals_count_as_one(pair: Sequence[Agent]) -> None:
    """Simulate a wrapper script that forwards a Ctrl-C that the agent also received."""
    leaver, other = pair
    assert leaver.pid is not None
    os.kill(leaver.pid, signal.SIGINT)
    os.kill(leaver.pid, signal.SIGTERM)
    until(lambda: leaver.exit_code() is not None)
    assert leaver.exit_code() == 0
    until(lambda: (view := other.view()) is not None and view.states["a"] == "left")


def pid_namespace_prefix() -> list[str]:
    """Return a command prefix that runs a program as PID 1 in a new namespace, like a container."""
    command = ["unshare", "--pid", "--fork", "--kill-child"]
    try:
        result = subprocess.run([*command, "true"], capture_output=True, text=True, check=False)
    except FileNotFoundError:
        pytest.skip("`unshare` is not installed")
    if result.returncode:
        pytest.skip(f"cannot create a PID namespace: {result.stderr.strip()}")
    return command


def child_of(process: subprocess.Popen[bytes]) -> int:
    """Return the PID of the only child of `process`."""
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
    until(children.read_text)
    return int(children.read_text())


def test_pid_1_exits_on_signal_during_startup(start: Start, tmp_path: Path) -> None:
    unshare = start(*pid_namespace_prefix(), sys.executable, "-P", "-c", HUNG_DNS_PROGRAM)
    until(lambda: "asked" in (tmp_path / "log").read_text())
    os.kill(child_of(unshare), signal.SIGTERM)
    assert unshare.wait(30) == 0
    text = (tmp_path / "log").read_text()
    assert "SIGTERM before startup completed" in text
    assert "ready" not in text


def test_pid_1_does_not_lose_signal_during_imports(start: Start, tmp_path: Path) -> None:
    unshare = start(*pid_namespace_prefix(), *AGENT)
    agent = child_of(unshare)

    def blocks_signals() -> bool:
        status = Path(f"/proc/{agent}/status").read_text()
        (blocked,) = (line.split()[1] for line in status.splitlines() if line.startswith("SigBlk"))
        # Check SIGHUP, because `unshare` also blocks SIGTERM before it executes the agent.
        return bool(int(blocked, 16) & 1 << signal.SIGHUP - 1)

    until(blocks_signals)
    assert (tmp_path / "log").read_text() == ""
    os.kill(agent, signal.SIGTERM)
    assert unshare.wait(30) == 0
    assert "ready" not in (tmp_path / "log").read_text()


class PseudoTerminal:
    """A pseudoterminal, seen from the side of the terminal emulator."""

    def __init__(self) -> None:
        self.master, self.slave = pty.openpty()

    def popen_options(self) -> dict[str, Any]:
        """Return `Popen` options that make this the controlling terminal of a new session."""

        def set_controlling_terminal() -> None:
            fcntl.ioctl(0, termios.TIOCSCTTY, 0)

        streams = dict.fromkeys(("stdin", "stdout", "stderr"), self.slave)
        return {**streams, "start_new_session": True, "preexec_fn": set_controlling_terminal}

    def read_until(self, text: str) -> str:
        """Read the terminal's output until it contains `text`, and return the output."""
        output = b""

        def more() -> bool:
            nonlocal output
            output += os.read(self.master, 4096)
            return text.encode() in output

        until(more)
        return output.decode()

    def close(self) -> None:
        for end in (self.master, self.slave):
            with suppress(OSError):
                os.close(end)


@pytest.fixture
def terminal() -> Iterator[PseudoTerminal]:
    terminal = PseudoTerminal()
    yield terminal
    terminal.close()


def gossip_address(output: str) -> tuple[str, int]:
    """Return the gossip address from an agent's `ready:` line."""
    host, port = output.partition("gossip=")[2].split()[0].split(":")
    return host, int(port)


@pytest.mark.parametrize("owner", [True, False])
def test_agent_exits_when_terminal_closes(
    start: Start, terminal: PseudoTerminal, owner: bool
) -> None:
    """Cover the case without SIGHUP too, as when the shell has exited or disowned the agent."""
    options = terminal.popen_options()
    if not owner:
        del options["preexec_fn"]
    agent = start(*AGENT, **options)
    address = gossip_address(terminal.read_until("ready:"))
    terminal.close()
    assert agent.wait(20) == 0
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(address)


def test_agent_under_nohup_outlives_terminal(
    start: Start, terminal: PseudoTerminal, tmp_path: Path
) -> None:
    agent = start("nohup", *AGENT, **terminal.popen_options())
    log = tmp_path / "nohup.out"
    until(lambda: log.exists() and "ready:" in log.read_text())
    terminal.close()
    until(lambda: "reloaded the settings; changed: nothing" in log.read_text())
    assert agent.poll() is None
    agent.terminate()
    assert agent.wait(20) == 0


def test_sighup_without_terminal_reloads_instead_of_exiting(start: Start, tmp_path: Path) -> None:
    log = tmp_path / "log"
    agent = start(*AGENT, start_new_session=True)
    until(lambda: "ready:" in log.read_text())
    agent.send_signal(signal.SIGHUP)
    until(lambda: "reloaded the settings; changed: nothing" in log.read_text())
    assert agent.poll() is None


def test_agent_exits_when_remote_shell_disconnects(start: Start) -> None:
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    agent = start(*AGENT, start_new_session=True, **pipes)
    for stream in (agent.stdin, agent.stderr, agent.stdout):
        assert stream is not None
        if stream is agent.stderr:
            while b"ready:" not in stream.readline():
                pass
        stream.close()
    assert agent.wait(20) == 0


def test_terminal_paused_with_ctrl_s_does_not_block_shutdown(
    start: Start, terminal: PseudoTerminal
) -> None:
    agent = start(*AGENT, **terminal.popen_options())
    terminal.read_until("ready:")
    termios.tcflow(terminal.slave, termios.TCOOFF)
    began = time.monotonic()
    agent.terminate()
    assert agent.wait(20) == 0
    assert time.monotonic() - began < 10


def test_child_agent_exits_with_parent_unless_released(start: Start, tmp_path: Path) -> None:
    command = [sys.executable, "-P", "-m", "coterie.cli.child_agent", *AGENT[5:]]
    bound, free = (start(*command, stdin=subprocess.PIPE) for _ in range(2))
    until(lambda: (tmp_path / "log").read_text().count("ready:") == 2)
    assert bound.stdin is not None
    assert free.stdin is not None
    free.stdin.write(b"\n")
    free.stdin.close()
    # The operating system closes the pipe like this when the parent exits.
    bound.stdin.close()
    assert bound.wait(20) == 0
    assert free.poll() is None
    free.terminate()
    assert free.wait(20) == 0


@linux_only
def test_agent_runs_with_closed_standard_streams(start: Start) -> None:
    agent = start("sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh", *AGENT)
    files = Path(f"/proc/{agent.pid}/fd")

    def listens() -> bool:
        # A descriptor may be closed while the directory is being listed.
        with suppress(FileNotFoundError):
            return sum(os.readlink(file).startswith("socket:") for file in files.iterdir()) >= 2
        return False

    until(listens)
    assert {os.readlink(files / f"{stream}") for stream in range(3)} == {"/dev/null"}
    agent.terminate()
    assert agent.wait(20) == 0


async def test_node_closed_in_background_task_after_leave_is_ignored(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Imitate the DNS server when a signal arrives while the server is being imported."""
    stop = trio.Event()

    async def late_task(node: Node, _: trio.Event) -> None:
        try:
            await trio.sleep_forever()
        finally:
            # This raises NodeClosed while the other tasks are being cancelled.
            node.services.follow(print)

    monkeypatch.setattr(interfaces.DiscoveryListeners, "_import_dns", lambda _: late_task)
    monkeypatch.setattr(daemon, "announce_ready", lambda *_: stop.set())
    config = Config(name="a", **dict.fromkeys(("bind", "http", "dns", "consul"), "127.0.0.1:0"))
    with (
        open_listeners(config) as listeners,
        interfaces.open_discovery_listeners(config) as discovery,
    ):
        with trio.fail_after(20):
            await daemon.serve(config, listeners, stop, discovery=discovery)


def test_waiting_clients_get_error_response_when_disk_fails(start: Start, tmp_path: Path) -> None:
    log = tmp_path / "log"
    # A file size limit simulates a full disk.
    limited = 'ulimit -f 300; exec "$@"'
    agent = start("sh", "-c", limited, "sh", *AGENT, "--data-dir", str(tmp_path / "data"))
    until(lambda: "/readyz is 200" in log.read_text())
    url = log.read_text().partition(" http=")[2].split()[0]
    body = json.dumps("x" * 50_000)

    def write(part: int) -> AgentProblemError | None:
        with Client(url, timeout=20) as client:
            for number in itertools.count():
                path = "v1", "maps", "m", f"{part} {number}"
                try:
                    client.request("PUT", *path, body=body, query={"acks": "1"})
                except AgentProblemError as problem:
                    return problem
                except AgentUnreachableError:
                    # The request was sent after the agent had exited, so it was never waiting.
                    return None
        raise AssertionError

    with ThreadPoolExecutor() as pool:
        problems = [*filter(None, pool.map(write, range(4)))]
    assert {problem.status for problem in problems} == {503}
    assert any("the state cannot be saved" in str(problem) for problem in problems)
    assert agent.wait(20) == 4
    assert "Traceback" not in log.read_text()
