"""A counter that counts every increment and decrement exactly once, even across resets.

Each part holds one writer's running totals of increments and decrements, and also records how much
of each total has been observed by resets. The value is the sum of the remainders. A reset thus
subtracts exactly the updates it has seen: concurrent increments survive, and two concurrent resets
never subtract the same amount twice. The price is that a fully reset part remains as a tombstone
until it is garbage-collected.

The writer of a standalone counter is its replica. In a cluster, every start of a process creates a
new replica, so the writer is instead a lane. A restart therefore adds no part.

The kernel's `lanes` is None outside a cluster. A counter with many parts caches their `Sums`.

**Takeover marks.** Releases up to 0.3.0 folded the parts of exited replicas into the part of a
running replica, and marked each folded part with the range of totals that it was moved to. These
marks are no longer written, but stored marks are still honored: a marked part contributes its
remainder, minus the amount that is visible in those ranges.

Reference: Baquero, Almeida, Lerche, "The problem with embedded CRDT counters and a solution"
(2016).
"""

from __future__ import annotations

from typing import Any

from coterie.crdt.core.errors import CrdtError, OutOfRange
from coterie.crdt.core.fragment import PAYLOAD, Entry, Payload
from coterie.crdt.core.keys import after_prefix
from coterie.crdt.core.mutation_lock import value_mutator

from .counter import (
    MAGNITUDE,
    MAX_COUNTER_TOTAL,
    VALUE,
    Counter,
    Sums,
    Terms,
    check_amount,
    check_total,
)
from .replicated import Delta

Part = tuple[Any, ...]
"""A `PNCounter` payload: (increments, decrements, increments reset, decrements reset). A part that
was taken over has a fifth item, a tuple of `TakeoverMark` values.
"""

UP, DOWN, UP_RESET, DOWN_RESET, TAKEOVERS = range(5)
"""The fields of a `Part`, which is a plain tuple because every update creates one."""

UNMARKED_LENGTH = 4
"""The length of a `Part` without takeover marks."""

TakeoverMark = tuple[str, int, int, int, int]
"""Where a part was moved to: (new owner, the owner's increments before the takeover, increments
moved, the owner's decrements before the takeover, decrements moved).
"""


