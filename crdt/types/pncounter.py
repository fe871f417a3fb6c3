"""A counter that counts every increment and decrement exactly once, even across resets.

Each part holds one writer's running totals of increments and decrements, and also records how much
of each total has been observed by resets. The value is the sum of the remainders. A reset thus
subtracts exactly the updates it has seen: concurrent increments survive, and two concurrent resets
never subtract the same amount twice. The price is that a fully reset part remains as a tombstone
until it is garbage-collected.

The writer of a standalone counter is its replica. In a cluster, every start of a process creates a
new replica, so the writer is instead a lane. A restart therefore adds no part.

The kernel's `lanes` is None outside a cluster. A counter with many parts caches their `Sums`.

All types share the merge, `Kernel.join` in `crdt/core/kernel.py`, to which this type adds only the
rule that concurrent writes of a part are read as their element-wise maximum (`_merge_parts`).

A part from release 0.3.0 or earlier may have marks after its totals (see `takeover_marks.py`).

Reference: Baquero, Almeida, Lerche, "The problem with embedded CRDT counters and a solution"
(2016).
"""

from collections.abc import Mapping
from typing import Any

from coterie.crdt.core.errors import CrdtError, OutOfRange
from coterie.crdt.core.fragment import PAYLOAD, Entry, Payload
from coterie.crdt.core.keys import after_prefix
from coterie.crdt.core.mutation_lock import value_mutator

from . import takeover_marks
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
from .takeover_marks import UNMARKED_LENGTH, SumsWithMarks

Part = tuple[Any, ...]
"""A `PNCounter` payload: (increments, decrements, increments reset, decrements reset). Only a
part with takeover marks is longer than `UNMARKED_LENGTH`.
"""

UP, DOWN, UP_RESET, DOWN_RESET = range(4)
"""The fields of a `Part`, which is a plain tuple because every update creates one."""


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
    _sums_type = SumsWithMarks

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
        if type(parts) is list:
            return sum_parts(self._kernel.entries, self._prefix, parts)
        assert isinstance(parts, SumsWithMarks)
        return parts.value()

    def _own_key(self, parts: Sums | list[bytes]) -> bytes:
        """Return the key of the part that this replica increments, which is never a marked part."""
        kernel = self._kernel
        lanes = kernel.lanes
        if lanes is None:
            key = self._prefix + self.replica.encode()
            while takeover_marks.is_marked(kernel.entries.get(key, ())):
                key += b"+"
            return key
        lanes.last_used_lane = lanes.lane
        lane_prefix = self._prefix + lanes.prefix()
        if isinstance(parts, Sums):
            parts = kernel.key_index.list_range(lane_prefix, after_prefix(lane_prefix))
        for key in parts:
            if key.startswith(lane_prefix) and not takeover_marks.is_marked(kernel.entries[key]):
                return key
        key = self._prefix + lanes.new_part()
        lanes.on_part_created(key)
        return key

    def _move_part(self, key: bytes) -> None:
        """Move the part at `key`, which no other replica has seen, into the current lane."""
        entry = self._entry(key.removeprefix(self._prefix))
        if not entry or not self.is_visible(entry):
            return
        target = self._own_key(self._parts())
        moved = _merge_parts(entry)
        existing = _merge_parts(self._kernel.entries.get(target, ()))
        totals = tuple(first + second for first, second in zip(moved, existing, strict=True))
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
        if type(payload) is list and len(payload) == UNMARKED_LENGTH + 1:
            marks = takeover_marks.check(payload[-1])
            return (*cls.check_payload(payload[:-1]), marks)
        if not (
            type(payload) is list
            and list(map(type, payload)) == [int] * UNMARKED_LENGTH
            and 0 <= payload[UP_RESET] <= payload[UP] <= MAX_COUNTER_TOTAL
            and 0 <= payload[DOWN_RESET] <= payload[DOWN] <= MAX_COUNTER_TOTAL
        ):
            raise CrdtError("malformed counter")
        return tuple(payload)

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
            parts = self._parts()
            full_key = self._own_key(parts)
            part = _merge_parts(kernel.entries.get(full_key, ()))
            self._magnitude_cache = kernel.join_count, _magnitude(kernel.entries, parts)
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


def sum_parts(entries: Mapping[bytes, Entry], prefix: bytes, keys: list[bytes]) -> int:
    """Return the value of the counter at `prefix`, whose visible parts are `keys`."""
    value = 0
    for key in keys:
        entry = entries.get(key, ())
        part = entry[0][PAYLOAD] if len(entry) == 1 else _merge_parts(entry)
        value += part[UP] - part[UP_RESET] - part[DOWN] + part[DOWN_RESET]
        if len(part) > UNMARKED_LENGTH:
            value -= takeover_marks.counted_twice(entry, entries, prefix)
    return value


def _magnitude(entries: Mapping[bytes, Entry], parts: Sums | list[bytes]) -> int:
    if isinstance(parts, Sums):
        return parts.totals[MAGNITUDE]
    magnitude = 0
    for key in parts:
        part = _merge_parts(entries.get(key, ()))
        magnitude += part[UP] + part[DOWN]
    return magnitude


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
    if len(entry) <= 1:
        return entry[0][PAYLOAD] if entry else (0, 0, 0, 0)
    parts = [payload for _, _, _, payload in entry]
    # The zeros make `zip` stop after the four totals.
    totals = tuple(map(max, zip((0, 0, 0, 0), *parts, strict=False)))
    marks = takeover_marks.merge(entry)
    return (*totals, marks) if marks else totals
