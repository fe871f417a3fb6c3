"""Simulated hosts on which processes with whole nodes start, leave and die."""

from __future__ import annotations

import socket
from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterable
from contextvars import ContextVar
from dataclasses import dataclass, field

import trio

from coterie.gossip import Address
from coterie.node import Config, Node
from coterie.node.system import install_system_factory
from coterie.sim import Faults
from coterie.sim.app import CrashedError
from coterie.sim.app.network import Wire
from coterie.sim.app.runner import SimulatedResolver, current_run, now
from coterie.sim.app.system import AppHost
from coterie.sim.environment.random_streams import derive_bytes
from tests.deployments.setups import SLOW_LINK_BYTES_PER_SECOND, Setup

MAX_HOSTS = 100

SERVICE_NAME = "members.service"

current_process: ContextVar[Process | None] = ContextVar("current_process", default=None)
"""The process to which the running task belongs."""


@dataclass(eq=False)
class Process:
    """One run of an application with an embedded node."""

    name: str
    host: int
    worker: int
    slot: AppHost
    """The address and the disk."""
    spawned_at: float
    node: Node | None = None
    """The node, from the end of its start until the process is stopped."""
    is_killed: bool = False
    stop_requested: trio.Event = field(default_factory=trio.Event)
    exited: trio.Event = field(default_factory=trio.Event)

    @property
    def is_ready(self) -> bool:
        return self.node is not None and self.node.readiness.ready


class Fleet:
    """The running processes. Each runs `program`, which must return after `stop_requested`."""

    def __init__(
        self, setup: Setup, nursery: trio.Nursery, program: Callable[[Process], Awaitable[None]]
    ) -> None:
        self._setup, self._nursery, self._program = setup, nursery, program
        self._run = run = current_run()
        addresses = [
            Address(f"10.0.0.{host + 1}", 7847 + worker)
            for host in range(MAX_HOSTS)
            for worker in range(setup.workers)
        ]
        faults = Faults(loss=setup.loss, bandwidth=SLOW_LINK_BYTES_PER_SECOND * setup.is_large)
        self._wire = Wire(addresses, run.seed, faults, run.trace)
        self._slots = {
            str(address): AppHost(index, address, run.seed, self._wire, run.trace)
            for index, address in enumerate(addresses)
        }
        self._spawned = 0
        self._unused_hosts = iter(range(setup.hosts, MAX_HOSTS))
        self.running: list[Process] = []
        """The processes that have been spawned, and were neither stopped nor killed."""
        self.observers: list[Process] = []
        self._names: set[str] = set()
        self._lost_disks: set[str] = set()
        install_system_factory(lambda config: self._slots[config.bind].boot(config))
        trio.socket.set_custom_hostname_resolver(ServiceResolver(self))
        nursery.start_soon(self._wire.run)

    def hosts(self) -> list[int]:
        """Return the hosts that have a running process."""
        return sorted({process.host for process in self.running})

    def on(self, *hosts: int) -> list[Process]:
        """Return the running processes on `hosts`."""
        return [process for process in self.running if process.host in hosts]

    def lost_names(self) -> set[str]:
        """Return the names of the members that no longer run, or that have lost a disk."""
        running = {process.name for process in (*self.running, *self.observers)}
        return (self._names - running) | self._lost_disks

    def new_host(self) -> int:
        """Return a host that has never been used."""
        return next(self._unused_hosts)

    def _slot(self, host: int, worker: int) -> AppHost:
        return self._slots[f"10.0.0.{host + 1}:{7847 + worker}"]

    # Processes.

    def spawn(
        self, host: int, worker: int, *, loses_disk: bool = False, observer: bool = False
    ) -> Process:
        """Start a process, without waiting for its node. An observer is not added to `running`."""
        setup, slot = self._setup, self._slot(host, worker)
        self._spawned += 1
        name = f"host{host}-{worker}"
        if not setup.has_fixed_names:
            name = "pod-" + derive_bytes(self._run.seed, "name", self._spawned, size=3).hex()
        self._names.add(name)
        if loses_disk:
            self._lost_disks.add(name)
        if loses_disk or not setup.has_fixed_names:
            slot.files.clear()
        slot.flush_seconds = setup.commit_seconds
        # The workers of a host find each other, as in a local cluster.
        join = [str(self._slot(seed, 0).address) for seed in setup.seed_hosts] or [SERVICE_NAME]
        join += [str(sibling.slot.address) for sibling in self.on(host)]
        config = Config(
            name=name,
            bind=str(slot.address),
            join=[*dict.fromkeys(join)],
            secret=b64encode(derive_bytes(self._run.seed, "secret")),
            data_dir="data" if setup.has_disks else None,
            expected=setup.size if setup.sets_expected else None,
            observer=observer,
        )
        process = Process(name, host, worker, slot, trio.current_time())
        (self.observers if observer else self.running).append(process)
        self._nursery.start_soon(self._run_process, process, config)
        return process

    async def _run_process(self, process: Process, config: Config) -> None:
        current_process.set(process)
        try:
            async with Node(config) as node:
                if not process.is_killed:
                    process.node = node
                    await self._program(process)
                    process.node = None
        except* CrashedError:
            pass
        process.slot.system.has_exited = True
        process.exited.set()

    def _remove(self, process: Process) -> None:
        (self.observers if process in self.observers else self.running).remove(process)

    async def stop(self, process: Process) -> None:
        """Ask a process to exit, as `SIGTERM` does, and wait until it has exited."""
        self._remove(process)
        process.stop_requested.set()
        await process.exited.wait()

    async def kill(self, processes: Iterable[Process]) -> None:
        """Kill `processes` at the same instant."""
        processes = [*processes]
        for process in processes:
            self._remove(process)
            process.node, process.is_killed = None, True
            process.slot.system.crash()
        for process in processes:
            await process.exited.wait()

    # The network.

    def isolate(self, hosts: Iterable[int]) -> Callable[[], object]:
        """Drop all datagrams between `hosts` and other hosts. Return a function that heals this."""
        hosts, network = {*hosts}, self._wire.network
        inside = frozenset(
            self._slot(host, worker).index
            for host in hosts
            for worker in range(self._setup.workers)
        )
        outside = frozenset(range(len(self._slots))) - inside
        name = f"{sorted(hosts)} at {now()}"
        blocked = dict.fromkeys(sorted(inside), outside) | dict.fromkeys(sorted(outside), inside)
        network.cut(name, blocked, now(), 0, refuses=False)
        return lambda: network.cuts.pop(name)


class ServiceResolver(SimulatedResolver):
    """Resolves every name to the first workers of all hosts, like a headless Service."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet

    async def getaddrinfo(self, *_, **__):
        await trio.lowlevel.checkpoint()
        return [
            (socket.AF_INET, socket.SOCK_DGRAM, socket.IPPROTO_UDP, "", (f"10.0.0.{host + 1}", 0))
            for host in self._fleet.hosts()
        ]
