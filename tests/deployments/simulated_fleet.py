"""Simulated hosts on which processes with whole nodes start, leave and die."""

import socket
from base64 import b64encode
from collections.abc import Callable
from copy import deepcopy
from dataclasses import dataclass, replace
from functools import partial
from itertools import count

import trio

from coterie.gossip import Address
from coterie.node import Config, Node
from coterie.node.coordination.handles import runtime_of
from coterie.node.runtime import Runtime
from coterie.node.system import install_system_factory
from coterie.sim import Faults
from coterie.sim.app import CrashedError
from coterie.sim.app.network import Wire
from coterie.sim.app.pauses import current_process
from coterie.sim.app.runner import SimulatedResolver, current_run, now
from coterie.sim.app.system import AppHost
from coterie.sim.environment.random_streams import derive_bytes
from tests.deployments.fleet import MAX_HOSTS, Fleet, Process
from tests.deployments.setups import (
    DISTANT_LINK_BYTES_PER_SECOND,
    DISTANT_LINK_DELAY_SECONDS,
    SLOW_COMMIT_SECONDS,
    SLOW_LINK_BYTES_PER_SECOND,
    Setup,
    fixed_name,
)
from tests.deployments.thresholds import HORIZON_EVENTS

SERVICE_NAME = "members.service"

SMALL_MTU_BYTES = 1000


@dataclass(eq=False, kw_only=True, repr=False)
class SimulatedProcess(Process):
    """A process whose memory and disk can be inspected, even after it has exited."""

    slot: AppHost
    """The address and the disk."""
    files: dict
    """The contents of the disk that the process started with."""
    runtime: Runtime

    def call(self, function, *arguments):
        return function(self.node, *arguments)

    async def call_async(self, function, *arguments):
        return await function(self.node, *arguments)


