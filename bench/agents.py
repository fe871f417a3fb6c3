"""Starts real `coterie agent` processes and observes them from outside.

CPU time and memory come from the kernel, and membership events come from the agents' logs. Polling
a hundred agents ten times a second would overload the host and delay the results. Reading logs
costs the agents nothing, and gives the time at which an event happened instead of the time of the
poll.
"""

import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from datetime import datetime
from pathlib import Path
from socket import AF_INET, SOCK_DGRAM, SocketKind, socket
from typing import NamedTuple

from coterie.agent.client import Client
from coterie.cli.demo.cluster import spawn_agent
from coterie.gossip import Address
from coterie.node.configuration.key_derivation import new_secret

WAIT_TIMEOUT_SECONDS = 60.0

POLL_SECONDS = 0.02
"""Interval between reads of the agents' logs."""

MAX_CONCURRENT_STARTS = 8
"""Maximum number of agents that start concurrently. More would only compete for the CPU."""


class Server(NamedTuple):
    """A process that serves HTTP."""

    pid: int
    http: str
    """The server's HTTP address."""

    def cpu_seconds(self) -> float:
        """Return the user and system time that the process has used so far."""
        return cpu_seconds(self.pid)


class Agent:
    """A running agent: its process and its log."""

    def __init__(self, name: str, process: subprocess.Popen[bytes], log_path: Path) -> None:
        self.name = name
        self.pid = process.pid
        self.log_path = log_path
        self.log = AgentLog(log_path)
        self._process = process

    def is_ready(self) -> bool:
        """Return whether the agent has logged its HTTP address.

        Raises:
            ChildProcessError: The process exited before it became ready.
        """
        self.log.read()
        if not self.log.http and self._process.poll() is not None:
            last_line = self.log_path.read_text("utf-8").strip().rpartition("\n")[2]
            raise ChildProcessError(
                f"{self.name} exited with {self._process.returncode}: {last_line}"
            )
        return bool(self.log.http)

    @property
    def address(self) -> Address:
        """The gossip address. Available once the agent is ready."""
        assert self.log.gossip is not None, "the agent is not ready yet"
        return self.log.gossip

    def client(self) -> Client:
        return Client(self.log.http, timeout=WAIT_TIMEOUT_SECONDS)

    def signal(self, number: signal.Signals) -> float:
        """Send a signal, and return the Unix time just before it was sent."""
        sent_at = time.time()
        os.kill(self.pid, number)
        return sent_at

    def kill(self) -> None:
        """Kill the process if it is still running, and wait for it to exit."""
        self._process.kill()
        self._process.communicate()
        self.log.close()

    @property
    def server(self) -> Server:
        """The HTTP server. Available once the agent is ready."""
        return Server(self.pid, self.log.http)

    def cpu_seconds(self) -> float:
        """Return the user and system time that the process has used so far."""
        return cpu_seconds(self.pid)

    def wake_ups(self) -> Counter[str]:
        """Return the number of voluntary context switches of each thread so far."""
        switches = Counter[str]()
        for task in Path(f"/proc/{self.pid}/task").iterdir():
            # The thread may exit while its status is being read.
            with suppress(OSError):
                _, _, rest = (task / "status").read_text().partition("\nvoluntary_ctxt_switches:")
                switches[task.name] = int(rest.split()[0]) if rest else 0
        return switches

    def memory_mib(self, field: str = "Private_") -> float:
        return memory_mib(self.pid, field)


class Agents(ExitStack):
    """A cluster of agents on free loopback ports, with default timing and no data directory.

    Leaving the `with` block kills the agents.
    """

    def __init__(self, size: int = 0, command: Sequence[str] = ()) -> None:
        """Start `size` agents and wait until they all see each other.

        `command` replaces the default agent command and must accept the same options. See
        `release_command` and `member_command`.
        """
        super().__init__()
        self.command = command
        self._directory = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="coterie-")))
        self._started_count = 0
        self.secret = new_secret()
        (self._directory / "secret").touch(mode=0o600)
        (self._directory / "secret").write_text(self.secret, "ascii")
        self.running: list[Agent] = []
        try:
            if size:
                self.add(size)
        except BaseException:
            self.close()
            raise

    def add(self, count: int) -> None:
        """Start `count` more agents in batches, and wait until all agents see each other."""
        while count:
            batch = min(count, MAX_CONCURRENT_STARTS) if self.running else 1
            join = [self.running[0].address] if self.running else []
            for _ in range(batch):
                self.spawn(join)
            wait_for(lambda: all(agent.is_ready() for agent in self.running), "to be ready")
            count -= batch
        self.wait_for_convergence()

    def spawn(self, join: Sequence[Address], *options: str, bind: str = "127.0.0.1:0") -> Agent:
        """Start one more agent without waiting for it to become ready."""
        name = f"bench-{self._started_count}"
        self._started_count += 1
        argv = ["--name", name, "--secret-file", str(self._directory / "secret")]
        argv += [item for address in join for item in ("--join", str(address))]
        argv += ["--bind", bind, "--http", "127.0.0.1:0", *options]
        path = self._directory / f"{name}.log"
        with path.open("wb") as log:
            if self.command:
                process = subprocess.Popen([*self.command, *argv], stderr=log)
            else:
                process = spawn_agent(log, "--data-dir", ":memory:", *argv)
        agent = Agent(name, process, path)
        self.callback(agent.kill)
        self.running.append(agent)
        return agent

    def spawn_concurrently(self, count: int) -> None:
        """Start a seed and `count - 1` agents that join it, without waiting for any of them."""
        seed_address = Address("127.0.0.1", free_port())
        self.spawn([], bind=str(seed_address))
        for _ in range(count - 1):
            self.spawn([seed_address])

    def wait_for_convergence(self, quiet_seconds: float = 0.0) -> float:
        """Wait until every agent lists all others as alive, and return the time of the last event.

        The logs must also show no membership event for `quiet_seconds`.
        """
        size = len(self.running)

        def has_converged() -> bool:
            self.read_logs()
            is_quiet = time.time() - self.last_event_at >= quiet_seconds
            return is_quiet and all(agent.log.alive_count == size for agent in self.running)

        wait_for(has_converged, f"for {size} agents to see each other")
        return self.last_event_at

    def read_logs(self) -> None:
        for agent in self.running:
            agent.log.read()

    @property
    def last_event_at(self) -> float:
        """The time of the last membership event in any log."""
        return max(agent.log.last_event_at for agent in self.running)

    def wait_until_all_see(self, name: str, state: str) -> list[float]:
        """Wait until every agent has logged member `name` in `state`, and return the log times."""

        def log_times() -> list[float]:
            self.read_logs()
            times = (agent.log.first_time(name, state) for agent in self.running)
            return [logged_at for logged_at in times if logged_at is not None]

        wait_for(lambda: len(log_times()) == len(self.running), f"until {name} is {state}")
        return log_times()


