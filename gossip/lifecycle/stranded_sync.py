"""Ends an interrupted restore or range sync on a member that is alone.

Until such a merge ends, the store collects none of its tombstones and frees no expired name, and no
erasure completes. Normally a range sync with any other member ends the merge. But suppose that the
only member is killed during a restore, or that the source of a new member is destroyed. Waiting for
another member would then take forever.

The member therefore keeps the writes that it has, as it would after a sync with an empty member.
The missing updates do not count as seen, so a repeated restore or a returning source delivers them.
"""

from coterie.crdt import Store
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.replication.replication import Replication


class StrandedSync:
    """Ends the store's unfinished range sync once no member is left to continue it."""

    def __init__(self, shared: PeerContext, store: Store, replication: Replication) -> None:
        self._shared = shared
        self._store = store
        self._replication = replication
        self._partial_sync: int | None = None
        """The store's `completed_syncs` when this member last had only part of a merge."""

    @property
    def has_partial_data(self) -> bool:
        """Whether the latest merge stopped with part of its data, and this member is alone."""
        is_latest = self._partial_sync == self._store.range_merger.completed_syncs
        return is_latest and not self._shared.membership.full_others()

    def run_pending(self, now: int) -> None:
        """End the unfinished sync, unless it is running or a member may still continue it."""
        shared = self._shared
        stability = self._replication.stability
        if self._replication.range_sync_client.is_syncing or not shared.has_caught_up:
            return
        # Ending the sync early would be safe, but would leave needless gaps in the causal context.
        if shared.membership.others():
            return
        if stability.waits.poll_any_awaited(now):
            # The absent members may never return, and they lack the rest of a backup anyway.
            if self._store.extra_contexts and not self.has_partial_data:
                self._report(now)
            return
        self._store.abort_open_batch()
        if self._store.range_merger.finish_without_peer():
            self._report(now)
        stability.schedule_truncation(now)

    def _report(self, now: int) -> None:
        self._partial_sync = self._store.range_merger.completed_syncs
        self._shared.warnings.warn("data partial", now)
