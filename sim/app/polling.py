"""Lets virtual time pass while a task polls.

trio advances the clock only when all tasks wait. A loop around `sleep(0)`, or a timer that is set
again for its own deadline, would stop time, so the awaited datagram would never arrive.
"""

import trio
from trio.testing import MockClock

MAX_ROUNDS_PER_INSTANT = 5000
"""How many rounds of the scheduler count as work, which takes no virtual time, and not polling."""

ROUNDS_PER_PAUSE = 20

BUSY_PAUSE_SECONDS = 0.01
"""The virtual time that passes at once while a task polls, unless a timer is due earlier."""

PAUSE_GROWTH = 0.01
"""A pause may take this share of the polling so far, so an endless poll soon reaches the limit."""

MIN_PROGRESS_SECONDS = 1e-5


class PollingGuard(trio.abc.Instrument):
    """Advances a clock that has stood still for many rounds of the scheduler."""

    def __init__(self, clock: MockClock) -> None:
        self._clock = clock
        self._busy_since = 0.0
        self._expected_time = 0.0
        """What the clock shows unless the run has been idle."""
        self._rounds = 0

    def before_io_wait(self, timeout: float) -> None:  # noqa: ARG002  # part of trio's interface
        """Count a round, and advance the clock if that is due."""
        self._rounds += 1
        if self._rounds % ROUNDS_PER_PAUSE:
            return
        now = self._clock.current_time()
        if now > self._expected_time + MIN_PROGRESS_SECONDS:
            self._busy_since = now
            self._rounds = 0
        elif self._rounds >= MAX_ROUNDS_PER_INSTANT:
            pause = max(BUSY_PAUSE_SECONDS, (now - self._busy_since) * PAUSE_GROWTH)
            until_timer = trio.lowlevel.current_statistics().seconds_to_next_deadline
            # A timer that is already due hides the later ones, which a long pause would delay.
            is_timer_due = until_timer < MIN_PROGRESS_SECONDS
            self._clock.jump(BUSY_PAUSE_SECONDS if is_timer_due else min(pause, until_timer))
        self._expected_time = self._clock.current_time()
