"""The monotonic clock and the wall clock of a simulated host.

Both clocks are derived from virtual time and share one oscillator, so drift affects both. The wall
clock can be set to any time, whereas the monotonic clock only moves forward. All times are in
nanoseconds.
"""

from coterie.sim.environment.event_queue import SECOND, EventQueue, check_finite
from coterie.sim.errors import SimError

WALL_CLOCK_START_NS = 1_893_456_000 * SECOND
"""The time on a correct wall clock at the start of a run: 2030-01-01 00:00 UTC."""

BILLION = 1_000_000_000
MIN_DRIFT = -0.9
"""The slowest clock runs at a tenth of the correct rate. A drift of -1 would stop the clock."""
MAX_DRIFT = 9.0
"""The fastest clock runs at ten times the correct rate."""


class Clocks:
    """A host's wall clock, and the monotonic clock that supplies `now` to the protocols."""

    def __init__(self, queue: EventQueue, uptime: int) -> None:
        self._queue = queue
        # Each clock is virtual time plus an offset, plus the drift since `_drift_since`. Earlier
        # drift is already included in the offsets.
        self._monotonic_offset = uptime
        self._wall_offset = WALL_CLOCK_START_NS
        self._rate = 0  # Nanoseconds gained per second.
        self._drift_since = 0
        self._earlier_drift = 0
        self.suspended_for = 0
        """The total of the jumps of the monotonic clock."""

    @property
    def drifts(self) -> bool:
        """Whether the clocks run faster or slower than virtual time."""
        return self._rate != 0

    @property
    def elapsed(self) -> int:
        """The virtual time since the start of the run."""
        return self._queue.now

    @property
    def error(self) -> int:
        """The offset of the wall clock from the true time. Positive if the clock is ahead."""
        return self._wall_offset - WALL_CLOCK_START_NS + self._gain()

    @property
    def drifted(self) -> int:
        """The cumulative drift. Time gained and time lost both add to the total."""
        return self._earlier_drift + abs(self._gain())

    def monotonic(self) -> int:
        """Return the monotonic time. Readings from different hosts are not comparable."""
        # This is a hot path, so skip the call for a clock without drift.
        return self._queue.now + self._monotonic_offset + (self._rate and self._gain())

    def wall(self) -> int:
        """Return the wall-clock time on this host."""
        return self._queue.now + self._wall_offset + (self._rate and self._gain())

    def virtual(self, monotonic: int) -> int:
        """Return the earliest virtual time at which the monotonic clock reaches `monotonic`."""
        if not self._rate:
            return monotonic - self._monotonic_offset
        remaining = monotonic - self._monotonic_offset - self._drift_since
        # Negating the quotient of a negated number rounds up.
        return self._drift_since - (-remaining * BILLION // (BILLION + self._rate))

    def set_wall(self, ahead: int) -> None:
        """Set the wall clock `ahead` nanoseconds ahead of the true time."""
        self._wall_offset = WALL_CLOCK_START_NS + ahead - self._gain()

    def set_drift(self, drift: int) -> None:
        """Make both clocks gain `drift` nanoseconds per second from now on."""
        self._earlier_drift = self.drifted
        self._monotonic_offset += self._gain()
        self._wall_offset += self._gain()
        self._drift_since = self._queue.now
        self._rate = drift

    def jump(self, by: int, *, monotonic: bool) -> None:
        """Add `by` to the wall clock. With `monotonic`, advance both clocks, as a suspend does."""
        self._wall_offset += by
        if monotonic:
            assert by >= 0, "a monotonic clock cannot go backward"
            self._monotonic_offset += by
            self.suspended_for += by

    def _gain(self) -> int:
        """Return the nanoseconds gained since the rate last changed."""
        return (self._queue.now - self._drift_since) * self._rate // BILLION


def drift(seconds_per_second: object) -> int:
    """Convert a drift rate to nanoseconds per second. Raise `SimError` if it is out of range."""
    requirement = f"drift must be between {MIN_DRIFT} and {MAX_DRIFT} seconds per second"
    number = check_finite(seconds_per_second, requirement)
    if not MIN_DRIFT <= number <= MAX_DRIFT:
        raise SimError(f"{requirement}, got {seconds_per_second!r}")
    return round(number * BILLION)