class PNCounter(Counter):
    """A counter that every replica can increment, decrement and reset.

    >>> a = PNCounter("a")
    >>> delta = a.increment(5)
    >>> b = a.fork("b")
    >>> delta = b.reset()  # The reset has seen the 5 ...
    >>> delta = a.increment(2)  # ... but not the concurrent 2.
    >>> a.merge(b), a.value
    (True, 2)
    """

    KIND = 2
    NAME = "counter"
    __slots__ = ()

    @value_mutator()
    def increment(self, n: int = 1) -> Delta:
        """Add `n`, and return the delta.

        Raises:
            TypeError: `n` is not an int.
            ValueError: `n` is negative.
            OutOfRange: A total would exceed 63 bits.
        """
        return self._add(n, 0)

    @value_mutator()
    def decrement(self, n: int = 1) -> Delta:
        """Subtract `n`, and return the delta.

        Raises:
            TypeError: `n` is not an int.
            ValueError: `n` is negative.
            OutOfRange: A total would exceed 63 bits.
        """
        return self._add(0, n)

    @value_mutator()
    def reset(self) -> Delta:
        """Undo exactly the updates that this replica has seen, and return the delta."""
        keys = [self._prefix + key for key in self._keys()]
        return self._change(*self._kernel.plan_removal(keys))

    @property
    def value(self) -> int:
        """The sum of the updates that no reset has seen."""
        parts = self._parts()
        entries = self._kernel.entries
        if isinstance(parts, Sums):
            if parts.taken_over is None:
                marked = filter(
                    self._has_takeover_mark, [entries.get(key, ()) for key in list(parts.marked)]
                )
                parts.taken_over = sum(map(self._counted_elsewhere, map(_merge_parts, marked)))
            return parts.totals[VALUE] - parts.taken_over
        value = 0
        for key in parts:
            entry = entries.get(key, ())
            part = entry[0][PAYLOAD] if len(entry) == 1 else _merge_parts(entry)
            value += part[UP] - part[UP_RESET] - part[DOWN] + part[DOWN_RESET]
            if len(part) > UNMARKED_LENGTH:
                value -= self._counted_elsewhere(part)
        return value

    def _counted_elsewhere(self, part: Part) -> int:
        """Return how much of `part` is already counted by the replicas that took it over."""
        counted = 0
        for replica, up_from, up_by, down_from, down_by in part[TAKEOVERS]:
            up, down, up_reset, down_reset, *_ = _merge_parts(self._entry(replica.encode()))
            counted += max(0, min(up, up_from + up_by) - max(up_reset, up_from))
            counted -= max(0, min(down, down_from + down_by) - max(down_reset, down_from))
        return counted

    @staticmethod
    def _has_takeover_mark(entry: Entry) -> bool:
        return any(len(write[PAYLOAD]) > UNMARKED_LENGTH for write in entry)

    def _own_key(self) -> bytes:
        """Return the key of the part that this replica increments.

        Parts with a takeover mark are skipped, because a member running release 0.3.0 has already
        added them to its own part.
        """
        kernel = self._kernel
        lanes = self._kernel.lanes
        if lanes is None:
            key = self._prefix + self.replica.encode()
            while self._has_takeover_mark(kernel.entries.get(key, ())):
                key += b"+"
            return key
        lanes.last_used_lane = lanes.lane
        lane_prefix = self._prefix + lanes.prefix()
        for key in kernel.key_index.list_range(lane_prefix, after_prefix(lane_prefix)):
            if not self._has_takeover_mark(kernel.entries[key]):
                return key
        key = self._prefix + lanes.new_part()
        lanes.on_part_created(key)
        return key

    def _move_part(self, key: bytes) -> None:
        """Move the part at `key`, which no other replica has seen, into the current lane."""
        entry = self._entry(key.removeprefix(self._prefix))
        if not entry or not self.is_visible(entry):
            return
        target = self._own_key()
        parts = _merge_parts(entry), _merge_parts(self._kernel.entries.get(target, ()))
        totals = tuple(first + second for first, second in zip(*parts, strict=True))
        if max(totals) <= MAX_COUNTER_TOTAL:
            self._kernel.write_many([(target, totals, 0)], [key], as_batch=True)

    @staticmethod
    def _terms(name: bytes, entry: Entry) -> Terms:  # noqa: ARG004
        part = entry[0][PAYLOAD] if len(entry) == 1 else _merge_parts(entry)
        up, down, up_reset, down_reset, *_ = part
        return (VALUE, up - up_reset - down + down_reset), (MAGNITUDE, up + down)

    @classmethod
    def check_payload(cls, payload: Payload) -> Payload:
        """Validate an untrusted `Part`. The amounts that were reset must not exceed the totals."""
        takeovers: Any = ()
        if type(payload) is list and len(payload) == UNMARKED_LENGTH + 1:
            *payload, takeovers = payload
            takeovers = _check_takeover_marks(takeovers)
        if not (
            type(payload) is list
            and list(map(type, payload)) == [int] * UNMARKED_LENGTH
            and 0 <= payload[UP_RESET] <= payload[UP] <= MAX_COUNTER_TOTAL
            and 0 <= payload[DOWN_RESET] <= payload[DOWN] <= MAX_COUNTER_TOTAL
        ):
            raise CrdtError("malformed counter")
        return (*payload, takeovers) if takeovers else tuple(payload)

    @classmethod
    def is_visible(cls, entry: Entry) -> bool:
        """Return whether the part has updates that no reset has seen, or has a takeover mark."""
        part = entry[0][PAYLOAD] if len(entry) == 1 else _merge_parts(entry)
        is_reset = part[UP] == part[UP_RESET] and part[DOWN] == part[DOWN_RESET]
        return not is_reset or len(part) > UNMARKED_LENGTH

    @classmethod
    def tombstone_for(cls, entry: Entry) -> Payload:
        """Return a payload that marks the entire part as reset, so only later updates count."""
        up, down, *_ = _merge_parts(entry)
        # Takeover marks can be dropped, because the same change resets the parts they refer to.
        return up, down, up, down

    def _add(self, up: int, down: int) -> Delta:
        if type(up) is not int or type(down) is not int or up + down < 1:
            check_amount(up)
            check_amount(down)
            return self._change([])
        kernel = self._kernel
        lane = None if kernel.lanes is None else kernel.lanes.lane
        # Continue the part of the previous update, unless it may no longer be written.
        cached_lane, full_key = self._own_key_cache
        entry = kernel.entries.get(full_key, ())
        part = entry[0][PAYLOAD] if len(entry) == 1 else _merge_parts(entry)
        is_reset = part[UP] == part[UP_RESET] and part[DOWN] == part[DOWN_RESET]
        if lane is not cached_lane or is_reset or len(part) > UNMARKED_LENGTH:
            full_key = self._own_key()
            part = _merge_parts(kernel.entries.get(full_key, ()))
            self._magnitude_cache = -1, 0
            self._own_key_cache = lane, full_key
        total_up, total_down, up_reset, down_reset = part
        total_up += up
        total_down += down
        if total_up > MAX_COUNTER_TOTAL or total_down > MAX_COUNTER_TOTAL:
            raise OutOfRange("counter overflow: totals must fit in 63 bits")
        # Test a cheap upper bound first, and compute the exact value only near the limit.
        join_count, magnitude = self._magnitude_cache
        if join_count != kernel.join_count:
            magnitude = self._magnitude_at_last_merge()
        if magnitude + total_up + total_down > MAX_COUNTER_TOTAL:
            # Concurrent updates may have pushed the value out of range. Allow moving it back.
            value = self.value
            check_total(max(0, value + up) if up else min(0, value - down))
        return self._write(full_key, (total_up, total_down, up_reset, down_reset))