def release_command(python: str) -> list[str]:
    """Return the command that starts an agent of the release installed in `python`."""
    # The options of `Agents.spawn` leave only one effect of `--dev`: it needs no data directory.
    return [python, "-E", "-P", "-m", "coterie", "agent", "--dev", "--profile", "lan"]


def member_command(product: str) -> list[str]:
    """Return the command that starts an embedded coterie or kinship node, or a Serf agent."""
    return [sys.executable, "-P", str(Path(__file__).with_name("member_program.py")), product]


def cpu_seconds(pid: int) -> float:
    """Return the user and system time that process `pid` has used so far.

    This reads the process's CPU clock, using the ID that clock_getcpuclockid(3) would return. The
    ticks in /proc are too coarse, because an idle agent uses only one 10 ms tick in ten seconds.
    """
    cpuclock_sched = 2
    return time.clock_gettime(~pid << 3 | cpuclock_sched)


def memory_mib(pid: int | None, field: str = "Private_") -> float:
    """Sum the `smaps_rollup` fields that start with `field`. The default is private memory."""
    lines = Path(f"/proc/{pid}/smaps_rollup").read_text("ascii").splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith(field)) / 1024


def wait_for(condition: Callable[[], bool], description: str) -> None:
    """Poll until `condition` returns True, or raise `TimeoutError` after `WAIT_TIMEOUT_SECONDS`."""
    deadline = time.monotonic() + WAIT_TIMEOUT_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(
                f"timed out after {WAIT_TIMEOUT_SECONDS:.0f} s waiting {description}"
            )
        time.sleep(POLL_SECONDS)


def free_port(kind: SocketKind = SOCK_DGRAM) -> int:
    """Return a free loopback port for sockets of type `kind`."""
    with socket(AF_INET, kind) as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


LOG_LINE_PATTERN = re.compile(r"(\S+) INFO (\w+): (.*)")
READY_PATTERN = re.compile(r"name=\S+ gossip=(\S+) http=(\S+)")

STATE_BY_EVENT = {
    "MemberJoined": "alive",
    "MemberRecovered": "alive",
    "MemberSuspected": "suspect",
    "MemberFailed": "failed",
    "MemberLeft": "left",
}


class StateChange(NamedTuple):
    """A change in a member's state, as logged by an agent."""

    at: float
    """Unix time, with millisecond resolution."""
    name: str
    state: str


class AgentLog:
    """Parses an agent's log incrementally. Call `read` to process new lines."""

    def __init__(self, path: Path) -> None:
        self._file = path.open(encoding="utf-8")
        self._partial_line = ""
        self.listening_at: float | None = None
        """The time at which the agent bound its socket."""
        self.gossip: Address | None = None
        self.http = ""
        """The agent's HTTP address. Empty until the agent is ready."""
        self.state_changes: list[StateChange] = []
        self.member_states: dict[str, str] = {}
        """The last logged state of each other member."""

    def read(self) -> None:
        """Read the lines that were written since the last call."""
        *lines, self._partial_line = (self._partial_line + self._file.read()).split("\n")
        for line in lines:
            if match := LOG_LINE_PATTERN.match(line):
                self._on_log_line(datetime.fromisoformat(match[1]).timestamp(), match[2], match[3])

    def close(self) -> None:
        self._file.close()

    def _on_log_line(self, logged_at: float, event: str, text: str) -> None:
        if event in STATE_BY_EVENT:
            name = text.partition(" ")[0]
            self.state_changes.append(StateChange(logged_at, name, STATE_BY_EVENT[event]))
            self.member_states[name] = STATE_BY_EVENT[event]
        elif event == "listening":
            self.listening_at = logged_at
        elif event == "ready" and (match := READY_PATTERN.match(text)):
            self.gossip = Address.parse(match[1])
            self.http = match[2]

    @property
    def alive_count(self) -> int:
        """The number of members that the agent lists as alive, including itself."""
        return 1 + sum(state == "alive" for state in self.member_states.values())

    @property
    def last_event_at(self) -> float:
        """The time of the most recent membership event."""
        return self.state_changes[-1].at if self.state_changes else 0.0

    def first_time(self, name: str, state: str) -> float | None:
        """Return the time at which member `name` was first logged in `state`, or None."""
        changes = (change for change in self.state_changes if change.name == name)
        return next((change.at for change in changes if change.state == state), None)
