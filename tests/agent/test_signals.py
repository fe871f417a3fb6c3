"""How an agent ends: by signals, while it starts, and with its terminal."""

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
from coterie.agent.process.listeners import opened
from coterie.cli.demo.cluster import Agent, Cluster
from coterie.node import Config, Node
from tests.node.waiting import until

pytestmark = pytest.mark.slow

AGENT = [sys.executable, "-P", "-m", "coterie", "agent", "--dev", "--http", "127.0.0.1:0"]

NO_NAME_SERVER = """
import socket, sys, time
def ask(*_, **__):
    print("asked", file=sys.stderr)
    time.sleep(1000)
socket.getaddrinfo = ask
from coterie.node.network import seeds
from coterie.cli.command import main
seeds.PATIENCE = 1000
sys.exit(main(["agent", "--dev", "--http", "127.0.0.1:0", "--join", "name.test"]))
"""
"""An agent whose start waits for a name server that does not answer."""

Start = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Start]:
    """Start a process that logs to `log`, unless it is told otherwise. The test's end kills it."""
    started: list[subprocess.Popen[bytes]] = []

    def begin(*command: str, **options: Any) -> subprocess.Popen[bytes]:
        with (tmp_path / "log").open("ab") as log:
            given = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, "cwd": tmp_path}
            started.append(subprocess.Popen(command, **given | options))
        return started[-1]

    yield begin
    for process in started:
        process.kill()
        process.wait()


@pytest.fixture
def pair() -> Iterator[Sequence[Agent]]:
    """Two members; the second is stopped, so that the first one's leave takes its whole time."""
    cluster = Cluster(["a", "deaf"])
    leaver, deaf = cluster.agents
    try:
        leaver.start(join=[])
        until(leaver.is_ready)
        deaf.start(join=[leaver.gossip])
        until(deaf.is_ready)
        alive = {"a": "alive", "deaf": "alive"}
        until(lambda: all(view and view.states == alive for view in cluster.views().values()))
        yield cluster.agents
    finally:
        os.kill(deaf.pid or 0, signal.SIGCONT)
        cluster.close(keep_logs=False)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        pytest.param(signal.SIGINT, signal.SIGINT, marks=pytest.mark.long),
        pytest.param(signal.SIGTERM, signal.SIGTERM, marks=pytest.mark.long),
        (signal.SIGINT, signal.SIGTERM),
    ],
)
def test_a_second_signal_ends_an_agent_at_once(
    pair: Sequence[Agent], first: signal.Signals, second: signal.Signals
) -> None:
    leaver, deaf = pair
    assert leaver.pid is not None
    assert deaf.pid is not None
    os.kill(deaf.pid, signal.SIGSTOP)
    os.kill(leaver.pid, first)
    until(lambda: first.name in leaver.log.read_text())  # the kernel keeps no order

    def again() -> bool:  # one that comes right after the first is taken for the same
        os.kill(leaver.pid or 0, second)
        return leaver.exit_code() is not None

    until(again)
    assert leaver.exit_code() == 128 + second
    text = leaver.log.read_text()
    assert f"{second.name} after {first.name}: ended without leaving the cluster" in text
    assert "Traceback" not in text


def test_two_signals_at_the_same_time_are_one(pair: Sequence[Agent]) -> None:
    """As when a script forwards the Ctrl-C that its agent got too."""
    leaver, other = pair
    assert leaver.pid is not None
    os.kill(leaver.pid, signal.SIGINT)
    os.kill(leaver.pid, signal.SIGTERM)
    until(lambda: leaver.exit_code() is not None)
    assert leaver.exit_code() == 0
    until(lambda: (view := other.view()) is not None and view.states["a"] == "left")


def isolated() -> list[str]:
    """The beginning of a command that runs as process 1 of a namespace, as in a container."""
    command = ["unshare", "--pid", "--fork", "--kill-child"]
    try:
        tried = subprocess.run([*command, "true"], capture_output=True, text=True, check=False)
    except FileNotFoundError:
        pytest.skip("there is no `unshare` on this machine")
    if tried.returncode:
        pytest.skip(f"this user cannot make a namespace: {tried.stderr.strip()}")
    return command


