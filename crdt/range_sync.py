"""A full comparison with another replica, range by range of the keys.

The log is cut at events that all replicas have seen. A replica that lacks such an event cannot be
sent just that one. So it goes through all keys, and takes each range as the other has it. When it
has gone through all keys, it has seen whatever the other had seen at the beginning.

A write that only this side has, although the other has seen it, was removed there. It stays until
the end, because only then does the context of this replica tell of the removal. If it went at once
and the other replica then failed, this one and a third could have seen the same events and still
differ.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Iterator
from operator import itemgetter
from typing import NamedTuple

from .context import CausalContext

Range = tuple[bytes, bytes | None]
"""The keys from the first to before the second; None is the end of all keys."""


class RangeContext(CausalContext):
    """What the other replica had seen of a range of keys that was taken over as it was.

    It is the extra context of all these keys, and is saved once, and not with each of them. So
    their records need not be written again when the context of all keys has caught up.
    """

    __slots__ = ()

    def __init__(self, known: CausalContext) -> None:
        super().__init__(known.beyond_baseline(), known.baseline)


class Comparison(NamedTuple):
    """How far a comparison has come."""

    known: CausalContext | None = None
    """The dots that the other had seen of each range that is done."""
    done: tuple[Range, ...] = ()
    """Sorted, disjoint and not adjacent."""
    repairs: bool = False
    """Whether both replicas have seen the same events, and still have other leaves."""

    def covers(self, key: bytes) -> bool:
        """Whether the range of a key is done."""
        at = bisect_right(self.done, key, key=itemgetter(0)) - 1
        if at < 0:
            return False
        high = self.done[at][1]
        return high is None or key < high

    def joined(self, ranges: Iterable[Range], known: CausalContext) -> Comparison:
        """The same with more ranges, of which the other has seen these dots."""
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
        """Whether all keys are done."""
        return self.done == ((b"", None),)

    def gaps(self) -> Iterator[Range]:
        """The ranges that are not done, in order."""
        low: bytes | None = b""
        for start, end in self.done:
            if low is not None and low < start:
                yield low, start
            low = end
        if low is not None:
            yield low, None
