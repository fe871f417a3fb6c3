"""Real processes on loopback addresses, with the interface of the simulated `Fleet`."""

from __future__ import annotations

import multiprocessing
import shutil
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from multiprocessing.process import BaseProcess
from pathlib import Path
from secrets import randbelow, token_hex

import trio

from coterie.gossip import Address
from coterie.node import Config, Node
from coterie.node.configuration.key_derivation import new_secret
from tests.deployments.clients import ViolationError
from tests.deployments.setups import Setup
from tests.node.workers import clean_up
from tests.ports import reserve_ports
from tests.soak.remote import Channel, Remote
from tests.soak.worker import STARTED, run_worker

MAX_HOSTS = 100

FORK_SERVER = multiprocessing.get_context("forkserver")
"""Starts a worker without the delay of its imports, so that a restart can be very quick."""
FORK_SERVER.set_forkserver_preload(["tests.soak.worker"])


@dataclass(eq=False)
class Process:
    """One run of a worker."""

    name: str
    host: int
    worker: int
    spawned_at: float
    child: BaseProcess
    channel: Channel
    node: Remote | None = None
    """The node, from the end of its start until the process is stopped."""
    is_killed: bool = False
    program_scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    stop_requested: trio.Event = field(default_factory=trio.Event)
    exited: trio.Event = field(default_factory=trio.Event)

    @property
    def is_ready(self) -> bool:
        return self.node is not None and self.node.readiness.ready


class Fleet:
    """The running processes. Each runs `program`, which must return after `stop_requested`.

    Each host is an address `127.0.x.y`. A cut between hosts needs `fault_injection`, which is the
    only setting that differs from the simulated suite.

    Args:
        directory: Where to put the logs and the data directories.
        is_local: Run all processes on one host instead, with `Config.local`.
    """

    def __init__(
        self,
        setup: Setup,
        nursery: trio.Nursery,
        program: Callable[[Process], Awaitable[None]],
        directory: Path,
        *,
        is_local: bool,
    ) -> None:
        self._setup, self._nursery, self._program = setup, nursery, program
        self._directory = directory
        self._application = f"soak-{token_hex(4)}" if is_local else None
        self._secret = new_secret()
        self._network = f"127.0.{1 + randbelow(250)}"
        self._ports = reserve_ports(setup.workers)
        self._unused_hosts = iter(range(setup.hosts, MAX_HOSTS))
        self._cuts: list[set[int]] = []
        self._spawned: list[Process] = []
        self.running: list[Process] = []
        """The processes that have been spawned, and were neither stopped nor killed."""
        self.observers: list[Process] = []
        """Always empty, because only the simulated histories open shells."""

    def close(self) -> None:
        """Kill the remaining processes, and remove their discovery files."""
        for process in self._spawned:
            process.child.kill()
            process.child.join()
        if self._application:
            clean_up(self._application)

    def hosts(self) -> list[int]:
        """Return the hosts that have a running process."""
        return sorted({process.host for process in self.running})

    def on(self, *hosts: int) -> list[Process]:
        """Return the running processes on `hosts`."""
        return [process for process in self.running if process.host in hosts]

    def new_host(self) -> int:
        """Return a host that has never been used."""
        return next(self._unused_hosts)

    def _address(self, host: int, worker: int) -> Address:
        return Address(f"{self._network}.{host + 1}", self._ports[worker])

    # Processes.

    def spawn(self, host: int, worker: int, *, loses_disk: bool = False) -> Process:
        """Start a process, without waiting for its node."""
        setup, disk = self._setup, self._directory / f"data-{host}-{worker}"
        name = f"host{host}-{worker}" if setup.has_fixed_names else f"pod-{token_hex(3)}"
        if loses_disk or not setup.has_fixed_names:
            shutil.rmtree(disk, ignore_errors=True)
        self._publish_hosts({*self.hosts(), host})
        config = self._config(name, host, worker, disk)
        log = self._directory / f"{len(self._spawned):02}-{name}.log"
        pipe, other_end = FORK_SERVER.Pipe()
        arguments = other_end, config, self._blocked(host), log
        child = FORK_SERVER.Process(target=run_worker, args=arguments, daemon=True)
        process = Process(name, host, worker, trio.current_time(), child, Channel(pipe))
        with other_end:
            child.start()
        self._spawned.append(process)
        self.running.append(process)
        self._nursery.start_soon(self._supervise, process, pipe)
        return process

    def _config(self, name: str, host: int, worker: int, disk: Path) -> Config:
        setup = self._setup
        if self._application:
            shared_disk = self._directory / "data" if setup.has_disks else None
            return Config.local(self._application, data_dir=shared_disk, fault_injection=True)
        join = [str(self._address(seed, 0)) for seed in setup.seed_hosts]
        join = join or [(self._directory / "hosts").as_uri()]
        # The workers of a host find each other, as in a local cluster.
        join += [str(self._address(host, sibling.worker)) for sibling in self.on(host)]
        return Config(
            name=name,
            bind=str(self._address(host, worker)),
            join=[*dict.fromkeys(join)],
            secret=self._secret,
            data_dir=disk if setup.has_disks else None,
            expected=setup.size if setup.sets_expected else None,
            fault_injection=True,
        )

    def _publish_hosts(self, hosts: Iterable[int]) -> None:
        """Write the join file, which takes the place of a DNS name for all running hosts."""
        draft = self._directory / "hosts.new"
        draft.write_text("".join(f"{self._address(host, 0)}\n" for host in hosts))
        draft.replace(self._directory / "hosts")

    async def _supervise(self, process: Process, pipe) -> None:
        with pipe:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._run_program, process)
                await process.channel.run()
                await trio.lowlevel.wait_readable(process.child.sentinel)
                process.child.join()
                code = process.child.exitcode
                if not process.is_killed and (code or process in self.running):
                    raise ViolationError(f"{process.name} exited with status {code}")
        process.exited.set()

    async def _run_program(self, process: Process) -> None:
        with process.program_scope:
            process.name = await process.channel.result(STARTED)
            process.node = Remote(process.channel, Node)
            await self._program(process)
            process.node = None
            process.child.terminate()

    async def stop(self, process: Process) -> None:
        """End the program of a process, send `SIGTERM`, and wait until the process has exited."""
        self.running.remove(process)
        self._publish_hosts(self.hosts())
        process.stop_requested.set()
        await process.exited.wait()

    async def kill(self, processes: Iterable[Process]) -> None:
        """Send `SIGKILL` to `processes`, and wait until they have exited."""
        processes = [*processes]
        for process in processes:
            self.running.remove(process)
            process.node, process.is_killed = None, True
            process.program_scope.cancel()
            process.child.kill()
        self._publish_hosts(self.hosts())
        for process in processes:
            await process.exited.wait()

    # The network.

    def isolate(self, hosts: Iterable[int]) -> Callable[[], object]:
        """Drop all datagrams between `hosts` and other hosts. Return a function that heals this.

        The sender drops each datagram, so a dead process causes no ICMP error across the cut.
        """
        cut = {*hosts}

        def heal() -> None:
            self._cuts.remove(cut)
            self._apply_cuts()

        self._cuts.append(cut)
        self._apply_cuts()
        return heal

    def _apply_cuts(self) -> None:
        for process in self.running:
            Remote(process.channel, Node).block(self._blocked(process.host))

    def _blocked(self, host: int) -> list[Address]:
        return [
            self._address(other, worker)
            for other in range(MAX_HOSTS)
            for worker in range(self._setup.workers)
            if any((host in cut) != (other in cut) for cut in self._cuts)
        ]
