"""Congestion control and pacing for one destination.

The congestion window follows NewReno as specified for QUIC: it doubles every round trip in slow
start, then grows by one datagram per round trip, and is halved after a loss.

NewReno alone fills every queue on the path until the queue overflows, and probes would wait in that
queue. As in LEDBAT, the window therefore also shrinks when the round-trip time (RTT) exceeds its
minimum by more than `TARGET_DELAY_NS`. A receiver acknowledges data only after merging it, so the
same rule adapts the rate to a receiver that is short of CPU time.

References: RFC 9002, section 7; RFC 6817 (LEDBAT); RFC 4015 (undoing a needless reduction).
"""

from collections import deque

from coterie.gossip.timing import MILLISECOND, SECOND
from coterie.gossip.wire.envelope import MAX_DATAGRAM

INITIAL_WINDOW_BYTES = 4 * MAX_DATAGRAM
"""The first window and the largest burst, as in RFC 3390. The ten datagrams of RFC 9002 would fill
a thin link for seconds when many members behind it start together.
"""

MIN_WINDOW_BYTES = 2 * MAX_DATAGRAM

MAX_WINDOW_BYTES = 2 * 1024 * 1024
"""Maximum window, which is enough for 160 Mbit/s at an RTT of 100 ms."""

TARGET_DELAY_NS = 60 * MILLISECOND
"""Maximum queueing delay that data may cause. RFC 6817 allows up to 100 ms."""

DELAY_SAMPLES = 4
"""Number of recent RTTs whose minimum counts as the current RTT. This filters out jitter."""

BASE_RTT_RESET_NS = 10 * SECOND
"""If the delay stays above the target for this long at the minimum window, its cause is a new route
or other traffic. The current RTT then becomes the base RTT.
"""

MIN_BURST_NS = 4 * MILLISECOND
"""The pacer may run ahead by at least this long, because timers are not more precise."""


class CongestionController:
    """Decides how many bytes may be in flight to a destination, and when they may be sent."""

    def __init__(self, window: int = INITIAL_WINDOW_BYTES) -> None:
        self.window = window
        """The congestion window, always between `MIN_WINDOW_BYTES` and `MAX_WINDOW_BYTES`."""
        self.next_send_at = 0
        """The earliest time at which the pacer allows the next datagram."""
        self._slow_start_threshold = MAX_WINDOW_BYTES
        self._reduced_at = -1
        """Time of the latest reduction. Datagrams sent before it cannot cause another reduction."""
        self._before_loss: tuple[int, int] | None = None
        """The window and the threshold before the latest loss, in case the loss was spurious."""
        self._base_rtt: int | None = None
        self._recent_rtts: deque[int] = deque(maxlen=DELAY_SAMPLES)
        self._is_delayed = False
        self._at_minimum_since: int | None = None

    @property
    def in_slow_start(self) -> bool:
        return self.window < self._slow_start_threshold

    def on_sent(self, size: int, rtt: int, now: int) -> None:
        """Advance the pacer, which spreads a window over a little less than `rtt`."""
        start, bytes_per_rtt = self._pace(rtt, now)
        self.next_send_at = start + rtt * size // bytes_per_rtt

    def send_limit(self, bytes_in_flight: int, rtt: int, now: int) -> int:
        """Return the number of bytes after which the window or the pacer stops a run."""
        limit = self.window - bytes_in_flight
        start, bytes_per_rtt = self._pace(rtt, now)
        return min(limit, (now - start) * bytes_per_rtt // rtt + 1) if rtt else limit

    def _pace(self, rtt: int, now: int) -> tuple[int, int]:
        """Return the time from which the pacer counts, and its rate in bytes per round trip."""
        bytes_per_rtt = 2 * self.window if self.in_slow_start else self.window * 5 // 4
        burst = max(MIN_BURST_NS, rtt * INITIAL_WINDOW_BYTES // bytes_per_rtt)
        return max(self.next_send_at, now - burst), bytes_per_rtt

    def raise_initial_window(self, window: int) -> None:
        """Skip slow start up to `window`, unless the path has shown congestion."""
        self.window = max(self.window, min(window, self._slow_start_threshold))

    def seed_base_rtt(self, rtt: int | None) -> None:
        """Start the base RTT from a measurement that precedes the data, such as that of a probe.

        Otherwise a queue that other traffic has built would count as part of the path.
        """
        if self._base_rtt is None:
            self._base_rtt = rtt

    def on_rtt_sample(self, rtt: int, sent_at: int, now: int) -> None:
        """Reduce the window if a datagram sent at `sent_at` shows that a queue has built up."""
        self._recent_rtts.append(rtt)
        self._base_rtt = rtt if self._base_rtt is None else min(self._base_rtt, rtt)
        current = min(self._recent_rtts)
        limit = self._base_rtt + TARGET_DELAY_NS
        self._is_delayed = current > limit
        if not self._is_delayed or self.window > MIN_WINDOW_BYTES:
            self._at_minimum_since = None
        elif self._at_minimum_since is None:
            self._at_minimum_since = now
        elif now - self._at_minimum_since >= BASE_RTT_RESET_NS:
            self._base_rtt = current
            self._slow_start_threshold = MAX_WINDOW_BYTES
            return
        if self._is_delayed and sent_at > self._reduced_at:
            self._before_loss = None
            self._reduce(max(self.window // 2, self.window * limit // current), now)

    def on_acked(self, size: int, sent_at: int, *, was_limited: bool) -> None:
        """Grow the window for an acknowledged datagram of `size` bytes.

        `was_limited` is false if the sender had too little data to use the window. The ack then
        does not show that the path can carry more.
        """
        if not was_limited or self._is_delayed or sent_at <= self._reduced_at:
            return
        growth = size if self.in_slow_start else max(1, MAX_DATAGRAM * size // self.window)
        self.window = min(MAX_WINDOW_BYTES, self.window + growth)

    def on_lost(self, sent_at: int, now: int) -> None:
        """Halve the window, at most once per round trip."""
        if sent_at > self._reduced_at:
            self._before_loss = self.window, self._slow_start_threshold
            self._reduce(self.window // 2, now)

    def on_blackout(self) -> None:
        """Restart from the minimum window, after repeated timeouts without any ack."""
        self.window = MIN_WINDOW_BYTES

    def on_outage(self, now: int) -> None:
        """Return to slow start, and disregard the loss of all datagrams sent before `now`.

        Each timeout halves the threshold. Without this reset, the window would grow by only one
        datagram per round trip once the link is back.
        """
        self._slow_start_threshold = MAX_WINDOW_BYTES
        self._reduced_at = now - 1

    def undo_loss(self) -> None:
        """Restore the window, because all datagrams that were presumed lost have arrived."""
        if self._before_loss is not None:
            self.window, self._slow_start_threshold = self._before_loss
            self._before_loss = None

    def _reduce(self, window: int, now: int) -> None:
        self.window = max(MIN_WINDOW_BYTES, window)
        self._slow_start_threshold = self.window
        self._reduced_at = now
