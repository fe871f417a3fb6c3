"""Dedicated gossip rounds, which supplement the rumors piggybacked on regular traffic.

While rumors are queued, they are sent to a few random members every gossip interval. Urgent updates
(a known member is suspected, fails, recovers, changes or leaves) are sent immediately, and every
receiver forwards them immediately. The periodic rounds then only serve members that the urgent
rounds missed.

Reference: SWIM, section 4.1. The separate gossip interval comes from memberlist. Urgent rounds are
specific to coterie.
"""

from coterie.gossip.peer_context import PeerContext
from coterie.gossip.timing import MILLISECOND

URGENT_INTERVAL_NS = 20 * MILLISECOND
"""Minimum time between urgent rounds, which limits the traffic during a storm of updates."""

URGENT_ROUNDS = 3
"""Number of urgent rounds after the first. Together the rounds use up a rumor's retransmit limit,
so even in a large cluster a member rarely has to wait for the next gossip interval.
"""


class Dissemination:
    """Gossips queued rumors to random members."""

    def __init__(self, shared: PeerContext) -> None:
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(Dissemination)
        self._random = shared.random.stream("dissemination")
        self._outbox = shared.outbox
        self._work = shared.work
        self._last_round_at = -URGENT_INTERVAL_NS
        self._urgent_rounds = 0

    def schedule(self, now: int) -> None:
        """Schedule a gossip round if rumors are queued. Urgent updates skip the gossip interval."""
        if not self._membership.rumors:
            return
        is_urgent = self._membership.has_urgent_updates
        self._membership.has_urgent_updates = False
        if not self._membership.others():
            return
        if is_urgent:
            self._urgent_rounds = URGENT_ROUNDS
            due = max(now, self._last_round_at + URGENT_INTERVAL_NS)
            self._timers.set("gossip", due, self._gossip)
        elif "gossip" not in self._timers:
            self._timers.set("gossip", now + self._timing.gossip_interval, self._gossip)

    def _gossip(self, now: int) -> None:
        self._last_round_at = now
        others = self._membership.others()
        for other in self._random.sample(others, min(self._timing.gossip_fanout, len(others))):
            if self._membership.rumors:
                self._outbox.send(other)
        if self._urgent_rounds and self._membership.rumors:
            self._urgent_rounds -= 1
            self._timers.set("gossip", now + URGENT_INTERVAL_NS, self._gossip)
        # Have `schedule` set up a periodic round for the remaining rumors.
        self._work.add("dissemination")
