"""Tracks whether this member has the data of an established cluster.

To an empty member, a first start and an outage look the same, so no timeout can tell them apart.
With `bootstrap` off, the operator states that a cluster exists. The member then stays unready until
it has proof that it has that cluster's data. The proof is committed together with the data, because
its source may be gone after a restart.
"""

from coterie.crdt import CausalContext, Store
from coterie.gossip.persistence import Persistence

MAX_GOALS = 64


class ClusterData:
    """Whether this member was once ready, or has all the data of a member that was."""

    def __init__(self, store: Store, persistence: Persistence, *, bootstrap: bool | None) -> None:
        self._store = store
        self._persistence = persistence
        self.bootstrap = bootstrap
        """The setting. With None, `search.py` decides from the hosts that answer."""
        self.may_found = bootstrap is not False
        self._is_complete = persistence.was_ready
        self._has_handoff = False
        """Whether a leaver has handed off such data. The leaver may have been starting, with an old
        directory, so the handoff does not end the search (`search.py`).
        """
        self._goals: dict[str, CausalContext] = {}
        """The data of each ready member or directory. Any one of these goals is enough."""

    def add_goal(self, source: str, context: CausalContext) -> None:
        """Record that the member or directory `source` has the data, which is `context`."""
        if not self._is_complete:
            self._goals[source] = context
            if len(self._goals) > MAX_GOALS:
                del self._goals[next(iter(self._goals))]

    def has_goal(self, source: str) -> bool:
        return source in self._goals

    def on_handoff(self) -> None:
        """Record that the store covers the handoff or snapshot of a member that had the data."""
        if not self.has_data():
            self._persistence.save_readiness()
        self._has_handoff = True

    def has_data(self) -> bool:
        """Return whether the data is here, counting a handoff too."""
        return self._has_handoff or self.is_complete()

    def mark_complete(self) -> None:
        if not self._is_complete:
            self._persistence.save_readiness()
        self._is_complete = True
        self._goals.clear()

    def is_complete(self) -> bool:
        """Return whether the data is here. Once true, the result stays true."""
        if any(map(self._store.context.covers, self._goals.values())):
            self.mark_complete()
        return self._is_complete

    def wait_reason(self) -> str | None:
        """Return why this member must not become ready, or None if it may."""
        if self.may_found or self.has_data():
            return None
        return "`bootstrap` is false, so it needs the data of a ready member"
