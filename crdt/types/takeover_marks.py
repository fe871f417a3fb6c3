"""Reads the takeover marks that releases up to 0.3.0 have left in the parts of a `PNCounter`.

Those releases added the totals of an exited replica to the part of a running replica, the new
owner. They marked the old part with the range of the owner's totals that the part was moved to, so
that the amount would not be counted twice. The marks are a fifth item of the part's payload.

Marks are no longer written, but stored marks are still honored:

* A marked part contributes its remainder, minus the amount that is visible in the marked ranges.
* A marked part stays visible even if it is fully reset, because that amount must be subtracted.
* No replica increments a marked part, because its new owner has already added the part to its own.
* A reset drops the marks, because the same change also resets the parts of the new owners.
"""

from collections.abc import Mapping
from typing import Any

from coterie.crdt.core.errors import CrdtError
from coterie.crdt.core.fragment import Entry
from coterie.crdt.core.lanes import SEPARATOR

from .counter import MAX_COUNTER_TOTAL, VALUE, Counter, Sums

UNMARKED_LENGTH = 4
"""The length of a payload without marks. A longer payload has a tuple of marks at this index."""

TakeoverMark = tuple[str, int, int, int, int]
"""Where a part was moved to: (new owner, the owner's increments before the takeover, increments
moved, the owner's decrements before the takeover, decrements moved).
"""


def is_marked(entry: Entry) -> bool:
    """Return whether any of the concurrent writes of a part has a mark."""
    for _, _, _, payload in entry:  # noqa: SIM110  # a generator costs more than the usual one item
        if len(payload) > UNMARKED_LENGTH:
            return True
    return False


def merge(entry: Entry) -> tuple[TakeoverMark, ...]:
    """Return the marks of all concurrent writes of a part, sorted and without duplicates."""
    marks: set[TakeoverMark] = set()
    for _, _, _, payload in entry:
        if len(payload) > UNMARKED_LENGTH:
            marks.update(payload[UNMARKED_LENGTH])
    return tuple(sorted(marks))


def counted_twice(entry: Entry, entries: Mapping[bytes, Entry], prefix: bytes) -> int:
    """Return how much of a part is also counted in the parts of its new owners.

    Args:
        entry: The writes of the part.
        entries: The kernel's table, which has the parts of the new owners.
        prefix: The key prefix of the counter.
    """
    amount = 0
    for owner, up_before, up_moved, down_before, down_moved in merge(entry):
        payloads = [payload for _, _, _, payload in entries.get(prefix + owner.encode(), ())]
        # The zeros stand in for an owner without a part, and make `zip` stop before any marks.
        up, down, up_reset, down_reset = map(max, zip((0, 0, 0, 0), *payloads, strict=False))
        amount += _overlap(up_reset, up, up_before, up_before + up_moved)
        amount -= _overlap(down_reset, down, down_before, down_before + down_moved)
    return amount


def _overlap(visible_start: int, visible_end: int, moved_start: int, moved_end: int) -> int:
    """Return how much of the moved range of an owner's total no reset has removed."""
    return max(0, min(visible_end, moved_end) - max(visible_start, moved_start))


def check(untrusted: Any) -> tuple[TakeoverMark, ...]:
    """Validate and return the marks of a payload. Raises `CrdtError` if they are malformed."""
    if type(untrusted) is not list or not untrusted:
        raise CrdtError("malformed counter: expected a non-empty list of takeover marks")
    for mark in untrusted:
        if type(mark) is not list or len(mark) != 5 or type(mark[0]) is not str or not mark[0]:
            raise CrdtError("malformed counter: invalid takeover mark")
        if not all(type(total) is int and 0 <= total <= MAX_COUNTER_TOTAL for total in mark[1:]):
            raise CrdtError("malformed counter: takeover mark out of range")
    marks = [tuple(mark) for mark in untrusted]
    if marks != sorted(set(marks)):
        raise CrdtError("malformed counter: takeover marks out of order")
    return tuple(marks)


class SumsWithMarks(Sums):
    """The cached sums of a `PNCounter`, which also cache the amount that is counted twice."""

    __slots__ = ("_counted_twice", "_marked_keys", "_prefix")

    def __init__(self, kind: type[Counter], entries: Mapping[bytes, Entry], prefix: bytes) -> None:
        super().__init__(kind, entries, prefix)
        self._prefix = prefix
        self._marked_keys: dict[bytes, None] = {}
        self._counted_twice: int | None = 0
        """The sum of `counted_twice` over the marked parts, or None if it must be recomputed."""

    def update(self, key: bytes) -> None:
        """Update the sums to reflect the current state of the part at `key`."""
        super().update(key)
        marked_keys = self._marked_keys
        # A new owner's part is named after a replica, so it is never in a lane.
        may_be_owner = SEPARATOR not in key[self._prefix_length :]
        if key in marked_keys or (marked_keys and may_be_owner):
            self._counted_twice = None
            marked_keys.pop(key, None)
        if is_marked(self._parts.get(key, ())):
            self._counted_twice = None
            marked_keys[key] = None

    def value(self) -> int:
        """Return the value of the counter."""
        amount = self._counted_twice
        if amount is None:
            amount = 0
            for key in list(self._marked_keys):
                amount += counted_twice(self._entries.get(key, ()), self._entries, self._prefix)
            self._counted_twice = amount
        return self.totals[VALUE] - amount
