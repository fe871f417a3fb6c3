"""Tells a leaving member whether the application's data exists anywhere else.

A causal context also counts the protocol's own records, and a leave itself writes some. If those
counted here, a member with an empty store would delay its leave for an unreachable member, and then
report a loss. These checks therefore look at the keys of the updates, and ignore the internal keys.
"""

from __future__ import annotations

from coterie.crdt import CausalContext, Store
from coterie.crdt.core.context import MAX_COUNTER
from coterie.crdt.store.formats import INTERNAL_KEY_PREFIX
from coterie.gossip.member import Claim, has_disk, replica_name
from coterie.gossip.members.membership import Membership
from coterie.gossip.replication.replication import Replication


class DataCopies:
    """Compares the store with what the running, failed and stopped members are known to have."""

    def __init__(self, membership: Membership, store: Store, replication: Replication) -> None:
        self._membership = membership
        self._store = store
        self._replication = replication
        self._on_stopped_disks = CausalContext()
        """The updates that members with a disk had when they failed or left."""

    # Running members.

    def has_application_data(self) -> bool:
        return any(self._store.types())

    def is_missing_data(self, context: CausalContext, goal: CausalContext) -> bool:
        """Return whether a member with `context` lacks part of `goal`, and application data."""
        if context.covers(goal):
            return False
        if self._store.needs_range_sync(context):
            # The log does not reach back far enough to tell which keys the member lacks.
            return self.has_application_data()
        keys, has_more = self._store.missing_updates(context)
        return has_more or not all(key.startswith(INTERNAL_KEY_PREFIX) for key in keys)

    def has_unique_data(self, goal: CausalContext, others: list[Claim]) -> bool:
        """Return whether `goal` has writes of the application that all of `others` may lack."""
        contexts = [self._replication.seen_by(other.name) for other in others]
        if known_contexts := [context for context in contexts if context is not None]:
            # A running process has its own writes, even if it has not acknowledged them.
            authors = {replica_name(other.extensions) for other in others}
            all_their_dots = CausalContext((author, 1, MAX_COUNTER) for author in sorted(authors))
            replicated = all_their_dots.common(self._store.context)
            for context in known_contexts:
                replicated.merge(context)
            return self.is_missing_data(replicated, goal)
        # No running member has reported its updates, but a failed member may have some of them.
        if self.may_failed_member_have_data():
            return self.may_failed_member_lack_data()
        return self.has_application_data()

    # Members that have failed or left.

    def may_failed_member_have_data(self) -> bool:
        """Return whether a failed full member may still have any data.

        A closed port shows that a process has exited, so such a member counts only with a disk.
        """
        failed = (member for member in self._membership.failed() if not member.is_observer)
        return any(has_disk(member.extensions) or not member.refused for member in failed)

    def may_failed_member_lack_data(self) -> bool:
        """Return whether a failed member may lack application data.

        The log normally keeps all updates that a failed member lacks, and tells their keys.
        """
        if self._replication.stability.has_log_gaps():
            return self.has_application_data()
        # The keys of the updates that arrived in bulk are in the log's compacted segments.
        segments = (segment.keys.values() for segment in self._store.update_log.compacted.segments)
        parts = [*(updates.values() for updates in self._store.log.values()), *segments]
        keys = (key for part in parts for key in part)
        return not all(key.startswith(INTERNAL_KEY_PREFIX) for key in keys)

    def on_member_stopped(self, name: str) -> None:
        """Record the updates on the disk of member `name`, before replication forgets them."""
        progress = self._replication.progress.by_name.get(name)
        if progress and progress.has_disk and not has_disk(self._membership.me.extensions):
            self._on_stopped_disks.merge(progress.seen)

    def is_on_stopped_disks(self) -> bool:
        """Return whether the disks of stopped members have every live write of the application."""
        return all(
            (replica, counter) in self._on_stopped_disks
            for key, entry in self._store.entries.items()
            if not key.startswith(INTERNAL_KEY_PREFIX)
            for _, replica, counter, _ in entry
        )
