"""What simulated processes and the real processes of the soak have in common."""

import math
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field

import trio
from trio import current_time

from coterie.node import Node
from tests.deployments.setups import Setup

MAX_HOSTS = 50

LOSS_BURST_SECONDS = 0.03
"""Slightly more than the interval between two pushes."""


@dataclass(eq=False, kw_only=True, repr=False)
class Process(ABC):
    """One run of an application with an embedded node. A time is infinite until it has come."""

    name: str
    host: int
    worker: int
    is_observer: bool
    has_disk: bool
    has_stored_data: bool
    """Whether the process started from the data directory of an earlier process."""
    may_bootstrap: bool
    seeds: list[Process]
    """The members that were running at the join addresses when the process was spawned."""
    spawned_at: float = field(default_factory=current_time)
    ready_at: float = math.inf
    stopped_at: float = math.inf
    """When the process was asked to stop, or was killed."""
    exited_at: float = math.inf
    node: Node | None = None
    """The node, from the end of its start until its leave."""
    is_killed: bool = False
    is_leaving: bool = False
    """Whether the program has returned, after which the node leaves."""
    was_paused: bool = False
    program_scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    stop_requested: trio.Event = field(default_factory=trio.Event)
    exited: trio.Event = field(default_factory=trio.Event)

    def __repr__(self) -> str:
        return self.name

    @property
    def is_ready(self) -> bool:
        return self.ready_at < math.inf

    @abstractmethod
    def call(self, function, *arguments):
        """Return `function(node, *arguments)`. The node does nothing else meanwhile."""

    @abstractmethod
    async def call_async(self, function, *arguments):
        """Await `function(node, *arguments)` in the process."""


class Fleet(ABC):
    """Starts, stops and kills processes."""

    is_simulated = False
    program: Callable[[Process], Awaitable[None]]
    """The application, which must return after `Process.stop_requested`."""
    on_left: Callable[[Process], None]
    """Called at the instant at which a graceful leave returns."""

    def __init__(self, setup: Setup, nursery: trio.Nursery) -> None:
        self.setup, self._nursery = setup, nursery
        self._unused_hosts = iter(range(setup.hosts, MAX_HOSTS))
        self.processes: list[Process] = []
        """All processes that were ever spawned."""
        self.may_bootstrap = True
        """Whether the processes that are spawned from now on have the default of `bootstrap`."""
        self.join_overrides: dict[int, int] = {}
        """For some hosts, the only host to join, in place of the seeds of the setup."""

    @property
    def alive(self) -> list[Process]:
        """The processes that have not exited, including leavers and observers."""
        return [each for each in self.processes if each.exited_at == math.inf]

    @property
    def running(self) -> list[Process]:
        """The full members that were neither stopped nor killed."""
        return [each for each in self.alive if each.stopped_at == math.inf and not each.is_observer]

    def hosts(self) -> list[int]:
        """Return the hosts that have a running process."""
        return sorted({process.host for process in self.running})

    def on(self, *hosts: int) -> list[Process]:
        """Return the running processes on `hosts`."""
        return [process for process in self.running if process.host in hosts]

    def _seed_hosts_of(self, host: int) -> list[int]:
        """Return the hosts that `host` joins. The list is empty if it uses a DNS name."""
        if host in self.join_overrides:
            return [self.join_overrides[host]]
        return list(self.setup.seed_hosts)

    def _seeds_of(self, host: int) -> list[Process]:
        hosts = self._seed_hosts_of(host) or self.hosts()
        return [p for p in self.running if p.host == host or (p.host in hosts and p.worker == 0)]

    def new_host(self) -> int:
        """Return a host that has never been used."""
        return next(self._unused_hosts)

    def stop(self, processes: Iterable[Process]) -> None:
        """Ask `processes` to exit, as `SIGTERM` does."""
        for process in processes:
            process.stopped_at = current_time()
            process.stop_requested.set()

    def kill(self, processes: Iterable[Process]) -> None:
        """Kill `processes` at the same instant."""
        for process in processes:
            process.exited_at = current_time()
            process.stopped_at = min(process.stopped_at, process.exited_at)
            process.node, process.is_killed = None, True
            process.program_scope.cancel()
            self._send_kill(process)

    def isolate(self, hosts: Iterable[int]) -> Callable[[], object]:
        """Cut `hosts` off from all other hosts. Return a function that heals this."""
        inside = {*hosts}
        return self.cut(inside, {*range(MAX_HOSTS)} - inside)

    def lose_datagrams(self, host: int, other: int, delay: float = 0) -> None:
        """Cut the link between two hosts for an instant after `delay`. This is not a fault."""

        async def lose() -> None:
            await trio.sleep(delay)
            heal = self.cut({host}, {other})
            await trio.sleep(LOSS_BURST_SECONDS)
            heal()

        if host != other:
            self._nursery.start_soon(lose)

    async def _run_program(self, process: Process, node: Node) -> None:
        if not process.is_killed:
            with process.program_scope:
                process.node = node
                await self.program(process)
                process.is_leaving = True
            process.node = None

    def _on_exit(self, process: Process) -> None:
        if not process.is_killed:
            process.exited_at = current_time()
            self.on_left(process)
        process.exited.set()

    @abstractmethod
    def spawn(self, host: int, worker: int, *, observer: bool = False) -> Process:
        """Start a process, without waiting for its node."""

    @abstractmethod
    def destroy_disk(self, host: int, worker: int) -> None:
        """Make the next process in this place start with an empty data directory."""

    @abstractmethod
    def copy_disk(self, host: int, worker: int) -> Callable[[], object]:
        """Copy an unused data directory. Return a function that replaces it with the copy."""

    @abstractmethod
    def cut(self, hosts: set[int], others: set[int]) -> Callable[[], object]:
        """Drop all datagrams between `hosts` and `others`. Return a function that heals this."""

    @abstractmethod
    def _send_kill(self, process: Process) -> None: ...