class SimulatedFleet(Fleet):
    """Processes on simulated hosts."""

    is_simulated = True

    def __init__(self, setup: Setup, nursery: trio.Nursery) -> None:
        super().__init__(setup, nursery)
        self._run = run = current_run()
        addresses = [
            Address(f"10.0.0.{host + 1}", 7847 + worker)
            for host in range(MAX_HOSTS)
            for worker in setup.workers_on(host)
        ]
        faults = Faults(loss=setup.loss, bandwidth=SLOW_LINK_BYTES_PER_SECOND * setup.is_large)
        self._cut_numbers = count()
        self._wire = Wire(addresses, run.seed, faults, run.trace)
        self._slots = {
            str(address): AppHost(index, address, run.seed, self._wire, run.trace)
            for index, address in enumerate(addresses)
        }
        install_system_factory(lambda config: self._slots[config.bind].boot(config))
        trio.socket.set_custom_hostname_resolver(ServiceResolver(self))
        nursery.start_soon(self._wire.run)

    def _slot(self, host: int, worker: int) -> AppHost:
        return self._slots[f"10.0.0.{host + 1}:{7847 + worker}"]

    # Processes.

    def spawn(self, host: int, worker: int, *, observer: bool = False) -> Process:
        setup, slot = self.setup, self._slot(host, worker)
        name = fixed_name(host, worker)
        if not setup.has_fixed_names:
            name = "pod-" + derive_bytes(self._run.seed, "name", len(self.processes), size=3).hex()
            self.destroy_disk(host, worker)
        is_slow = setup.handicap_of(host) == "slow disk"
        slot.flush_seconds = SLOW_COMMIT_SECONDS if is_slow else setup.commit_seconds
        self._slow_down_links(host, slot)
        # The workers of a host find each other, as in a local cluster.
        join = [str(self._slot(seed, 0).address) for seed in self._seed_hosts_of(host)]
        join = join or [SERVICE_NAME]
        join += [str(sibling.slot.address) for sibling in self.on(host)]
        config = Config(
            name=name,
            bind=str(slot.address),
            join=[*dict.fromkeys(join)],
            secret=b64encode(derive_bytes(self._run.seed, "secret")),
            data_dir="data" if setup.has_disk(host) else ":memory:",
            tags=setup.tags_of(host),
            expected=setup.expected,
            observer=observer,
            bootstrap=None if self.may_bootstrap else False,
        )
        if setup.is_small and setup.lowers_horizon:
            config = replace(config, horizon_events=HORIZON_EVENTS)
        if setup.horizon is not None:
            config = replace(config, horizon=setup.horizon)
        node = Node(config)
        process = SimulatedProcess(
            name=name,
            host=host,
            worker=worker,
            is_observer=observer,
            may_bootstrap=self.may_bootstrap,
            seeds=self._seeds_of(host),
            has_disk=setup.has_disk(host) and not observer,
            has_stored_data=any(slot.files.values()),
            slot=slot,
            files=slot.files,
            runtime=runtime_of(node),
        )
        self.processes.append(process)
        self._nursery.start_soon(self._run_process, process, node)
        return process

    async def _run_process(self, process: SimulatedProcess, node: Node) -> None:
        current_process.set(process)
        try:
            if not process.is_killed:
                async with node:
                    await self._run_program(process, node)
                process.slot.system.has_exited = True
        except* CrashedError:
            pass
        self._on_exit(process)

    def _send_kill(self, process: SimulatedProcess) -> None:
        if process.slot.system is not None:
            process.slot.system.crash()

    def destroy_disk(self, host: int, worker: int) -> None:
        self._slot(host, worker).files = {}

    def copy_disk(self, host: int, worker: int) -> Callable[[], object]:
        slot = self._slot(host, worker)
        return partial(setattr, slot, "files", deepcopy(slot.files))

    async def pause(self, processes: list[Process], seconds: float) -> None:
        """Run no task of `processes` for `seconds`, as after `SIGSTOP`. Datagrams queue up."""
        pauses = current_run().pauses
        for process in processes:
            process.was_paused = True
            pauses.pause(process)
        try:
            await trio.sleep(seconds)
        finally:
            for process in processes:
                pauses.resume(process)

    # The network.

    def _slow_down_links(self, host: int, slot: AppHost) -> None:
        network = self._wire.network
        slow = replace(
            network.faults,
            delay=DISTANT_LINK_DELAY_SECONDS,
            jitter=0.005,
            bandwidth=network.faults.bandwidth or DISTANT_LINK_BYTES_PER_SECOND,
        )
        for other in self.processes:
            handicaps = [*map(self.setup.handicap_of, (host, other.host))]
            if handicaps.count("slow link") == 1:
                network.set_link(slot.index, other.slot.index, slow)
                network.set_link(other.slot.index, slot.index, slow)

    def drop_large_datagrams(
        self, sender: SimulatedProcess, receiver: SimulatedProcess
    ) -> Callable[[], None]:
        """Let probes and causal contexts pass, but no large value. Return a function that heals."""
        network = self._wire.network
        link = sender.slot.index, receiver.slot.index
        usual = network.faults_of(*link)
        network.set_link(*link, replace(usual, mtu=SMALL_MTU_BYTES))
        return partial(network.set_link, *link, usual)

    def cut(
        self, hosts: set[int], others: set[int], *, refuses: bool = False, is_one_way: bool = False
    ) -> Callable[[], object]:
        """Block the datagrams from `hosts` to `others`, and back unless `is_one_way`.

        With `refuses`, the senders are told that the ports are closed, as by a firewall.
        """
        network, workers_on = self._wire.network, self.setup.workers_on
        inside, outside = (
            frozenset(self._slot(host, each).index for host in side for each in workers_on(host))
            for side in (hosts, others)
        )
        name = f"cut {next(self._cut_numbers)}"
        blocked = dict.fromkeys(sorted(inside), outside)
        if not is_one_way:
            blocked |= dict.fromkeys(sorted(outside), inside)
        network.cut(name, blocked, now(), 0, refuses=refuses)
        return lambda: network.cuts.pop(name)


class ServiceResolver(SimulatedResolver):
    """Resolves every name to the first workers of all hosts, like a headless Service."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet

    async def getaddrinfo(self, *_, **__):
        await trio.lowlevel.checkpoint()
        if not self._fleet.running:
            raise socket.gaierror(socket.EAI_NONAME, "the service has no endpoints")
        return [
            (socket.AF_INET, socket.SOCK_DGRAM, socket.IPPROTO_UDP, "", (f"10.0.0.{host + 1}", 0))
            for host in self._fleet.hosts()
        ]
