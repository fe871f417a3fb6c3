"""Delays the takeover of a lane that only this member's own directory has to confirm.

Suppose that A counts to 100 and parks its lane, and that an operator takes a snapshot. A restarts,
B joins, and A adds 5. Restored from the snapshot, A knows nothing of B. If A took the lane at once
and added 3, the merge would keep 105. A member with a fixed port therefore gives its cluster time
to find it, and increments in its default lane meanwhile.

That would add a part to the counters of a single member at every restart. If no other member has
seen these early parts, `Lanes` therefore moves their totals into the lane after the takeover.
"""

from __future__ import annotations

from collections.abc import Callable

from coterie.gossip.peer_context import PeerContext
from coterie.gossip.timing import MILLISECOND, SECOND

CONTACT_WAIT_NS = 3 * SECOND // 2
"""How long it can take a running cluster to contact a member at its former address."""

POLL_INTERVAL_NS = 100 * MILLISECOND


class TakeoverDelay:
    """Decides when a starting member knows enough to take over such a lane.

    Args:
        has_data_of: Returns whether this member has caught up with the named member.
    """

    def __init__(self, shared: PeerContext, has_data_of: Callable[[str], bool]) -> None:
        self._shared = shared
        self._timers = shared.timers.scope(TakeoverDelay)
        self._has_data_of = has_data_of
        self._deadline = 0

    @property
    def is_active(self) -> bool:
        return "poll" in self._timers

    def start(self, now: int) -> None:
        self._deadline = now + CONTACT_WAIT_NS
        self.check(now)

    def check(self, now: int) -> None:
        """End the delay, or schedule the next check."""
        if self._is_over(now):
            self._timers.stop("poll")
            self._shared.work.add("lanes")
        elif now < self._deadline:
            self._timers.set("poll", min(now + POLL_INTERVAL_NS, self._deadline), self.check)
        else:
            self._timers.set("poll", now + self._shared.timing.probe_interval, self.check)

    def _is_over(self, now: int) -> bool:
        membership = self._shared.membership
        others = membership.full_others()
        if not others:
            # A datagram of an unknown session shows that some member knew the previous process.
            return now >= self._deadline and not self._shared.drops.get("unpaired")
        if not all(self._has_data_of(other.name) for other in others):
            return False
        # A member that started after this member may not have found the cluster either.
        return now >= self._deadline or any(other.epoch < membership.me.epoch for other in others)
