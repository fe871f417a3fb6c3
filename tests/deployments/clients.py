"""The application that runs in every process. It starts to work as soon as its node has started."""

import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

import trio
from trio import current_time

from coterie.node import SyncTimeout
from tests.deployments.allowances import MAX_SPLIT_START_SECONDS, MAX_START_SECONDS, call_timeout
from tests.deployments.fleet import Process
from tests.deployments.ledger import Ledger, Write, context_of, has_data
from tests.deployments.promises import Promises
from tests.deployments.timeline import Timeline
from tests.deployments.workloads.batches import Batches
from tests.deployments.workloads.caches import Caches
from tests.deployments.workloads.deadlines import Leases, Quotas
from tests.deployments.workloads.erasures import Erasures
from tests.deployments.workloads.increments import Increments
from tests.deployments.workloads.jobs import Jobs
from tests.deployments.workloads.limits import ExactLimits
from tests.deployments.workloads.maps import Maps
from tests.deployments.workloads.restores import Restores
from tests.deployments.workloads.sales import Sales
from tests.deployments.workloads.shards import Shards
from tests.deployments.workloads.values import Values

BUSY_SECONDS = 0.5
"""For how long after each step the traffic is dense. Races between members happen then."""

BUSY_RATE, QUIET_RATE = 10.0, 1.0
"""The requests of each kind per second, in the whole cluster."""

READY_POLL_SECONDS = 0.02

Request = Callable[[Process], Awaitable[None]]


@dataclass
class Partition:
    """A partition in progress."""

    hosts: set[int]
    """The hosts of one side."""
    majorities: dict[bool, Process] = field(default_factory=dict)
    """For each side, a member at which a majority acknowledged a write."""


