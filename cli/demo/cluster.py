"""The agents of the demo: real processes on free loopback ports, in a directory of their own."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

from coterie.agent.client import AgentProblemError, AgentUnreachableError, Client
from coterie.node.errors import NodeError
from coterie.node.key_derivation import new_secret

READY = re.compile(r" ready: name=\S+ gossip=(\S+) http=(\S+)$", re.MULTILINE)
LEAVE_SECONDS_MAX = 6.0
"""Seconds after which agents that still leave are killed; leaving is bounded to less."""


def started(log: BinaryIO, *options: str) -> subprocess.Popen[bytes]:
    """An agent with these options and no others. It leaves when this process has ended: its stdin
    is a pipe (see `cli/child_agent.py`).
    """
    return subprocess.Popen(
        [sys.executable, "-P", "-m", "coterie.cli.child_agent", *options],
        stdin=subprocess.PIPE,
        stdout=log,
        stderr=log,
        env={key: text for key, text in os.environ.items() if not key.startswith("COTERIE_")},
        start_new_session=True,  # a Ctrl-C is for this process, which then ends its agents
    )


class DemoError(NodeError):
    """A step of the demo failed."""


@dataclass(frozen=True, slots=True)
class View:
    """The cluster as one agent sees it."""

    states: Mapping[str, str]
    digest: str
    statistics: Mapping[str, Any]


class Agent:
    """One agent process. ``client`` is for writes; `view` uses a connection of its own."""

    def __init__(self, name: str, directory: Path) -> None:
        self.name = name
        self.directory = directory
        self.log = directory / f"{name}.log"
        self.gossip = ""
        self.http = ""
        self.client = Client()
        self._watcher = Client()
        self._process: subprocess.Popen[bytes] | None = None
        self._log_start = 0

    @property
    def pid(self) -> int | None:
        return None if self._process is None else self._process.pid

    def start(self, join: Sequence[str]) -> None:
        """Start the process, on the ports that it had before, if any."""
        options = ["--name", self.name, "--profile", "local", "--fault-injection"]
        options += ["--bind", self.gossip or "127.0.0.1:0"]
        options += ["--http", self.http.removeprefix("http://") or "127.0.0.1:0"]
        options += ["--secret-file", str(self.directory / "secret")]
        options += ["--data-dir", str(self.directory / self.name)]
        options += ["--join", *join] if join else []
        with self.log.open("ab") as log:
            self._log_start = log.tell()
            self._process = started(log, *options)

    def is_ready(self) -> bool:
        """Whether it has logged its addresses. `DemoError` when it ended instead."""
        text = self.log.read_bytes()[self._log_start :].decode(errors="replace")
        found = READY.search(text)
        if found is None:
            if self.exit_code() is not None:
                raise DemoError(f"{self.name} did not start", why=text.strip().rpartition("\n")[2])
            return False
        self._hang_up()
        self.gossip, self.http = found[1], found[2]
        self.client, self._watcher = Client(self.http), Client(self.http)
        return True

    def _hang_up(self) -> None:
        self.client.close()
        self._watcher.close()

    def view(self) -> View | None:
        """The cluster as this agent sees it; None while it cannot be reached."""
        if self._process is None:
            return None
        try:
            members = self._watcher.get("v1", "members")["members"]
            status = self._watcher.get("v1", "status")
        except (AgentUnreachableError, AgentProblemError):
            return None
        states = {member["name"]: member["state"] for member in members}
        return View(states, status["digest"], status["statistics"])

    def kill(self) -> None:
        """Kill the process with SIGKILL, so that it cannot leave."""
        self._hang_up()
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._ended()

    def end(self) -> None:
        """Send SIGTERM, at which an agent leaves and ends."""
        if self._process is not None and self._process.poll() is None:
            self._process.terminate()

    def release(self) -> None:
        """Let it outlive this process."""
        if self._process is not None and self._process.stdin is not None:
            with suppress(BrokenPipeError):  # it has ended
                self._process.stdin.write(b"\n")
                self._process.stdin.flush()

    def exit_code(self) -> int | None:
        """The exit code; None while it runs."""
        return None if self._process is None else self._process.poll()

    def wait(self, seconds: float) -> None:
        """Wait for its end, for that many seconds at most."""
        if self._process is not None:
            try:
                self._process.wait(max(0.0, seconds))
            except subprocess.TimeoutExpired:
                return
            self._ended()

    def _ended(self) -> None:
        if self._process is not None and self._process.stdin is not None:
            self._process.stdin.close()
        self._process = None


class Cluster:
    """All agents, and the directory with their secret, their data and their logs."""

    def __init__(self, names: Sequence[str]) -> None:
        self.directory = Path(tempfile.mkdtemp(prefix="coterie-demo-"))
        secret = os.open(self.directory / "secret", os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
        with os.fdopen(secret, "w") as file:
            file.write(new_secret())
        self.agents = [Agent(name, self.directory) for name in names]

    def views(self) -> dict[str, View | None]:
        return {agent.name: agent.view() for agent in self.agents}

    def deaths(self) -> str:
        """The agents that ended by themselves, as text."""
        codes = {agent.name: agent.exit_code() for agent in self.agents}
        dead = [f"{name} ended with {code}" for name, code in codes.items() if code is not None]
        return ", ".join(dead)

    def cut(self, group: Collection[Agent]) -> None:
        """Partition the cluster into the group and the rest: both sides ignore each other."""
        others = [agent for agent in self.agents if agent not in group]
        for side, far in (group, others), (others, group):
            for agent in side:
                block(agent, far)

    def heal(self) -> None:
        for agent in self.agents:
            block(agent, [])

    def release(self) -> None:
        """Let all agents outlive this process."""
        for agent in self.agents:
            agent.release()

    def close(self, *, keep_logs: bool) -> None:
        """Make all agents leave, and remove their directory."""
        for agent in self.agents:
            agent.end()
        deadline = time.monotonic() + LEAVE_SECONDS_MAX
        for agent in self.agents:
            agent.wait(deadline - time.monotonic())
            agent.kill()
        if not keep_logs:
            shutil.rmtree(self.directory, ignore_errors=True)

    def kill(self) -> None:
        """Kill all agents, and remove their directory. A signal handler can call this: `Popen` has
        a lock, which the interrupted code may hold.
        """
        pids = [agent.pid for agent in self.agents if agent.pid is not None]
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for pid in pids:
            with suppress(ChildProcessError):
                os.waitpid(pid, 0)
        shutil.rmtree(self.directory, ignore_errors=True)


def block(agent: Agent, others: Collection[Agent]) -> None:
    """Make an agent ignore these others, and no more than these."""
    addresses = ", ".join(f'"{other.gossip}"' for other in others)
    agent.client.request("PUT", "v1", "faults", body=f'{{"block": [{addresses}]}}')
