"""Determines whether other members have the application data of a leaving member.

A causal context also covers the protocol's internal records, and the leave itself writes such
records. If the checks compared only contexts, a member without application data would delay its
leave for an unreachable member, and then report data loss. The checks therefore examine the keys of
the updates, and ignore the internal keys.
"""

from coterie.crdt import CausalContext, Store
from coterie.crdt.core.context import MAX_COUNTER
from coterie.crdt.store.formats import INTERNAL_KEY_PREFIX
from coterie.gossip.member import Claim, has_disk, replica_name
from coterie.gossip.members.membership import Membership
from coterie.gossip.replication.replication import Replication


class DataCopies:
    """Compares the store with the known data of running, failed and stopped members."""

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
        """Return whether `context` lacks part of `goal` and may also lack application data."""
        if context.covers(goal):
            return False
        if self._store.needs_range_sync(context):
            # Some missing updates are no longer in the log, so their keys are unknown.
            return self.has_application_data()
        keys, has_more = self._store.missing_updates(context)
        return has_more or not all(key.startswith(INTERNAL_KEY_PREFIX) for key in keys)

    def has_unique_data(self, goal: CausalContext, others: list[Claim]) -> bool:
        """Return whether `goal` has application writes that every member in `others` may lack."""
        contexts = [self._replication.seen_by(other.name) for other in others]
        if known_contexts := [context for context in contexts if context is not None]:
            # A running process has its own writes, even if it has not acknowledged them.
            authors = {replica_name(other.extensions) for other in others}
            all_their_dots = CausalContext((author, 1, MAX_COUNTER) for author in sorted(authors))
            replicated = all_their_dots.common(self._store.context)
            for context in known_contexts:
                replicated.merge(context)
            return self.is_missing_data(replicated, goal)
        # No running member has reported its updates, but a failed member may have some of the data.
        if self.may_failed_member_have_data():
            return self.may_failed_member_lack_data()
        return self.has_application_data()

    # Members that have failed or left.

    def may_failed_member_have_data(self) -> bool:
        """Return whether a failed full member may still have any data.

        A closed port shows that the member's process has exited and lost its memory. A member with
        a closed port therefore counts only if the member has a disk.
        """
        failed = (member for member in self._membership.failed() if not member.is_observer)
        return any(has_disk(member.extensions) or not member.refused for member in failed)

    def may_failed_member_lack_data(self) -> bool:
        """Return whether a failed member may lack application data.

        The log normally retains the key of every update that a failed member lacks, so this method
        searches the log for application keys.
        """
        if self._replication.stability.has_log_gaps():
            return self.has_application_data()
        # The keys of the updates that arrived in bulk are in the log's compacted segments.
        segments = (segment.keys.values() for segment in self._store.update_log.compacted.segments)
        parts = [*(updates.values() for updates in self._store.log.values()), *segments]
        keys = (key for part in parts for key in part)
        return not all(key.startswith(INTERNAL_KEY_PREFIX) for key in keys)

    def on_member_stopped(self, name: str) -> None:
        """Record which updates are on the disk of member `name`.

        Call this method before `Replication` discards the member's causal context.
        """
        progress = self._replication.progress.by_name.get(name)
        if progress and progress.has_disk and not has_disk(self._membership.me.extensions):
            self._on_stopped_disks.merge(progress.seen)

    def is_on_stopped_disks(self) -> bool:
        """Return whether the disks of stopped members have every live application write."""
        return all(
            (replica, counter) in self._on_stopped_disks
            for key, entry in self._store.entries.items()
            if not key.startswith(INTERNAL_KEY_PREFIX)
            for _, replica, counter, _ in entry
        )