def child_of(process: subprocess.Popen[bytes]) -> int:
    """The one child of a process."""
    children = Path(f"/proc/{process.pid}/task/{process.pid}/children")
    until(children.read_text)
    return int(children.read_text())


def test_process_1_that_still_starts_is_ended_by_a_signal(start: Start, tmp_path: Path) -> None:
    unshare = start(*isolated(), sys.executable, "-P", "-c", NO_NAME_SERVER)
    until(lambda: "asked" in (tmp_path / "log").read_text())
    os.kill(child_of(unshare), signal.SIGTERM)
    assert unshare.wait(30) == 0
    text = (tmp_path / "log").read_text()
    assert "SIGTERM before the start was complete" in text
    assert "ready" not in text


def test_a_signal_while_process_1_is_loaded_is_not_lost(start: Start, tmp_path: Path) -> None:
    unshare = start(*isolated(), *AGENT)
    agent = child_of(unshare)

    def holds_signals_back() -> bool:
        status = Path(f"/proc/{agent}/status").read_text()
        (held,) = (line.split()[1] for line in status.splitlines() if line.startswith("SigBlk"))
        # `unshare` holds back SIGTERM too, before it becomes the agent, but not SIGHUP
        return bool(int(held, 16) & 1 << signal.SIGHUP - 1)

    until(holds_signals_back)
    assert (tmp_path / "log").read_text() == ""
    os.kill(agent, signal.SIGTERM)
    assert unshare.wait(30) == 0
    assert "ready" not in (tmp_path / "log").read_text()


class Window:
    """A terminal, as a program that shows one has it."""

    def __init__(self) -> None:
        self.master, self.slave = pty.openpty()

    def inside(self) -> dict[str, Any]:
        """The options of a process that runs alone in it."""

        def take() -> None:
            fcntl.ioctl(0, termios.TIOCSCTTY, 0)

        streams = dict.fromkeys(("stdin", "stdout", "stderr"), self.slave)
        return {**streams, "start_new_session": True, "preexec_fn": take}

    def read_until(self, text: str) -> str:
        """What is shown, up to this text."""
        shown = b""

        def more() -> bool:
            nonlocal shown
            shown += os.read(self.master, 4096)
            return text.encode() in shown

        until(more)
        return shown.decode()

    def close(self) -> None:
        """Close it."""
        for end in (self.master, self.slave):
            with suppress(OSError):
                os.close(end)


@pytest.fixture
def window() -> Iterator[Window]:
    window = Window()
    yield window
    window.close()


def address_in(shown: str) -> tuple[str, int]:
    """The gossip address of an agent that said so."""
    host, port = shown.partition("gossip=")[2].split()[0].split(":")
    return host, int(port)


@pytest.mark.parametrize("owner", [True, False])
def test_an_agent_ends_with_its_terminal(start: Start, window: Window, owner: bool) -> None:
    """Also when it gets no SIGHUP: its shell has ended, or was told to disown it."""
    options = window.inside()
    if not owner:
        del options["preexec_fn"]
    agent = start(*AGENT, **options)
    address = address_in(window.read_until("ready:"))
    window.close()
    assert agent.wait(20) == 0
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as again:
        again.bind(address)


def test_an_agent_that_was_started_with_nohup_outlives_its_terminal(
    start: Start, window: Window, tmp_path: Path
) -> None:
    agent = start("nohup", *AGENT, **window.inside())
    log = tmp_path / "nohup.out"
    until(lambda: log.exists() and "ready:" in log.read_text())
    window.close()
    until(lambda: "settings were read again; changed: nothing" in log.read_text())
    assert agent.poll() is None
    agent.terminate()
    assert agent.wait(20) == 0


