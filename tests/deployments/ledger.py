"""Records what clients wrote, and decides which of those writes a member must show."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from trio import current_time

from coterie.crdt import CausalContext
from coterie.crdt.core.context import Span
from coterie.crdt.core.errors import WritersAbsent
from coterie.node import internal_api
from coterie.node.concurrency.initial_data import InitialDataMissing
from coterie.node.coordination.handles import runtime_of
from tests.deployments.allowances import (
    EXPIRY_PRECISION_SECONDS,
    EXPIRY_TOLERANCE_SECONDS,
    TIMESTAMP_TOLERANCE_SECONDS,
)
from tests.deployments.fleet import Process
from tests.deployments.timeline import Timeline


@dataclass(eq=False, repr=False)
class Write:
    """A change that took effect between `began` and `ended`, if at all."""

    writer: Process
    value: object
    """In a map, None stands for a delete."""
    began: float
    ended: float
    ttl: float | None = None
    dots: Sequence[Span] = ()
    acknowledged_at: float = math.inf
    """When `sync` or a sharded call returned, or when the writer had left gracefully."""
    copies: int = 0
    """The number of promised copies: on full members, or for a sharded write, on hosts."""
    may_lose_to: Sequence[Write] = ()
    """The concurrent puts that may outlast this delete (A5)."""

    def __repr__(self) -> str:
        return (
            f"<{self.value!r:.20} by {self.writer} at {self.began:.3f}, ttl {self.ttl},"
            f" {self.copies} copies acknowledged at {self.acknowledged_at:.3f}>"
        )

    @property
    def earliest_expiry(self) -> float:
        return self.began + (self.ttl or math.inf) - EXPIRY_TOLERANCE_SECONDS

    @property
    def latest_expiry(self) -> float:
        return self.ended + (self.ttl or math.inf) + EXPIRY_TOLERANCE_SECONDS

    @property
    def expired_at(self) -> float:
        """The time from which a member that knows this deadline must treat new writes as later."""
        return self.ended + (self.ttl or math.inf) + EXPIRY_PRECISION_SECONDS

    def is_in(self, context: CausalContext) -> bool:
        return all(context.holds(*span) for span in self.dots)

    def acknowledge(self, copies: int) -> None:
        self.acknowledged_at = min(self.acknowledged_at, current_time())
        self.copies = max(self.copies, copies)

    def excuse(self) -> None:
        """Allow the write to be lost (A3)."""
        self.acknowledged_at, self.copies = math.inf, 0


IsKnown = Callable[[Write], bool]
"""Returns whether a reader must show the effect of a write."""


class Ledger:
    """All writes to replicated values."""

    def __init__(self, timeline: Timeline) -> None:
        self._timeline = timeline
        self.writes: list[Write] = []

    def write(self, process: Process, change, *arguments, ttl: float | None = None) -> Write:
        """Call `change(node, *arguments)`, and record its result as the value of a write."""
        began = current_time()
        try:
            value, dots = process.call(_apply, change, arguments)
        except WritersAbsent:
            fleet = self._timeline.fleet
            if not self._timeline.faults and len(fleet.running) == len(fleet.processes):
                raise
            value, dots = None, []  # A19
        self.writes.append(Write(process, value, began, current_time(), ttl, dots))
        return self.writes[-1]

    def record_own_updates(self, process: Process, value: object) -> Write:
        """Record all updates of `process` so far as one write."""
        replica, last = process.call(internal_api.latest_local_dot)
        now = current_time()
        self.writes.append(Write(process, value, now, now, dots=[(replica, 1, last)]))
        return self.writes[-1]

    def writes_of(self, process: Process) -> list[Write]:
        return [write for write in self.writes if write.writer is process]

    def knowledge_of(self, process: Process) -> IsKnown:
        """Return a test for the writes that `process` claims to have, or must have by now."""
        timeline, context = self._timeline, context_of(process)
        until = timeline.replicated_until(is_observer=process.is_observer)
        is_behind_download = self._has_slow_link(process) and any(
            self._has_slow_link(each) and each.ready_at > until
            for each in timeline.members_since(until)
        )  # A2
        is_behind_handoff = (
            self._has_slow_link(process)
            and timeline.setup.uses_shards
            and any(each.is_leaving for each in timeline.members_since(until))
        )  # A21
        is_behind = is_behind_download or is_behind_handoff
        if not process.is_ready or is_behind or timeline.is_stranded(process, until):
            until = -math.inf
        return lambda write: self._lag_starts_at(write) <= until or write.is_in(context)

    def _lag_starts_at(self, write: Write) -> float:
        """Return the time from which the replication lag of `write` counts (A2)."""
        writer = write.writer
        if self._has_slow_link(writer):
            return max(write.acknowledged_at, min(writer.ready_at, writer.exited_at))
        return write.acknowledged_at

    def _has_slow_link(self, process: Process) -> bool:
        setup = self._timeline.setup
        return setup.is_large and setup.handicap_of(process.host) == "slow link"

    def excuse_losses(self, copies: int, since: float = math.inf) -> None:
        """Excuse what no running member has, if it had few `copies` or is newer than `since`."""
        contexts = [context_of(each) for each in self._timeline.fleet.running if each.node]
        for write in self.writes:
            is_exposed = write.copies <= copies or write.acknowledged_at >= since
            if is_exposed and not any(map(write.is_in, contexts)):
                write.excuse()


def context_of(process: Process) -> CausalContext:
    """Return the updates that a running process has seen."""
    return CausalContext(process.call(_list_spans))


def has_data(process: Process) -> bool:
    """Return whether a running process has had its cluster's data, and so may read (A20)."""
    return process.is_ready or process.call(_can_read)


def _can_read(node) -> bool:
    try:
        node.map("plain").get("")
    except InitialDataMissing:
        return False
    return True


def _list_spans(node) -> list[Span]:
    return [*runtime_of(node).peer.store.context.spans()]


def _apply(node, change, arguments) -> tuple[object, list[Span]]:
    before = internal_api.latest_local_dot(node)
    return change(node, *arguments), [*internal_api.local_writes_since(node, before).spans()]


def allowed_values(writes: Sequence[Write], is_known: IsKnown, began: float) -> list[object]:
    """Return what a read since `began` may return for a key on which the last of `writes` wins."""
    values, known = [], None
    for write in reversed(writes):
        if known is not None:
            if not known.dots or write.ended < known.began - TIMESTAMP_TOLERANCE_SECONDS:
                break
            if write.writer is known.writer:
                continue
        if began <= write.latest_expiry:
            values.append(write.value)
        if current_time() >= write.earliest_expiry:
            values.append(None)
        if known is None and is_known(write):
            known = write
            values += [put.value for put in write.may_lose_to]
    return values if known else [*values, None]
