"""Chooses the members with which a leaving member exchanges causal contexts.

Each request and each response has a whole context, which grows with the number of writers. One
confirmation completes a handoff, so a leaver in a large cluster first asks only the members that it
polls. These may all be unreachable, so a handoff that takes longer than `Timing.pull_delay` asks
all members at that interval.

A leaver with a disk may therefore not learn that all members have its data. Its handoff record
(`FinalWrites.hand_off`) then lets the other members find that out themselves.
"""

from coterie.crdt import CausalContext
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.replication.replication import Replication

from .handoff import MAX_CONCURRENT_POLLS


class ContextRequests:
    """Sends the context requests of one leave. The caller times the attempts."""

    def __init__(self, shared: PeerContext, replication: Replication) -> None:
        self._membership = shared.membership
        self._interval = shared.timing.pull_delay
        self._replication = replication
        self._ask_all_at: int | None = None
        """When all members are asked next, or None before the first attempt."""
        self._has_asked_all = False
        self._asked: dict[str, CausalContext | None] = {}
        """The members that were asked about the current goal, each with its report at that time."""

    def on_final_writes(self, now: int) -> None:
        """Let the next attempt ask again, because the goal has grown."""
        self._asked.clear()
        if self._has_asked_all:
            self._ask_all_at = now

    def send(self, preferred: set[str], now: int) -> None:
        """Ask the members `preferred`, or all members, unless they have reported all local data."""
        reported_by = self._replication.progress.reported_by
        others = {other.name for other in self._membership.full_others()}
        if self._ask_all_at is None:
            self._ask_all_at = now + self._interval
            # `Departures` protects a leaver's writes only on members that have a context from it.
            preferred = preferred | {name for name in others if reported_by(name) is None}
        if now >= self._ask_all_at or len(others) <= MAX_CONCURRENT_POLLS:
            self._ask_all_at = now + self._interval
            self._has_asked_all = True
            names = others
        else:
            names = {name for name in preferred if not self._is_unanswered(name)}
        names = set(filter(self._replication.has_outdated_report, names))
        self._asked.update({name: reported_by(name) for name in names})
        self._replication.request_contexts(now, names)

    def _is_unanswered(self, name: str) -> bool:
        report = self._replication.progress.reported_by(name)
        return name in self._asked and self._asked[name] is report
