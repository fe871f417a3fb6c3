"""Tracks the progress of a range sync: a full anti-entropy pass over all keys, range by range.

A replica that is missing an update that has left the log cannot receive it individually. Instead it
goes through the whole key space and merges each range as the peer has it. At the end, the replica
has seen everything the peer had seen when the sync started.

A write that the peer has seen but no longer has was removed on the peer. The local replica keeps
such a write until the sync finishes, because only then does its own context reflect the removal. If
the write were dropped immediately and the peer then failed, this replica and a third replica could
have equal contexts but different states.
"""

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import NamedTuple

from .context import CausalContext

Range = tuple[bytes, bytes | None]
"""A half-open key range, `[low, high)`. A `high` of None means unbounded."""

ALL_KEYS: Range = (b"", None)


class RangeContext(CausalContext):
    """The peer's context for a key range that was adopted unchanged.

    All keys in the range share this extra context, and it is saved once instead of with each key.
    The keys' records therefore need no rewriting when the main context catches up.
    """

    __slots__ = ()

    def __init__(self, known: CausalContext) -> None:
        super().__init__(baseline=known.baseline)
        self.merge(known)


class RangeSyncProgress(NamedTuple):
    """The progress of a range sync."""

    known: CausalContext | None = None
    """The intersection of the peer's contexts for all completed ranges."""
    done: tuple[Range, ...] = ()
    """The completed ranges, which are sorted, disjoint and not adjacent."""
    repairs: bool = False
    """Whether this sync repairs replicas that have equal contexts but different leaves."""

    def covers(self, key: bytes) -> bool:
        """Return whether `key` lies in a completed range."""
        index = bisect_right(self.done, key, key=itemgetter(0)) - 1
        if index < 0:
            return False
        _, high = self.done[index]
        return high is None or key < high

    def with_ranges(self, ranges: Iterable[Range], known: CausalContext) -> RangeSyncProgress:
        """Return the progress after completing `ranges`, for which the peer had seen `known`."""
        done: list[Range] = []
        for low, high in sorted((*self.done, *ranges), key=itemgetter(0)):
            start, end = done[-1] if done else (b"", b"")
            if not done or (end is not None and low > end):
                done.append((low, high))
            elif end is not None:
                done[-1] = start, None if high is None else max(end, high)
        known = known if self.known is None else self.known.common(known)
        return self._replace(known=known, done=tuple(done))

    @property
    def is_complete(self) -> bool:
        """Whether the completed ranges span the whole key space."""
        return self.done == (ALL_KEYS,)

    def gaps(self) -> Iterator[Range]:
        """Yield the remaining ranges, in order."""
        low: bytes | None = b""
        for start, end in self.done:
            if low is not None and low < start:
                yield low, start
            low = end
        if low is not None:
            yield low, None
