"""The two clocks of a host, made of virtual time: right, or wrong.

Both run on one quartz, so a drift changes both. The wall clock can be set to any time; the
monotonic clock only goes forward.
"""

from __future__ import annotations

from coterie.sim.environment.event_queue import SECOND, EventQueue, finite
from coterie.sim.errors import SimError

EPOCH = 1_893_456_000 * SECOND
"""What an undisturbed wall clock shows at the start of a run: 2030-01-01, midnight UTC."""

BILLION = 1_000_000_000
DRIFT_MIN, DRIFT_MAX = -0.9, 9.0
"""A clock runs between a tenth and ten times as fast as time. At -1 it would stand."""


class Clocks:
    """The monotonic clock, which protocols read `now` from, and the wall clock."""

    def __init__(self, queue: EventQueue, uptime: int) -> None:
        self._queue = queue
        self._monotonic = uptime  # ahead of virtual time; at the start it differs by host
        self._wall = EPOCH  # likewise
        self._drift = 0  # nanoseconds gained per second
        self._since = 0  # when it began to drift like this; what it gained before is in the above
        self._drifted = 0

    @property
    def drifts(self) -> bool:
        """Whether the clocks run faster or slower than virtual time."""
        return self._drift != 0

    @property
    def elapsed(self) -> int:
        """The virtual time since the start of the run."""
        return self._queue.now

    @property
    def error(self) -> int:
        """How far the wall clock is ahead of the true time."""
        return self._wall - EPOCH + (self._drift and self._gain())

    @property
    def drifted(self) -> int:
        """The total time that the clocks have gained and lost by drifting."""
        return self._drifted + abs(self._gain())

    def monotonic(self) -> int:
        """The clock that protocols read `now` from. Those of two hosts have no relation."""
        return self._queue.now + self._monotonic + (self._drift and self._gain())

    def wall(self) -> int:
        """The time of day on this host."""
        return self._queue.now + self._wall + (self._drift and self._gain())

    def virtual(self, monotonic: int) -> int:
        """The virtual time at which the monotonic clock shows `monotonic`, or the first at which it
        shows more.
        """
        if not self._drift:
            return monotonic - self._monotonic
        to_go = monotonic - self._monotonic - self._since
        return self._since - (-to_go * BILLION // (BILLION + self._drift))

    def set_wall(self, ahead: int) -> None:
        """Set the wall clock `ahead` nanoseconds ahead of the true time."""
        self._wall = EPOCH + ahead - self._gain()

    def set_drift(self, drift: int) -> None:
        """Let both clocks gain that many nanoseconds per second from now on."""
        self._drifted = self.drifted
        self._monotonic += self._gain()
        self._wall += self._gain()
        self._since = self._queue.now
        self._drift = drift

    def jump(self, by: int, *, monotonic: bool) -> None:
        """Move the wall clock from where it is; with `monotonic` both, as after a suspension."""
        self._wall += by
        if monotonic:
            assert by >= 0, "a monotonic clock never goes back"
            self._monotonic += by

    def _gain(self) -> int:
        return (self._queue.now - self._since) * self._drift // BILLION


def drift(seconds_per_second: object) -> int:
    """A drift in nanoseconds per second; `SimError` for a rate that no clock can have."""
    words = f"a drift is a number of seconds per second in {DRIFT_MIN}..{DRIFT_MAX}"
    number = finite(seconds_per_second, words)
    if not DRIFT_MIN <= number <= DRIFT_MAX:
        raise SimError(f"{words}, not {seconds_per_second!r}")
    return round(number * BILLION)
