"""A sorted list of keys, with cheap searches for the short ranges that most reads ask for.

A `SortedList` is a list of sorted lists (`_lists`) and of their last items (`_maxes`). Its `irange`
builds a general iterator, which costs several times as much as a slice of one of these lists.
"""

from bisect import bisect_left

from sortedcontainers import SortedList


class SortedKeys(SortedList[bytes]):
    """A `SortedList` of store keys."""

    _lists: list[list[bytes]]
    _maxes: list[bytes]

    def between(self, low: bytes, high: bytes | None) -> list[bytes]:
        """List the keys in `[low, high)`. A `high` of None means that there is no upper bound."""
        maxes = self._maxes
        position = bisect_left(maxes, low)
        if position == len(maxes):
            return []
        if high is None or (maxes[position] < high and position + 1 < len(maxes)):
            return list(self.irange(low, high, (True, False)))
        keys = self._lists[position]
        return keys[bisect_left(keys, low) : bisect_left(keys, high)]

    def ceiling(self, low: bytes) -> bytes | None:
        """Return the first key at or after `low`, if there is one."""
        position = bisect_left(self._maxes, low)
        if position == len(self._maxes):
            return None
        keys = self._lists[position]
        return keys[bisect_left(keys, low)]
