"""Applies the schedule of one `random_faults` block to a simulated cluster.

Each fault is a task that starts the fault, waits, and ends it. The end of the block cuts all waits
short. A fault is skipped if its node is not running, or is the only running node of several.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial
from itertools import permutations, product
from typing import Protocol

import trio

from coterie.crdt import CausalContext
from coterie.gossip import Peer
from coterie.sim.app.runner import current_run
from coterie.sim.app.schedule import Fault
from coterie.sim.app.system import AppHost
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import look_up_node
from coterie.sim.environment.network import Faults, Network
from coterie.sim.partitions import Cut

MAX_WAIT_FOR_WRITE_SECONDS = 5.0
"""How long a crash waits for the next write of its node."""

CATCH_UP_POLL_SECONDS = 0.25


class _Cluster(Protocol):
    """The part of `SimulatedCluster` that the faults use."""

    _network: Network

    @property
    def running(self) -> tuple[str, ...]: ...
    def cut(self, cut: list[tuple[str, str]]) -> Cut: ...
    def skew(self, name: str, seconds: float) -> None: ...
    def pause(self, name: str) -> None: ...
    def resume(self, name: str) -> None: ...
    def crash(self, name: str) -> None: ...
    def _begin_leave(self, name: str) -> trio.Event: ...
    async def _restart(self, host: AppHost, *, lose_disk: bool) -> None: ...
    def _set_link(self, direction: tuple[int, int], faults: Faults) -> None: ...
    def _peers(self) -> dict[str, Peer]: ...


class FaultInjector:
    """Runs `faults`, whose times count from now, until `end` is called."""

    def __init__(
        self, cluster: _Cluster, hosts: Mapping[str, AppHost], faults: Iterable[Fault]
    ) -> None:
        self._cluster = cluster
        self._hosts = hosts
        self._run = current_run()
        self._faults = faults
        self._began_at = trio.current_time()
        self._ended, self.is_healed = trio.Event(), trio.Event()
        self._busy: set[str] = set()
        """The nodes that have a crash, a restart, a pause or a lost disk."""
        self._is_disk_lost = False
        self.scope = trio.CancelScope()
        """Cancels the faults without healing them."""

    def end(self) -> None:
        """Start no further fault, and begin to end the current faults."""
        self._ended.set()

    async def run(self) -> None:
        """Start each fault on time, and set `is_healed` once all have ended."""
        with self.scope:
            async with trio.open_nursery() as nursery:
                for fault in self._faults:
                    await self._wait(self._began_at + fault.at - trio.current_time())
                    if self._ended.is_set():
                        break
                    self._run.faults.append(fault)
                    nursery.start_soon(self._apply, fault)
        self.is_healed.set()

    async def _wait(self, seconds: float) -> None:
        with trio.move_on_after(max(0, seconds)):
            await self._ended.wait()

    async def _apply(self, fault: Fault) -> None:
        name, *rest = words = fault.target.split()
        if rest[-1:] == ["leader"]:
            name = next(filter(self._is_leader, self._cluster.running), name)
        if fault.kind == "partition":
            await self._partition(words, fault.seconds)
        elif fault.kind == "loss":
            await self._lose_datagrams(words[:-1], float(words[-1]), fault.seconds)
        elif fault.kind == "clock":
            previous = self._host(name).skew / SECOND
            self._cluster.skew(name, previous + float(*rest))
            await self._wait(fault.seconds)
            self._cluster.skew(name, previous)
        elif self._may_stop(name) and not (fault.kind == "lost_disk" and self._is_disk_lost):
            self._busy.add(name)
            if fault.kind == "pause":
                await self._pause(name, fault.seconds)
            elif fault.kind == "lost_disk":
                await self._lose_disk(name, fault.seconds)
            else:
                await self._stop(name, fault)
                await self._restart_after(name, fault.seconds)

    def _host(self, name: str) -> AppHost:
        return look_up_node(name, self._hosts)

    def _is_leader(self, name: str) -> bool:
        return any(each.is_leader for each in self._cluster._peers()[name].elections.candidacies)

    def _may_stop(self, name: str) -> bool:
        self._host(name)
        available = [each for each in self._cluster.running if each not in self._busy]
        return name in available and (len(available) > 1 or len(self._hosts) == 1)

    # The network.

    async def _partition(self, words: list[str], seconds: float) -> None:
        index = words.index(">" if ">" in words else "|")
        links = [*product(words[:index], words[index + 1 :])]
        if words[index] == "|":
            links += [(target, source) for source, target in links]
        cut = self._cluster.cut(links)
        await self._wait(seconds)
        cut.heal()

    async def _lose_datagrams(self, names: list[str], loss: float, seconds: float) -> None:
        cluster = self._cluster
        chosen = [self._host(name).index for name in names]
        pairs = permutations(range(len(self._hosts)), 2)
        links = {p: cluster._network.faults_of(*p) for p in pairs if any(i in chosen for i in p)}
        for link, faults in links.items():
            cluster._set_link(link, replace(faults, loss=max(loss, faults.loss)))
        await self._wait(seconds)
        for link, faults in links.items():
            cluster._set_link(link, faults)

    # Processes.

    async def _pause(self, name: str, seconds: float) -> None:
        self._cluster.pause(name)
        await self._wait(seconds)
        self._cluster.resume(name)
        self._busy.remove(name)

    async def _stop(self, name: str, fault: Fault) -> None:
        if fault.kind == "restart":
            await self._cluster._begin_leave(name).wait()
            return
        if fault.target.endswith("writing"):
            # The crash must precede the next step of any task, or the driver could send the write.
            run, scope = self._run, trio.CancelScope()
            steps = partial(self._crash, name), scope.cancel
            run.history.on_next_write[name] = lambda: run.after_step.extend(steps)
            with scope:
                await self._wait(MAX_WAIT_FOR_WRITE_SECONDS)
            run.history.on_next_write.pop(name, None)
        if not self._ended.is_set():
            self._crash(name)

    def _crash(self, name: str) -> None:
        if name in self._cluster.running:
            self._cluster.crash(name)

    async def _restart_after(self, name: str, seconds: float, *, lose_disk: bool = False) -> None:
        host = self._host(name)
        await self._wait(seconds)
        # The scenario may have restarted the node itself.
        if host.system is not None and host.system.has_exited:
            await self._cluster._restart(host, lose_disk=lose_disk)
        self._busy.remove(name)

    async def _lose_disk(self, name: str, seconds: float) -> None:
        """Replace the disk of `name`, and allow no further loss until the node has caught up."""
        cluster, self._is_disk_lost = self._cluster, True
        goal = CausalContext()
        for peer in cluster._peers().values():
            goal.merge(peer.store.context)
        cluster.crash(name)
        await self._restart_after(name, seconds, lose_disk=True)
        while not self._ended.is_set() and not self._has_caught_up(name, goal):
            await self._wait(CATCH_UP_POLL_SECONDS)
        self._is_disk_lost = False

    def _has_caught_up(self, name: str, goal: CausalContext) -> bool:
        """Return whether the disk of `name` has every update of `goal` that still exists.

        Readiness is not enough, because an isolated node becomes ready without any data.
        """
        peers = self._cluster._peers()
        if len(peers) < len(self._hosts):
            return False
        saved = peers[name].components.persistence.committed_context
        own = peers[name].store.context if saved is None else saved
        return all(
            peer.readiness.ready
            and own.covers(peer.store.context.common(goal))
            and not (peer.rebalancer.is_used and peer.rebalancer.view().lacking)
            for peer in peers.values()
        )
