"""Applies the schedule of one `random_faults` block to a simulated cluster.

Each fault is a task that starts the fault, waits, and ends it. The end of the block cuts all waits
short. A fault is skipped if its node is not running, or is the only running node of several. The
end of a fault does not undo what the scenario has done meanwhile.
"""

from collections.abc import Iterable, Mapping
from contextlib import ExitStack
from dataclasses import replace
from functools import wraps
from itertools import permutations, product
from typing import Any, Protocol

import trio

from coterie.crdt import CausalContext
from coterie.gossip import Peer
from coterie.node import Node
from coterie.sim.app.runner import current_run
from coterie.sim.app.schedule import Fault
from coterie.sim.app.system import AppHost
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import look_up_node
from coterie.sim.environment.network import Faults, Network
from coterie.sim.partitions import Cut

MAX_WAIT_FOR_WRITE_SECONDS = 5.0
"""How long a crash waits for the next write or `sync` of its node."""

CONFIRMATION_SECONDS = 1e-9
"""The time between the return of `sync` and a crash, in which the caller confirms its write. That
takes no virtual time, but the number of steps depends on the backend and the web framework.
"""

CATCH_UP_POLL_SECONDS = 0.25

EXCLUSIVE_KINDS = ("loss", "clock", "lost_disk")
"""The kinds of which only one fault is active at a time."""

MAX_DOWNLOAD_SECONDS = 60
"""How long the end of the faults waits for a node with a new disk to get its cluster's data."""

DOWNLOAD_POLL_SECONDS = 0.1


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


def report_syncs(node: Node, host: AppHost) -> None:
    """Make `node.sync`, which the nodes of all backends use, call `host.on_synced` on success."""
    sync = node.sync

    @wraps(sync)
    async def sync_and_report(*arguments: Any, **options: Any) -> None:
        __tracebackhide__ = True
        await sync(*arguments, **options)
        host.on_synced()

    vars(node)["sync"] = sync_and_report


