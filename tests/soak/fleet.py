"""Real processes on loopback addresses, for the deployment suite."""

import multiprocessing
import shutil
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from multiprocessing.process import BaseProcess
from pathlib import Path
from secrets import randbelow, token_hex

import trio

from coterie.gossip import Address
from coterie.node import Config, Node
from coterie.node.configuration.key_derivation import new_secret
from tests.deployments.fleet import MAX_HOSTS, Fleet, Process
from tests.deployments.setups import MAX_WORKERS, Setup, fixed_name
from tests.deployments.timeline import ViolationError
from tests.node.workers import clean_up
from tests.ports import reserve_ports
from tests.soak.remote import Channel, Remote
from tests.soak.worker import STARTED, run_worker

FORK_SERVER = multiprocessing.get_context("forkserver")
"""Starts a worker without the delay of its imports, so that a restart can be very quick."""
FORK_SERVER.set_forkserver_preload(["tests.soak.worker", "tests.deployments.clients"])


@dataclass(eq=False, kw_only=True, repr=False)
class RealProcess(Process):
    """One run of a worker."""

    child: BaseProcess
    channel: Channel

    def call(self, function, *arguments):
        return self.channel.call([(function, (arguments, {}))])

    async def call_async(self, function, *arguments):
        return await self.channel.call_async([(function, (arguments, {}))])


class RealFleet(Fleet):
    """Worker processes on this machine.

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
        directory: Path,
        *,
        is_local: bool,
    ) -> None:
        # The fork server's imports take seconds, and must not count as the first worker's start.
        idle_child = FORK_SERVER.Process()
        idle_child.start()
        idle_child.join()
        super().__init__(setup, nursery)
        self._directory = directory
        self._application = f"soak-{token_hex(4)}" if is_local else None
        self._secret = new_secret()
        self._network = f"127.0.{1 + randbelow(250)}"
        self._ports = reserve_ports(MAX_WORKERS)
        self._cuts: list[tuple[set[int], set[int]]] = []

    def close(self) -> None:
        """Kill the remaining processes, and remove their discovery files."""
        for process in self.processes:
            process.child.kill()
            process.child.join()
        if self._application:
            clean_up(self._application)

    def _address(self, host: int, worker: int) -> Address:
        return Address(f"{self._network}.{host + 1}", self._ports[worker])

    # Processes.

    def destroy_disk(self, host: int, worker: int) -> None:
        shutil.rmtree(self._directory / f"data-{host}-{worker}", ignore_errors=True)

    def copy_disk(self, host: int, worker: int) -> Callable[[], object]:
        disk = self._directory / f"data-{host}-{worker}"
        copy = shutil.copytree(disk, self._directory / f"copy-{token_hex(3)}")

        def put_back() -> None:
            self.destroy_disk(host, worker)
            copy.rename(disk)

        return put_back

    def spawn(self, host: int, worker: int, *, observer: bool = False) -> Process:
        setup, disk = self.setup, self._directory / f"data-{host}-{worker}"
        name = fixed_name(host, worker) if setup.has_fixed_names else f"pod-{token_hex(3)}"
        if not setup.has_fixed_names:
            self.destroy_disk(host, worker)
        if not observer:
            self._publish_hosts({*self.hosts(), host})
        config = replace(
            self._config(name, host, worker, disk),
            observer=observer,
            bootstrap=None if self.may_bootstrap else False,
        )
        log = self._directory / f"{len(self.processes):02}-{name}.log"
        pipe, other_end = FORK_SERVER.Pipe()
        arguments = other_end, config, self._blocked(host), log
        child = FORK_SERVER.Process(target=run_worker, args=arguments, daemon=True)
        process = RealProcess(
            name=name,
            host=host,
            worker=worker,
            is_observer=observer,
            may_bootstrap=self.may_bootstrap,
            seeds=self._seeds_of(host),
            has_disk=setup.has_disk(host) and not observer,
            has_stored_data=disk.exists(),
            child=child,
            channel=Channel(pipe),
        )
        with other_end:
            child.start()
        self.processes.append(process)
        self._nursery.start_soon(self._supervise, process, pipe)
        return process

    def _config(self, name: str, host: int, worker: int, disk: Path) -> Config:
        setup = self.setup
        if self._application:
            shared_disk = self._directory / "data" if setup.has_disks else ":memory:"
            return Config.local(self._application, data_dir=shared_disk, fault_injection=True)
        join = [str(self._address(seed, 0)) for seed in self._seed_hosts_of(host)]
        join = join or [(self._directory / "hosts").as_uri()]
        # The workers of a host find each other, as in a local cluster.
        join += [str(self._address(host, sibling.worker)) for sibling in self.on(host)]
        return Config(
            name=name,
            bind=str(self._address(host, worker)),
            join=[*dict.fromkeys(join)],
            secret=self._secret,
            data_dir=disk if setup.has_disk(host) else ":memory:",
            tags=setup.tags_of(host),
            expected=setup.expected,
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
                nursery.start_soon(self._serve, process)
                await process.channel.run()
                await trio.lowlevel.wait_readable(process.child.sentinel)
                process.child.join()
                code = process.child.exitcode
                if not process.is_killed and (code or not process.stop_requested.is_set()):
                    raise ViolationError(f"{process.name} exited with status {code}")
                nursery.cancel_scope.cancel()
        self._on_exit(process)

    async def _serve(self, process: RealProcess) -> None:
        process.name = await process.channel.result(STARTED)
        await self._run_program(process, Remote(process.channel, Node))
        process.child.terminate()

    def stop(self, processes: Iterable[Process]) -> None:
        super().stop(processes)
        self._publish_hosts(self.hosts())

    def _send_kill(self, process: RealProcess) -> None:
        process.child.kill()
        self._publish_hosts(self.hosts())

    # The network.

    def cut(self, hosts: set[int], others: set[int]) -> Callable[[], object]:
        """Drop all datagrams between `hosts` and `others`. Return a function that heals this.

        The sender drops each datagram, so a dead process causes no ICMP error across the cut.
        """
        cut = hosts, others

        def heal() -> None:
            self._cuts.remove(cut)
            self._apply_cuts()

        self._cuts.append(cut)
        self._apply_cuts()
        return heal

    def _apply_cuts(self) -> None:
        for process in self.alive:
            # A leaver may have closed its pipe.
            with suppress(EOFError, OSError):
                Remote(process.channel, Node).block(self._blocked(process.host))

    def _blocked(self, host: int) -> list[Address]:
        return [
            self._address(other, worker)
            for other in range(MAX_HOSTS)
            for worker in self.setup.workers_on(other)
            if any(all(side & {host, other} for side in cut) for cut in self._cuts)
        ]
