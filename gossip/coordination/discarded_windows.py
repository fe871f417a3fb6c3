"""Remembers the rate limit windows whose state was discarded, so that they are never used again.

A single high-water mark is not enough. A clock that is briefly a day ahead would move the mark into
the future, and the member would reject all hits for a day after the clock is corrected.
"""

from collections.abc import Iterator
from typing import NamedTuple

from coterie.gossip.timing import SECOND

MAX_PERIODS = 64
"""Maximum number of periods. Beyond it, the two earliest periods are merged."""

MIN_GAP_NS = 60 * SECOND
"""Periods that are closer together are merged."""


class Period(NamedTuple):
    """An interval of wall-clock time that excludes its `end`."""

    start: int
    end: int

    def includes(self, wall: int) -> bool:
        return self.start <= wall < self.end


NEVER = Period(0, 0)


class DiscardedWindows:
    """The wall-clock periods that contain the discarded windows."""

    def __init__(self) -> None:
        self._periods: list[Period] = []
        """Sorted and disjoint."""

    def add(self, length: int, number: int) -> None:
        """Record the window with the index `number` among the windows of `length` nanoseconds."""
        if not self.has(length, number):
            self.add_period(Period(number * length, (number + 1) * length))

    def __iter__(self) -> Iterator[Period]:
        return iter(self._periods)

    def add_period(self, period: Period) -> None:
        """Record all windows that lie within `period`."""
        periods: list[Period] = []
        for start, end in sorted([*self._periods, period]):
            if periods and start < periods[-1].end + MIN_GAP_NS:
                periods[-1] = Period(periods[-1].start, max(periods[-1].end, end))
            else:
                periods.append(Period(start, end))
        if len(periods) > MAX_PERIODS:
            periods[:2] = [Period(periods[0].start, periods[1].end)]
        self._periods = periods

    def has(self, length: int, number: int) -> bool:
        """Return whether a window may have been discarded."""
        for start, end in reversed(self._periods):
            if start <= number * length:
                return (number + 1) * length <= end
        return False