class FaultInjector:
    """Runs `faults`, whose times count from now, until `end` is called.

    Args:
        in_use: The names of the nodes that a fault has stopped or paused, and the kinds of fault
            that must not overlap. The blocks of a cluster share this set, because they may nest.
    """

    def __init__(
        self,
        cluster: _Cluster,
        hosts: Mapping[str, AppHost],
        faults: Iterable[Fault],
        in_use: set[str],
    ) -> None:
        self._cluster = cluster
        self._hosts = hosts
        self._run = current_run()
        self._faults = faults
        self._began_at = trio.current_time()
        self._ended = trio.Event()
        self._exited = trio.Event()
        self._in_use = in_use
        self.scope = trio.CancelScope()
        """Cancels the faults without healing them."""

    def end(self) -> None:
        """Start no further fault, and begin to end the current faults."""
        self._ended.set()

    async def heal(self) -> None:
        """End the faults, and wait for that even if the caller has been cancelled."""
        self.end()
        with trio.CancelScope(shield=True):
            await self._exited.wait()

    async def run(self) -> None:
        """Start each fault on time, and return once all have ended."""
        with ExitStack() as stack, self.scope:
            stack.callback(self._exited.set)
            async with trio.open_nursery() as nursery:
                for fault in self._faults:
                    await self._wait(self._began_at + fault.at - trio.current_time())
                    if self._ended.is_set():
                        break
                    self._run.faults.append(fault)
                    if fault in self._run.unreached:
                        self._run.unreached.remove(fault)
                    nursery.start_soon(self._apply_unless_in_use, fault)

    async def _apply_unless_in_use(self, fault: Fault) -> None:
        if fault.kind not in self._in_use:
            self._in_use.update({fault.kind}.intersection(EXCLUSIVE_KINDS))
            await self._apply(fault)
            self._in_use.discard(fault.kind)

    async def _wait(self, seconds: float) -> None:
        with trio.move_on_after(max(0, seconds)):
            await self._ended.wait()

    async def _apply(self, fault: Fault) -> None:
        words = fault.target.split()
        name, *rest = words
        if rest[-1:] == ["leader"]:
            name = next(filter(self._is_leader, self._cluster.running), name)
        if fault.kind == "partition":
            await self._partition(words, fault.seconds)
        elif fault.kind == "loss":
            await self._lose_datagrams(words[:-1], float(words[-1]), fault.seconds)
        elif fault.kind == "clock":
            host = self._host(name)
            previous = host.skew
            self._cluster.skew(name, previous / SECOND + float(*rest))
            self._run.totals.fault_count += 1
            skew = host.skew
            await self._wait(fault.seconds)
            if host.skew == skew:
                self._cluster.skew(name, previous / SECOND)
        elif self._may_stop(name):
            self._in_use.add(name)
            if fault.kind == "pause":
                await self._pause(name, fault.seconds)
            elif fault.kind == "lost_disk":
                await self._lose_disk(name, fault.seconds)
            elif await self._stop(name, fault):
                await self._restart_after(name, fault.seconds)
            else:
                self._in_use.remove(name)
                # The block has ended while the crash was waiting for a write.
                if self._ended.is_set() and self._run.schedule is not None:
                    self._run.unreached.append(fault)

    def _host(self, name: str) -> AppHost:
        return look_up_node(name, self._hosts)

    def _is_leader(self, name: str) -> bool:
        elections = self._cluster._peers()[name].components.elections
        return any(each.is_leader for each in elections.candidacies)

    def _may_stop(self, name: str) -> bool:
        self._host(name)
        available = [each for each in self._cluster.running if each not in self._in_use]
        return name in available and (len(available) > 1 or len(self._hosts) == 1)

    # The network.

    async def _partition(self, words: list[str], seconds: float) -> None:
        index = words.index(">" if ">" in words else "|")
        links = list(product(words[:index], words[index + 1 :]))
        if words[index] == "|":
            links += [(target, source) for source, target in links]
        cut = self._cluster.cut(links)
        self._run.totals.fault_count += 1
        await self._wait(seconds)
        cut.heal()

    async def _lose_datagrams(self, names: list[str], loss: float, seconds: float) -> None:
        cluster = self._cluster
        chosen = [self._host(name).index for name in names]
        pairs = permutations(range(len(self._hosts)), 2)
        links = {p: cluster._network.faults_of(*p) for p in pairs if any(i in chosen for i in p)}
        lossy = {link: replace(each, loss=max(loss, each.loss)) for link, each in links.items()}
        for link, faults in lossy.items():
            cluster._set_link(link, faults)
        self._run.totals.fault_count += 1
        await self._wait(seconds)
        for link, faults in links.items():
            if cluster._network.faults_of(*link) is lossy[link]:
                cluster._set_link(link, faults)

    # Processes.

    async def _pause(self, name: str, seconds: float) -> None:
        self._cluster.pause(name)
        self._run.totals.fault_count += 1
        await self._wait(seconds)
        self._cluster.resume(name)
        self._in_use.remove(name)

    async def _stop(self, name: str, fault: Fault) -> bool:
        """Stop the node `name`. Return False if the block or the scenario has prevented that."""
        if fault.kind == "restart":
            self._run.totals.fault_count += 1
            await self._cluster._begin_leave(name).wait()
            return True
        has_crashed = False

        def crash() -> None:
            nonlocal has_crashed
            if not has_crashed and name in self._cluster.running and not self._ended.is_set():
                self._cluster.crash(name)
                self._run.totals.fault_count += 1
                has_crashed = True

        if fault.target.endswith("writing"):
            run = self._run
            scope = trio.CancelScope()
            # The crash must precede the next step of any task, or the driver could send the write.
            steps = crash, scope.cancel
            run.history.on_next_write[name] = lambda: run.after_step.extend(steps)
            with scope:
                await self._wait(MAX_WAIT_FOR_WRITE_SECONDS)
            run.history.on_next_write.pop(name, None)
        elif fault.target.endswith("synced"):
            host = self._host(name)
            with trio.CancelScope() as scope:
                host.on_synced = scope.cancel
                await self._wait(MAX_WAIT_FOR_WRITE_SECONDS)
            await self._wait(CONFIRMATION_SECONDS)
            crash()
            # `sync` has already sent the write, but a host that loses power loses its send queue.
            if has_crashed:
                host.wire.lose_in_flight(host.index)
        crash()
        return has_crashed

    async def _restart_after(self, name: str, seconds: float, *, lose_disk: bool = False) -> None:
        host = self._host(name)
        system = host.system
        await self._wait(seconds)
        # The scenario may have restarted the node itself.
        if host.system is system:
            await self._cluster._restart(host, lose_disk=lose_disk)
        self._in_use.remove(name)

    async def _lose_disk(self, name: str, seconds: float) -> None:
        """Replace the disk of `name`, and allow no further loss until the node has caught up."""
        cluster = self._cluster
        goal = CausalContext()
        for peer in cluster._peers().values():
            goal.merge(peer.store.context)
        cluster.crash(name)
        self._run.totals.fault_count += 1
        await self._restart_after(name, seconds, lose_disk=True)
        while not self._ended.is_set() and not self._has_caught_up(name, goal):
            await self._wait(CATCH_UP_POLL_SECONDS)
        # The scenario may read from every node as soon as its block of faults has ended.
        with trio.move_on_after(MAX_DOWNLOAD_SECONDS):
            while self._lacks_data(name):  # noqa: ASYNC110  # no event marks that moment
                await trio.sleep(DOWNLOAD_POLL_SECONDS)

    def _lacks_data(self, name: str) -> bool:
        peer = self._cluster._peers().get(name)
        return peer is not None and not peer.store.has_data()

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
            and not (
                peer.components.rebalancer.is_used and peer.components.rebalancer.view().lacking
            )
            for peer in peers.values()
        )
