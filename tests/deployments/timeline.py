"""Records when members ran and faults were in effect, and derives what was promised when."""

import math
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import trio
from trio import current_time

from coterie.node.concurrency.initial_data import InitialDataMissing
from tests.deployments.allowances import (
    AFTERMATH_SECONDS,
    DISCOVERY_SECONDS,
    READY_TIMEOUT_SECONDS,
    SEARCH_SECONDS,
    WAIT_TIMEOUT_SECONDS,
    replication_lag,
)
from tests.deployments.fleet import Fleet, Process

STEP_MARK = "====="

POLL_SECONDS = 0.05


class ViolationError(AssertionError):
    """Something has happened that the guarantees exclude."""


@dataclass
class FaultPeriod:
    """The time from the start of a fault to the end of its aftermath."""

    began: float
    is_split: bool
    ended: float = math.inf


class Timeline:
    """The steps and faults of one history."""

    def __init__(self, fleet: Fleet, log: Callable[[str], object]) -> None:
        self.fleet, self.setup, self._log = fleet, fleet.setup, log
        self.counts: Counter[str] = Counter()
        self.violation = ""
        """The first violation. Its exception can get lost in the crash of the node."""
        self.faults: list[FaultPeriod] = []
        self.last_step_at = -math.inf
        self.next_step = trio.Event()
        self.recovered_at = -math.inf
        """All running members have the writes that were acknowledged before this time."""
        self.lost_names: set[str] = set()
        """The killed members that have neither returned nor been forced to leave."""
        self.lost_disks: set[str] = set()
        """The names of the members whose disks were destroyed, or replaced by old copies."""
        self.old_copies: dict[str, float] = {}
        """When the data directory of each member was last replaced by an old copy."""

    def fail(self, problem: str) -> None:
        """Raise `ViolationError`, without waiting for the nodes to leave."""
        self.violation = self.violation or f"at {current_time():.3f}, {problem}"
        self.fleet.kill(self.fleet.alive)
        raise ViolationError(self.violation)

    def log(self, text: str) -> None:
        self._log(f"{current_time():8.3f} {text}")

    def record_step(self, description: str) -> None:
        """Log a change to the cluster, and wake the tasks that wait for one."""
        self.last_step_at = current_time()
        self.log(f"{STEP_MARK} {description}")
        self.next_step.set()
        self.next_step = trio.Event()

    @contextmanager
    def fault(self, description: str, *, is_split: bool) -> Iterator[None]:
        """Record that a fault is in effect during the block."""
        self.faults.append(period := FaultPeriod(current_time(), is_split))
        self.record_step(description)
        yield
        period.ended = current_time() + AFTERMATH_SECONDS
        self.record_step(f"end of the {description}")

    async def wait_until(
        self, is_done: Callable[[], bool], what: str, interval: float = POLL_SECONDS
    ) -> None:
        """Poll `is_done`, and fail after a long time (A9)."""
        if self.violation:
            raise ViolationError(self.violation)
        began = current_time()
        while not is_done():
            if (waited := current_time() - began) > WAIT_TIMEOUT_SECONDS:
                states = {p: p.node and p.node.readiness.reason for p in self.fleet.running}
                self.fail(f"timed out waiting until {what}; readiness: {states}")
            with trio.move_on_after(max(interval, waited / 10)):
                await self.next_step.wait()

    def has_fault_since(self, time: float) -> bool:
        return any(fault.ended >= time for fault in self.faults)

    def has_split_since(self, time: float) -> bool:
        return self.start_of_split(time) < math.inf

    def has_lost_state(self) -> bool:
        """Return whether any member was killed, or has lost its latest data directory."""
        return bool(self.lost_disks) or any(p.is_killed for p in self.members_since(-math.inf))

    def is_stable_since(self, time: float) -> bool:
        """Return whether the same members have been ready since just before `time`, unharmed."""
        since = time - DISCOVERY_SECONDS
        is_unchanged = self.members_since(since) == self.ready_since(since)
        return is_unchanged and not self.has_fault_since(since)

    def start_of_split(self, since: float) -> float:
        """Return the start of the splits that have been in effect after `since`, or infinity."""
        start = math.inf
        for fault in reversed(self.faults):
            if fault.is_split and fault.ended >= min(since, start):
                start = fault.began
        return start

    def is_stranded(self, process: Process, since: float) -> bool:
        """Return whether a split may have kept `process` from finding its cluster (A5)."""
        return self.has_split_since(since) and process.ready_at >= self.start_of_split(since)

    def starting_with(self, process: Process) -> list[Process]:
        """Return `process`, and the members that have been unready since it was spawned."""
        began = process.spawned_at
        return [process, *(each for each in self.members_since(began) if each.ready_at >= began)]

    def must_find_cluster(self, process: Process) -> bool:
        """Return whether no fault excuses `process` for going on without the data (A5, A12)."""
        return not any(map(_may_give_up, self.starting_with(process)))

    def may_use_shards(self, process: Process) -> bool:
        return process.has_stored_data or not self.is_stranded(process, current_time())

    def known_to(self, process: Process, time: float) -> list[Process]:
        """Return those of `ready_since(time)` that `process` must have heard of by then (A11)."""
        if self.is_stranded(process, time):
            return []
        since = time - DISCOVERY_SECONDS
        if self.has_fault_since(since):
            since = min(since, self.faults[-1].began - DISCOVERY_SECONDS)
        since = max(since, self.recovered_at)
        return [p for p in self.ready_since(time) if p is process or p.ready_at <= since]

    def ready_since(self, time: float) -> list[Process]:
        """Return the full members that have been ready and running ever since `time`."""
        return [each for each in self.fleet.running if each.ready_at <= time]

    def members_since(self, time: float) -> list[Process]:
        """Return the full members that have existed at any moment since `time`."""
        return [p for p in self.fleet.processes if p.exited_at >= time and not p.is_observer]

    def replicated_until(self, *, is_observer: bool = False) -> float:
        """Return the time up to which acknowledged writes must have reached all members (A2)."""
        lag = replication_lag(self.setup)
        until = current_time() - lag
        for fault in reversed(self.faults):
            if fault.ended >= until:
                until = min(until, fault.began - lag)
        # The `sync` of a recovery does not wait for observers.
        return until if is_observer else max(until, self.recovered_at)

    def on_failed_call(self, process: Process, began: float, error: Exception, needed=1) -> None:
        """Fail unless a fault or a lack of `needed` members explains `error` (A1)."""
        self.counts["failed calls"] += 1
        has_timed_out = round(current_time() - process.spawned_at, 3) >= READY_TIMEOUT_SECONDS
        if self.fleet.setup.is_large and has_timed_out and isinstance(error, InitialDataMissing):
            return  # A12
        ready = self.ready_since(began)
        if len(ready) >= needed and not self.has_fault_since(began):
            self.fail(f"a call of {began:.3f} at {process} failed, with {ready} ready: {error!r}")


def _may_give_up(process: Process) -> bool:
    """Return whether `process` may have stopped looking for its cluster by now."""
    if process.has_stored_data or process.is_observer:
        return True
    if not process.may_bootstrap:
        return False
    has_timed_out = min(process.ready_at, current_time()) - process.spawned_at > SEARCH_SECONDS
    return has_timed_out or not _has_running_seed(process)


def _has_running_seed(process: Process) -> bool:
    """Return whether the join addresses of `process` lead to an older member that still runs."""
    seeds = [each for each in process.seeds if each.stopped_at == math.inf]
    return any(each.ready_at < process.spawned_at or _has_running_seed(each) for each in seeds)
