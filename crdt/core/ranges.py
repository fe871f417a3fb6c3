"""Sorted lists of counter ranges, in which a causal context keeps the dots that follow a gap.

A writer that is killed during a burst of overwrites leaves thousands of gaps. The gaps must stay,
because a disk or a cut-off member could still deliver the missing updates. Every later merge copies
a context, and every message compares two contexts, so a member that walked the gaps each time would
have no time for anything else.

The gaps soon become the same in all contexts. Contexts therefore share a long list as one immutable
object, which costs nothing to copy or to compare with itself.
"""

from bisect import bisect_left
from operator import itemgetter
from weakref import WeakValueDictionary

Ranges = list[tuple[int, int]]
"""Inclusive ranges of one replica's counters: sorted, and with a gap between any two."""

MIN_SHARED_RANGES = 64
"""A shorter list is cheaper to copy than to share."""

MAX_CACHED_DIFFERENCES = 8
"""Maximum number of results of `subtract` that a shared list remembers."""

_high = itemgetter(1)


class SharedRanges(Ranges):
    """A long list that is never mutated, with the results that have been computed from it."""

    def __init__(self, ranges: Ranges) -> None:
        super().__init__(ranges)
        self.token = object()
        """Identifies this list in the `differences` of another list, without keeping it alive."""
        self.differences: dict[object, Ranges] = {}
        self.checksums: dict[str, int] = {}
        """The list's part of a context's fingerprint, by replica."""
        self._columns: tuple[list[int], list[int]] | None = None

    def __reduce__(self) -> tuple[object, ...]:
        return list, (list(self),)

    def columns(self) -> tuple[list[int], list[int]]:
        """Return `low` and `high - low` of each range, which are the numbers that are encoded."""
        if self._columns is None:
            self._columns = [low for low, _ in self], [high - low for low, high in self]
        return self._columns


_in_use: WeakValueDictionary[tuple[int, int, int], SharedRanges] = WeakValueDictionary()
"""The shared lists, by their length and by the starts of their first and last range."""


def share(ranges: Ranges) -> Ranges:
    """Return a list that equals `ranges`, and that later changes of `ranges` do not affect."""
    if type(ranges) is SharedRanges:
        return ranges
    if len(ranges) < MIN_SHARED_RANGES:
        return list(ranges)
    key = len(ranges), ranges[0][0], ranges[-1][0]
    shared = _in_use.get(key)
    if shared is None or shared != ranges:
        shared = SharedRanges(ranges)
        _in_use[key] = shared
    return shared


def find_shared(lows: list[int], lengths: list[int]) -> SharedRanges | None:
    """Return the shared list that has the given `columns`, if such a list is in use."""
    shared = _in_use.get((len(lows), lows[0], lows[-1]))
    return shared if shared and shared.columns() == (lows, lengths) else None


def count_counters(ranges: Ranges) -> int:
    """Return the number of counters in `ranges`."""
    if type(ranges) is SharedRanges:
        _, lengths = ranges.columns()
        return sum(lengths) + len(ranges)
    return sum([high - low + 1 for low, high in ranges])


def insert(ranges: Ranges, low: int, high: int) -> bool:
    """Add the counters from `low` to `high` to the unshared `ranges`. Return whether any is new."""
    first = bisect_left(ranges, (low,))
    if first and ranges[first - 1][1] >= low - 1:
        first -= 1
    after = bisect_left(ranges, (high + 2,), first)
    if first < after:
        low = min(low, ranges[first][0])
        high = max(high, ranges[after - 1][1])
    if ranges[first:after] == [(low, high)]:
        return False
    ranges[first:after] = [(low, high)]
    return True


def unite(ranges: Ranges, others: Ranges) -> Ranges:
    """Return the union of `ranges` and `others`."""
    result: Ranges = []
    for each in sorted(ranges + others):
        if not result or result[-1][1] + 1 < each[0]:
            result.append(each)
        elif result[-1][1] < each[1]:
            result[-1] = result[-1][0], each[1]
    return result


def subtract(ranges: Ranges, excluded: Ranges) -> Ranges:
    """Return the parts of `ranges` that are not in `excluded`. The result must not be mutated."""
    if ranges is excluded:
        return []
    if not ranges or not excluded or excluded[-1][1] < ranges[0][0]:
        return ranges
    if type(ranges) is not SharedRanges or type(excluded) is not SharedRanges:
        return _subtract(ranges, excluded)
    difference = ranges.differences.get(excluded.token)
    if difference is None:
        if len(ranges.differences) >= MAX_CACHED_DIFFERENCES:
            ranges.differences.clear()
        difference = share(_subtract(ranges, excluded))
        ranges.differences[excluded.token] = difference
    return difference


def _subtract(ranges: Ranges, excluded: Ranges) -> Ranges:
    """Compute `subtract`. If one list is much longer, most of that list is skipped or sliced."""
    # An extra context usually fills the first gaps of a store's context, and has the same others.
    shorter = min(len(ranges), len(excluded))
    if ranges[-shorter:] == excluded[-shorter:]:
        return ranges[:-shorter]
    result: Ranges = []
    index = 0
    excluded_index = 0
    # The counters below `start` have been dealt with.
    start = 0
    while index < len(ranges):
        low, high = ranges[index]
        if high < start:
            index = bisect_left(ranges, start, index, key=_high)
            continue
        low = max(low, start)
        if excluded_index == len(excluded):
            return [*result, (low, high), *ranges[index + 1 :]]
        excluded_low, excluded_high = excluded[excluded_index]
        if excluded_high < low:
            excluded_index = bisect_left(excluded, low, excluded_index, key=_high)
            continue
        if low < excluded_low:
            result.append((low, min(high, excluded_low - 1)))
        if high <= excluded_high:
            index += 1
        if excluded_low <= high:
            start = excluded_high + 1
            excluded_index += 1
    return result