def test_a_hangup_does_not_end_a_service(start: Start, tmp_path: Path) -> None:
    log = tmp_path / "log"
    agent = start(*AGENT, start_new_session=True)
    until(lambda: "ready:" in log.read_text())
    agent.send_signal(signal.SIGHUP)
    until(lambda: "settings were read again; changed: nothing" in log.read_text())
    assert agent.poll() is None


def test_an_agent_whose_remote_shell_is_gone_ends(start: Start) -> None:
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    agent = start(*AGENT, start_new_session=True, **pipes)
    for stream in (agent.stdin, agent.stderr, agent.stdout):
        assert stream is not None
        if stream is agent.stderr:
            while b"ready:" not in stream.readline():
                pass
        stream.close()
    assert agent.wait(20) == 0


def test_a_terminal_that_is_held_with_ctrl_s_holds_no_agent(start: Start, window: Window) -> None:
    agent = start(*AGENT, **window.inside())
    window.read_until("ready:")
    termios.tcflow(window.slave, termios.TCOOFF)
    began = time.monotonic()
    agent.terminate()
    assert agent.wait(20) == 0
    assert time.monotonic() - began < 10


def test_an_agent_on_a_tether_leaves_with_its_program_unless_it_is_released(
    start: Start, tmp_path: Path
) -> None:
    command = [sys.executable, "-P", "-m", "coterie.cli.child_agent", *AGENT[5:]]
    bound, free = (start(*command, stdin=subprocess.PIPE) for _ in range(2))
    until(lambda: (tmp_path / "log").read_text().count("ready:") == 2)
    assert bound.stdin is not None
    assert free.stdin is not None
    free.stdin.write(b"\n")
    free.stdin.close()
    bound.stdin.close()  # as the system does when a program ends
    assert bound.wait(20) == 0
    assert free.poll() is None
    free.terminate()
    assert free.wait(20) == 0


def test_an_agent_without_standard_streams_runs_and_leaves(start: Start) -> None:
    agent = start("sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh", *AGENT)
    files = Path(f"/proc/{agent.pid}/fd")

    def listens() -> bool:
        with suppress(FileNotFoundError):  # one was closed meanwhile
            return sum(os.readlink(file).startswith("socket:") for file in files.iterdir()) >= 2
        return False

    until(listens)
    assert {os.readlink(files / f"{stream}") for stream in range(3)} == {"/dev/null"}
    agent.terminate()
    assert agent.wait(20) == 0


async def test_a_task_that_looks_at_the_node_right_after_it_has_left_is_no_trouble(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """As DNS does when a signal comes while it is loaded."""
    stop = trio.Event()

    async def late(node: Node, _: trio.Event) -> None:
        try:
            await trio.sleep_forever()
        finally:
            node.services.follow(print)  # NodeClosed, while others are cancelled

    monkeypatch.setattr(interfaces.Interfaces, "_import_dns", lambda _: late)
    monkeypatch.setattr(daemon, "say_ready", lambda *_: stop.set())
    config = Config(name="a", **dict.fromkeys(("bind", "http", "dns", "consul"), "127.0.0.1:0"))
    with opened(config) as listeners, interfaces.opened(config) as discovery:
        with trio.fail_after(20):
            await daemon.serve(config, listeners, stop, discovery=discovery)


def test_clients_that_wait_for_a_disk_that_fails_get_an_answer(
    start: Start, tmp_path: Path
) -> None:
    log = tmp_path / "log"
    limited = 'ulimit -f 300; exec "$@"'  # as a full disk: no file may have more blocks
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
                    return None  # it asked again when the agent had ended, and so did not wait
        raise AssertionError

    with ThreadPoolExecutor() as pool:
        problems = [*filter(None, pool.map(write, range(4)))]
    assert {problem.status for problem in problems} == {503}
    assert any("the state cannot be saved" in str(problem) for problem in problems)
    assert agent.wait(20) == 1
    assert "Traceback" not in log.read_text()