def is_missing_reset(entry: Entry, up: int, down: int) -> bool:
    """Return whether a part has grown beyond the totals of a reset that the part does not show."""
    total_up, total_down, up_reset, down_reset, *_ = _merge_parts(entry)
    return bool((total_up > up or total_down > down) and (up_reset < up or down_reset < down))


def reset_total(entry: Entry) -> int:
    """Return the sum of a part's increments and decrements that resets have undone."""
    part = _merge_parts(entry)
    return int(part[UP_RESET] + part[DOWN_RESET])


def _merge_parts(entry: Entry) -> Part:
    """Merge the concurrent payloads of a part. Totals only grow, so the maximum is the latest."""
    parts = [payload for _, _, _, payload in entry]
    totals = tuple(map(max, zip((0, 0, 0, 0), *(part[:TAKEOVERS] for part in parts), strict=True)))
    takeovers = {mark for part in parts for marks in part[TAKEOVERS:] for mark in marks}
    return (*totals, tuple(sorted(takeovers))) if takeovers else totals


def _check_takeover_marks(takeovers: Any) -> tuple[TakeoverMark, ...]:
    """Validate untrusted takeover marks. Raises `CrdtError` if they are malformed."""
    if type(takeovers) is not list or not takeovers:
        raise CrdtError("malformed counter: expected a non-empty list of takeover marks")
    for takeover in takeovers:
        owner, *totals = takeover if type(takeover) is list and takeover else [None]
        if type(owner) is not str or not owner or len(totals) != 4:
            raise CrdtError("malformed counter: invalid takeover mark")
        if not all(type(total) is int and 0 <= total <= MAX_COUNTER_TOTAL for total in totals):
            raise CrdtError("malformed counter: takeover mark out of range")
    marks = [tuple(takeover) for takeover in takeovers]
    if marks != sorted(set(marks)):
        raise CrdtError("malformed counter: takeover marks out of order")
    return tuple(marks)
