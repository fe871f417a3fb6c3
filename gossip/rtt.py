"""Smoothed round trips to each member, and the time-outs that follow from them.

The time-out of a member is its smoothed round trip plus four times the variation. A member that was
never measured gets the time-out of all others together, for most clusters run on one kind of
network; before the first measurement, the longest time-out holds.

References: Jacobson, "Congestion avoidance and control" (1988); RFC 6298, section 2.
"""

from __future__ import annotations

from .statistics import Histogram
from .timing import SECOND, Timing


class RoundTrips:
    """The round trips that this member has measured."""

    def __init__(self, timing: Timing) -> None:
        self._timing = timing
        self._links: dict[str, tuple[int, int]] = {}  # smoothed, and variation: ns
        self._all: tuple[int, int] | None = None
        self.taken = Histogram()
        """The times of all of them."""
        self.latest: dict[str, int] = {}
        """When each member was last known to be reached, and to reach us: it answered a datagram of
        that time."""

    def __len__(self) -> int:
        return len(self._links)

    def note(self, name: str, took: int) -> None:
        """An answer came after so many nanoseconds."""
        self._links[name] = _smoothed(self._links.get(name), took)
        self._all = _smoothed(self._all, took)
        self.taken.add(took)

    def seconds(self, name: str) -> float | None:
        """The smoothed round trip to a member; None when it was not measured."""
        link = self._links.get(name)
        return None if link is None else link[0] / SECOND

    def timeout(self, name: str) -> int:
        """How long to wait for an answer, in nanoseconds."""
        timing = self._timing
        link = self._links.get(name, self._all)
        if link is None:
            return timing.probe_timeout
        return min(timing.probe_timeout, max(timing.probe_timeout_min, link[0] + 4 * link[1]))

    def forget(self, name: str) -> None:
        self._links.pop(name, None)
        self.latest.pop(name, None)


def _smoothed(link: tuple[int, int] | None, took: int) -> tuple[int, int]:
    if link is None:
        return took, took // 2
    smoothed, variation = link
    variation += (abs(took - smoothed) - variation) // 4
    return smoothed + (took - smoothed) // 8, variation
