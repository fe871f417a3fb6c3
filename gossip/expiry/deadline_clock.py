"""Compares the deadlines of names with a clock that may be wrong.

The local clock suffices to hide an expired name, because hiding can be undone. A removal needs
certainty, which comes from the clocks of other members.

If this process set a deadline while its clock was an hour behind, the deadline is an hour early.
Once the clock has been set right, `correction` returns that hour.
"""

from typing import Protocol

from coterie.crdt import Store
from coterie.crdt.core.fragment import PAYLOAD, Write, dot_of
from coterie.gossip.timing import MILLISECOND

from .deadlines import due_at
from .entry_expiry import OVERDUE_THRESHOLD_NS, EntryExpiry


class DeadlineClock(Protocol):
    """What a member knows about the time."""

    def time_left(self, deadline: Write) -> int:
        """Return the nanoseconds until `deadline` on the local clock, which may be wrong."""

    def correction(self, deadline: Write) -> int:
        """Return how far `deadline` must move, because this process set it with a wrong clock."""

    def has_certainly_passed(self, deadline: Write) -> bool: ...

    def is_certainly_ahead(self, deadline: Write) -> bool: ...


class ClusterDeadlineClock:
    """The `DeadlineClock` of a peer. `expiry` tracks clock steps and the time of other members."""

    def __init__(self, store: Store, expiry: EntryExpiry) -> None:
        self._now = store.clock.current_time
        self._expiry = expiry

    def time_left(self, deadline: Write) -> int:
        # Reading the clock may reveal that it has jumped, so it must precede the correction.
        left: int = deadline[PAYLOAD] * MILLISECOND - self._now()
        return left + self.correction(deadline) if self._expiry.has_clock_steps else left

    def correction(self, deadline: Write) -> int:
        return self._expiry.correction(dot_of(deadline)) if self._expiry.has_clock_steps else 0

    def has_certainly_passed(self, deadline: Write) -> bool:
        at = due_at(deadline) + max(0, self.correction(deadline))
        return self._expiry.has_expired(at, dot_of(deadline))

    def is_certainly_ahead(self, deadline: Write) -> bool:
        """Return whether `deadline` is ahead by a safe margin, on a clock that others confirm."""
        return self.time_left(deadline) > OVERDUE_THRESHOLD_NS and self._expiry.is_time_confirmed
