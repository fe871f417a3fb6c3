"""Finds out when a queue is empty, and this member has everything that its jobs have written.

A job is removed only after one other member has its writes, so a third member can see the removal
first. The missing writes then are a gap in that member's causal context. A gap is not always
filled, because its writes may have died with their writer. The wait therefore also ends once every
running member has shown that it has nothing more.
"""

from coterie.crdt import CausalContext, LWWMap, Store
from coterie.gossip.members.membership import Membership
from coterie.gossip.replication.replication import Replication
from coterie.gossip.timing import MILLISECOND

REQUEST_INTERVAL_NS = 200 * MILLISECOND


class Drain:
    """One wait for the queue `name`."""

    def __init__(
        self, name: str, store: Store, membership: Membership, replication: Replication
    ) -> None:
        self._name = name
        self._store = store
        self._membership = membership
        self._replication = replication
        self._seen_when_empty: CausalContext | None = None
        self._next_request_at = 0

    def poll(self, now: int) -> bool:
        """Return whether the queue is drained, and otherwise ask for what may be missing."""
        store = self._store
        if store.open(self._name, LWWMap):
            self._seen_when_empty = None
            return False
        if not (store.context.gap_count or store.extra_contexts):
            return True
        if self._seen_when_empty is None:
            self._seen_when_empty = store.context.copy()
        is_caught_up_with = self._replication.stability.poll_caught_up_with
        names = (member.name for member in self._membership.full_others())
        ahead = [name for name in names if not is_caught_up_with(name, self._seen_when_empty)]
        if ahead and now >= self._next_request_at:
            self._next_request_at = now + REQUEST_INTERVAL_NS
            self._replication.request_contexts(now, ahead)
        return not ahead
