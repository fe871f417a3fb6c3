"""Local health: a member that is slow itself must not blame others for it.

The score rises on signs that this member is slow or cut off (a probe for which no relay answered, a
late wake-up, an accusation that had to be refuted), and falls with every answer. A higher score
makes every time-out for others longer.

Reference: Dadgar, Phillips, Currey, "Lifeguard" (2018), section IV.A (local health multiplier).
Two rules are ours: late wake-ups count, for an interpreter can be busy for long; and a member that
is behind with its work fails no other.
"""

from __future__ import annotations

from .statistics import Histogram
from .timing import Timing


class Health:
    """The health score of this member: 0 is healthy."""

    def __init__(self, timing: Timing) -> None:
        self._limit = timing.health_max - 1
        self._late = timing.late
        self.score = 0
        self.factor = 1
        """The factor by which this member waits longer for others."""
        self.lateness = Histogram()
        """How late timers fired."""
        self.behind = 0
        """When a timer last fired late; 0 when an answer came since. A process that is late for its
        timers is late for datagrams too: answers may lie unread in its socket."""

    def better(self) -> None:
        """An answer came in time."""
        self.behind = 0
        if self.score:
            self._set(self.score - 1)

    def worse(self, by: int = 1) -> None:
        """There was a sign that this member is slow or cut off."""
        self._set(min(self._limit, self.score + by))

    def _set(self, score: int) -> None:
        self.score = score
        self.factor = 1 + score

    def woken(self, due: int, now: int) -> None:
        """Timers fire now; the first of them was set for `due`."""
        if now >= due:  # else the driver had another reason to wake this member
            self.lateness.add(now - due)
        if self._late and now - due > self._late:
            self.behind = now

    def late(self, due: int, now: int, waited: int) -> bool:
        """Whether a timer that was set for `due`, after a wait, fires so late that missing answers
        prove nothing about other members. It then raises the score of this one.
        """
        if not self._late or now - due <= max(self._late, waited // 4):
            return False
        self.worse()
        return True
