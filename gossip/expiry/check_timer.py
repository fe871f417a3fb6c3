"""The timer and the delays with which a member works through the deadlines of names."""

from coterie.gossip.support.timers import Action, TimerScope
from coterie.gossip.timing import MILLISECOND, SECOND

TAKEOVER_DELAY_NS = 5 * SECOND
"""How long the other members wait for the member with the lowest name to remove an expired name."""

MAX_CHECK_INTERVAL_NS = 10 * SECOND
"""Maximum interval between checks, because the wall clock may be set at any time."""


class CheckTimer:
    """Runs `check` at the earliest of the times that were requested."""

    def __init__(self, timers: TimerScope, check: Action) -> None:
        self._timers = timers
        self._check = check
        self.due_at = 0
        """The time for which the timer was last set."""

    def run_within(self, delay: int, now: int) -> None:
        # Wait at least a millisecond, so that other work gets a turn.
        at = now + max(MILLISECOND, min(delay, MAX_CHECK_INTERVAL_NS))
        if "check" not in self._timers or at < self.due_at:
            self.due_at = at
            self._timers.set("check", at, self._check)
