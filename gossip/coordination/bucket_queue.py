"""A priority queue for many keys that have few distinct priorities."""

from collections import OrderedDict
from collections.abc import Iterator
from typing import NamedTuple


class QueuedKey(NamedTuple):
    priority: int
    key: bytes


class BucketQueue:
    """Keys ordered by priority, and then by age. No operation depends on the number of keys.

    An interrupted call can leave a stale key in a bucket, or an empty bucket. Reads remove both.
    """

    def __init__(self) -> None:
        self._priorities: dict[bytes, int] = {}
        self._buckets: dict[int, OrderedDict[bytes, None]] = {}

    def __len__(self) -> int:
        return len(self._priorities)

    def __contains__(self, key: bytes) -> bool:
        return key in self._priorities

    def count(self, priority: int) -> int:
        """Return the number of keys with `priority`."""
        return len(self._buckets.get(priority, ()))

    def put(self, key: bytes, priority: int, *, renew: bool = False) -> None:
        """Add `key` or change its priority. With `renew`, always make it the newest key."""
        previous = self._priorities.get(key)
        if previous != priority:
            if priority not in self._buckets:
                self._buckets[priority] = OrderedDict()
            self._buckets[priority][key] = None
            self._priorities[key] = priority
            if previous is not None:
                self._remove_from_bucket(key, previous)
        elif renew:
            self._buckets[priority].move_to_end(key)

    def discard(self, key: bytes) -> None:
        if (priority := self._priorities.pop(key, None)) is not None:
            self._remove_from_bucket(key, priority)

    def lowest(self) -> QueuedKey | None:
        """Return the oldest key of the lowest priority."""
        return next(self.oldest_keys(), None)

    def highest(self) -> QueuedKey | None:
        """Return the oldest key of the highest priority."""
        return next(self.oldest_keys(reverse=True), None)

    def oldest_keys(self, *, reverse: bool = False) -> Iterator[QueuedKey]:
        """Yield the oldest key of each priority, in the order of the priorities."""
        for priority in sorted(self._buckets, reverse=reverse):
            bucket = self._buckets[priority]
            while bucket and self._priorities.get(key := next(iter(bucket))) != priority:
                del bucket[key]
            if bucket:
                yield QueuedKey(priority, key)
            else:
                del self._buckets[priority]

    def _remove_from_bucket(self, key: bytes, priority: int) -> None:
        del self._buckets[priority][key]
        if not self._buckets[priority]:
            del self._buckets[priority]
