"""Smoothed round-trip times (RTTs) per member, and the probe timeouts derived from them.

As in TCP, the timeout is the smoothed RTT plus four times the RTT variation. A member without
measurements gets the aggregate over all members, because most clusters run on a uniform network.
Before the first measurement, the maximum timeout applies.

References: Jacobson, "Congestion avoidance and control" (1988); RFC 6298, section 2.
"""

from __future__ import annotations

from .statistics import Histogram
from .timing import SECOND, Timing


class RttEstimator:
    """Estimates RTTs from this member's measurements."""

    def __init__(self, timing: Timing) -> None:
        self._timing = timing
        self._links: dict[str, tuple[int, int]] = {}
        """The smoothed RTT and its variation for each member, in nanoseconds."""
        self._aggregate: tuple[int, int] | None = None
        self.histogram = Histogram()
        """A histogram of all measurements."""
        self.latest: dict[str, int] = {}
        """For each member, the send time of the latest datagram it responded to. Connectivity in
        both directions was confirmed at that time.
        """

    def __len__(self) -> int:
        return len(self._links)

    def record(self, name: str, rtt: int) -> None:
        """Record a measurement of `rtt` nanoseconds to the member `name`."""
        self._links[name] = _smoothed(self._links.get(name), rtt)
        self._aggregate = _smoothed(self._aggregate, rtt)
        self.histogram.add(rtt)

    def seconds(self, name: str) -> float | None:
        """Return the smoothed RTT to `name` in seconds, or None if it was never measured."""
        link = self._links.get(name)
        return None if link is None else link[0] / SECOND

    def timeout(self, name: str) -> int:
        """Return how long to wait for an ack from `name`, in nanoseconds."""
        timing = self._timing
        link = self._links.get(name, self._aggregate)
        if link is None:
            return timing.probe_timeout
        return min(timing.probe_timeout, max(timing.probe_timeout_min, link[0] + 4 * link[1]))

    def forget(self, name: str) -> None:
        self._links.pop(name, None)
        self.latest.pop(name, None)


def _smoothed(link: tuple[int, int] | None, rtt: int) -> tuple[int, int]:
    if link is None:
        return rtt, rtt // 2
    smoothed, variation = link
    variation += (abs(rtt - smoothed) - variation) // 4
    return smoothed + (rtt - smoothed) // 8, variation