class Clients:
    """Runs the workloads, waits for acknowledgments, and checks each start and leave."""

    def __init__(self, timeline: Timeline, random: Random, directory: Path) -> None:
        self._timeline, self._setup, self._random = timeline, timeline.setup, random
        self._fleet = timeline.fleet
        self._fleet.program, self._fleet.on_left = self._run, self._on_left
        self.ledger, self.promises = Ledger(timeline), Promises(timeline)
        shared = timeline, self.ledger, self.promises, random
        self.maps, self.values, self.shards = Maps(*shared), Values(*shared), Shards(*shared)
        self.erasures, self.restores = Erasures(*shared), Restores(*shared, directory=directory)
        self._replicated = [self.maps, self.values, Caches(*shared)]
        self._sharded = [self.shards] * self._setup.uses_shards
        self._requests = [self._write, self._write_and_sync]
        self._requests += [self.shards.request, self.shards.read] * self._setup.uses_shards
        self.leases, self._batches = Leases(*shared), Batches(*shared)
        self.quotas, self._sales = Quotas(*shared), Sales(*shared)
        self.increments = Increments(*shared)
        if self._setup.uses_counters:
            self._replicated += self.leases, self.quotas
            self._requests.append(self._sales.request)
            self._requests.append(self.leases.write_after_deadline)
        self.limits = ExactLimits(*shared)
        self._requests += [self.limits.request] * self._setup.uses_exact_limits
        self._jobs = [Jobs(*shared)] * self._setup.uses_jobs
        self._requests += [workload.request for workload in self._jobs]
        self._requests += [self._flood] * self._setup.is_small
        # Each of these workloads is too expensive for every history.
        if random.random() < 0.5:
            self._requests.append(self._batches.request)
        elif self._setup.uses_shards:
            self._sharded.append(self.increments)
            self._requests.append(self.increments.request)
        self._maintenance = random.choice(
            [None, self.erasures.erase_latest, self.erasures.erase_latest, self.restores.request]
        )
        self._maintenance_budget = self._flood_budget = 0
        self._requests += [self._maintain] * bool(self._maintenance)
        self._due_at_readiness: dict[Process, list[Write]] = {}
        self._due_at_exit: dict[Process, list[Write]] = {}
        self._focus: list[Request] = []
        self._active_requests = 0
        self._is_idle = True
        self.writes_before_exit = True
        self.partition: Partition | None = None

    async def fill(self, process: Process) -> None:
        """Write the data that exists before the first operation."""
        self.maps.fill(process)
        await self.erasures.request(process)
        for workload in self._sharded:
            await workload.fill(process)
        if self._setup.uses_exact_limits:
            await self.limits.fill(process)

    def resume(self) -> None:
        """Serve requests, including a few erasures, restores and floods, which are expensive."""
        self._is_idle, self._maintenance_budget = False, 2
        self._flood_budget = self._random.choice([0, 2])

    def focus_on(self, requests: list[Request]) -> None:
        """Serve only `requests` from now on, at the rate of all the usual requests together."""
        self._focus = requests
        self.resume()

    async def drain(self) -> None:
        """Start no more requests, and wait for those in progress."""
        self._is_idle = True
        await self._timeline.wait_until(lambda: not self._active_requests, "all calls return")

    async def check_all(self, process: Process) -> None:
        others = self._batches, self._sales, self.restores, self.erasures
        for workload in (*self._replicated, *others, *self._jobs, *self._sharded):
            await workload.check_all(process)

    # The life of a process.

    def on_spawned(self, process: Process) -> None:
        """Note the writes that all ready members have, which `process` needs to become ready."""
        contexts = [context_of(each) for each in self._fleet.alive if each.is_ready and each.node]
        writes = self.ledger.writes if self._timeline.ready_since(current_time()) else []
        self._due_at_readiness[process] = [w for w in writes if all(map(w.is_in, contexts))]

    def _list_due_writes(self, process: Process) -> list[Write]:
        """Return the writes for which the starting `process` must wait (A5)."""
        timeline = self._timeline
        due = self._due_at_readiness[process]
        if not timeline.has_split_since(process.spawned_at):
            return due
        if not timeline.must_find_cluster(process):
            return []
        # In a split, the only source may be a member that has started a little earlier.
        common = set(due)
        for other in timeline.starting_with(process):
            common.intersection_update(self._due_at_readiness[other])
        return [write for write in due if write in common]

    async def _run(self, process: Process) -> None:
        took = current_time() - process.spawned_at
        is_split = self._timeline.has_split_since(process.spawned_at)
        limit = MAX_SPLIT_START_SECONDS if is_split else MAX_START_SECONDS
        if took > limit and not (is_split and process.was_paused):
            self._timeline.fail(f"the start of {process} took {took:.1f} s")
        self.maps.check_start(process, self._list_due_writes(process))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._await_readiness, process)
            for request in self._requests:
                nursery.start_soon(self._repeat, request, process)
            await process.stop_requested.wait()
            nursery.cancel_scope.cancel()
        await trio.lowlevel.checkpoint_if_cancelled()
        if self.writes_before_exit:
            self._write_before_exit(process)
        context = context_of(process)
        writes = self.ledger.writes_of(process) if process.is_observer else self.ledger.writes
        self._due_at_exit[process] = [write for write in writes if write.is_in(context)]

    def _write_before_exit(self, process: Process) -> None:
        self.maps.write_before_exit(process)
        if not has_data(process):
            return
        if self._random.random() < 0.5:
            self.values.change_all(process)
        if self._setup.uses_counters and self._random.random() < 0.5:
            self.leases.create(process)

    async def _await_readiness(self, process: Process) -> None:
        timeline, began = self._timeline, process.spawned_at
        await trio.lowlevel.checkpoint_if_cancelled()
        while not process.node.readiness.ready:
            await trio.sleep(READY_POLL_SECONDS)
            await trio.lowlevel.checkpoint_if_cancelled()
        process.ready_at = current_time()
        timeline.record_step(f"{process} is ready")
        for workload in self._replicated:
            await workload.check_all(process)
        context = context_of(process)
        if lacking := [w for w in self._list_due_writes(process) if not w.is_in(context)]:
            timeline.fail(f"{process} is ready without {len(lacking)} writes, such as {lacking[0]}")
        if timeline.has_split_since(began):
            return
        if not process.is_observer and all(each.is_ready for each in self._fleet.running):
            self.shards.check_replicas(f"{process} is ready", process.ready_at, began)
            if len(self._fleet.hosts()) > 1:
                self.shards.on_repaired(began)

    def _on_left(self, process: Process) -> None:
        timeline, began = self._timeline, process.stopped_at
        timeline.record_step(f"{process} has left")
        self.promises.check_handoff(process, self._due_at_exit[process])
        if not process.is_observer:
            self.shards.check_replicas(f"{process} has left", began, -math.inf)
        # The member that took the writes may have been killed since (A3).
        if not any(each.is_killed for each in timeline.members_since(began)):
            for write in self.ledger.writes_of(process):
                write.acknowledge(1)

    # Requests.

    async def _repeat(self, request, process: Process) -> None:
        timeline = self._timeline
        while True:
            if self._is_idle:
                await timeline.next_step.wait()
            elif current_time() > timeline.last_step_at + BUSY_SECONDS:
                with trio.move_on_after(self._random.expovariate(QUIET_RATE / self._setup.size)):
                    await timeline.next_step.wait()
            delay = self._random.expovariate(BUSY_RATE / self._setup.size)
            await trio.sleep(delay * self._random.choice([0.02, 1, 2]))
            await trio.lowlevel.checkpoint_if_cancelled()
            if not self._is_idle and not has_data(process):
                self._write_without_data(process)
            elif not self._is_idle:
                self._active_requests += 1
                try:
                    await (self._random.choice(self._focus) if self._focus else request)(process)
                finally:
                    self._active_requests -= 1

    def _write_without_data(self, process: Process) -> None:
        """Put an entry, which must succeed. Only a fault or a download may prevent reads (A20)."""
        if not self._setup.is_large and not self._timeline.has_fault_since(process.spawned_at):
            self._timeline.fail(f"{process} has started without a fault, but cannot read")
        self.maps.write_before_exit(process)

    async def _write(self, process: Process) -> None:
        if process.is_ready and not (readiness := process.node.readiness).ready:
            self._timeline.fail(f"{process} is no longer ready: {readiness.reason}")
        for workload in self._replicated:
            if self._random.random() < 0.7:
                await workload.request(process)

    async def _write_and_sync(self, process: Process) -> None:
        await self.maps.request(process)
        await self.sync(process, self._random.choice([1, 2, 2, 3, "majority", "majority", "all"]))

    async def _flood(self, process: Process) -> None:
        """Make the log too long, usually while a fault keeps some member from receiving it."""
        probability = 0.2 if self._timeline.has_fault_since(current_time()) else 0.01
        if self._flood_budget and self._random.random() < probability:
            self._flood_budget -= 1
            self.maps.flood(process)

    async def _maintain(self, process: Process) -> None:
        if not self._maintenance_budget:
            return
        if self._random.random() < 0.15:
            self._maintenance_budget -= 1
            await self._maintenance(process)
        elif self._maintenance == self.erasures.erase_latest:
            await self.erasures.request(process)

    async def sync(self, process: Process, acks) -> None:
        """Wait for all writes that `process` has seen, and check and record the acknowledgment."""
        timeline, began, partition = self._timeline, current_time(), self.partition
        context = context_of(process)
        writes = [write for write in self.ledger.writes if write.dots and write.is_in(context)]
        if isinstance(acks, int):
            acks = min(acks, self._setup.size)
        try:
            await process.node.sync(acks=acks, timeout=call_timeout(self._setup))
        except SyncTimeout as error:
            expected = {each.name for each in timeline.members_since(began)} | timeline.lost_names
            needed = {"all": 1, "majority": self._majority_of(len(expected))}.get(acks, acks)
            if acks == "all" and self._setup.can_saturate_links:
                # The call also waits for the starting members (A21).
                needed = len(timeline.fleet.running)
            timeline.on_failed_call(process, began, error, needed)
            return
        await trio.lowlevel.checkpoint_if_cancelled()
        timeline.counts["acknowledged syncs"] += 1
        copies = self._count_promised_copies(process, acks, began)
        if writes:
            self.promises.check_sync(process, acks, writes, copies, began)
        for write in writes if copies else ():
            write.acknowledge(copies)
        is_split = partition is not None and partition is self.partition
        if acks == "majority" and is_split and writes and writes[-1].began >= began:
            partition.majorities[process.host in partition.hosts] = process
            if len(partition.majorities) == 2:
                timeline.fail(f"both sides of a partition have a majority: {partition}")

    def _count_promised_copies(self, process: Process, acks, began: float) -> int:
        timeline = self._timeline
        if acks == "all":
            return 1 if timeline.has_split_since(began) else len(timeline.known_to(process, began))
        if acks == "majority":
            return self._majority_of(len(timeline.known_to(process, began)))
        return acks - process.is_observer

    def _majority_of(self, members: int) -> int:
        return (self._setup.size if self._setup.sets_expected else members) // 2 + 1
