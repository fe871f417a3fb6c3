"""Delays readiness until the rights that this member has lent are back.

An heir returns rights only to a member that has caught up. If that member reported readiness at the
same moment, its first sales after every restart would fail.
"""

from __future__ import annotations

from collections.abc import Iterable

from coterie.crdt import BoundedCounter
from coterie.gossip.identity import directory_id
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.timing import MILLISECOND, SECOND

RETURN_TIMEOUT_NS = SECOND
"""Limits the wait, because the heir may be stopped, cut off, or of release 0.7.0."""

POLL_INTERVAL_NS = 10 * MILLISECOND


class ReturnWait:
    """Polls counters until no other replica holds rights of this member's data directory."""

    def __init__(self, shared: PeerContext) -> None:
        self._membership = shared.membership
        self._timers = shared.timers.scope(ReturnWait)
        self._counters: list[BoundedCounter] = []
        """The counters in which rights may still return."""
        self._deadline: int | None = None

    @property
    def is_active(self) -> bool:
        return bool(self._counters)

    def start(self, counters: Iterable[BoundedCounter]) -> None:
        self._counters = list(counters)
        self._discard_returned()
        if self._counters:
            self._timers.set("poll", 0, self._poll)

    def _poll(self, now: int) -> None:
        if self._deadline is None:
            self._deadline = now + RETURN_TIMEOUT_NS
        if now >= self._deadline:
            self._counters = []
        self._discard_returned()
        if self._counters:
            self._timers.set("poll", now + POLL_INTERVAL_NS, self._poll)

    def _discard_returned(self) -> None:
        owner = directory_id(self._membership.me.key)
        while self._counters and not self._counters[-1]._awaits_return(owner):
            self._counters.pop()
