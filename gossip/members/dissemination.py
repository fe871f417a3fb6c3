"""Dissemination: datagrams that are sent for news alone, beside the rumors that ride on others.

While there is news, it goes to a few random members every gossip interval. Urgent news, that a
member is suspected, failed, recovered, changed or leaves, is sent at once, and each receiver passes
it on at once. The regular interval then only serves members that this did not reach.

Reference: SWIM, section 4.1; a separate gossip tick is memberlist's; urgent rounds are ours.
"""

from __future__ import annotations

from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import MILLISECOND

URGENT_INTERVAL = 20 * MILLISECOND
"""The least time between two urgent rounds of one member: against storms of news."""

URGENT_ROUNDS = 3
"""The urgent rounds that follow the first. Together they use up the times that a rumor is sent, so
in a large cluster a member is rarely left out until the next gossip interval."""


class Dissemination:
    """Sends rumors to random members."""

    def __init__(self, shared: Shared) -> None:
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(Dissemination)
        self._random = shared.random.stream("dissemination")
        self._outbox = shared.outbox
        self._work = shared.work
        self._latest = -URGENT_INTERVAL
        self._urgent_rounds = 0

    def schedule(self, now: int) -> None:
        """Schedule a round if there is news, at once if it is urgent."""
        if not self._membership.rumors:
            return
        urgent, self._membership.urgent = self._membership.urgent, False
        if not self._membership.others():
            return
        if urgent:
            self._urgent_rounds = URGENT_ROUNDS
            self._timers.set("gossip", max(now, self._latest + URGENT_INTERVAL), self._gossip)
        elif "gossip" not in self._timers:
            self._timers.set("gossip", now + self._timing.gossip_interval, self._gossip)

    def _gossip(self, now: int) -> None:
        self._latest = now
        others = self._membership.others()
        for other in self._random.sample(others, min(self._timing.gossip_fanout, len(others))):
            if self._membership.rumors:
                self._outbox.send(other)
        if self._urgent_rounds and self._membership.rumors:
            self._urgent_rounds -= 1
            self._timers.set("gossip", now + URGENT_INTERVAL, self._gossip)
        self._work.add("news")  # what is left waits for the next interval
