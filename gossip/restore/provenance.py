"""Decides which entries a backup may remove without permission.

Suppose that a backup of the production member P is restored on the test member T, where someone
repairs `prices` and deletes `orders`. T's backup is then restored on P, to bring the repair back.
The obvious design merges it like the state of any peer. But T has seen P's orders and no longer has
them, which is how a CRDT represents a delete, so production loses its orders. Ignoring all deletes
of other clusters fails too: a standby that restores P's backup every night would never shrink.

The difference is who wrote the entry. P's backup may delete P's writes anywhere, whereas T's backup
needs permission (`allow_removals`) to delete them on P. Each write names its replica, and each
cluster records the replicas that it has imported (`members/imports.py`). A cluster that replaces a
lost one also takes over its replicas, by restoring with `take_rights`.

Does removing an entry need permission? The column "A copy" is for a cluster that has this cluster's
data, as T has P's data.

    The entry's      The backup comes from
    replica          This cluster   A copy                           Another cluster
    --------------   ------------   ------------------------------   ------------------------------
    Ran here         No             Yes                              If the backup lacks the write
    Taken over       No             Yes (1)                          Yes (1)
    Only imported    No             If the copy only imported it     No

(1) Except if this restore uses `take_rights` too, with another backup of the lost cluster.
"""

from collections.abc import Mapping, Sequence
from functools import cached_property

from coterie.crdt import CausalContext, Store
from coterie.crdt.core.context import original_replica
from coterie.crdt.core.fragment import Entry
from coterie.gossip.member import LEFT, Claim
from coterie.gossip.members.imports import Imports
from coterie.gossip.peer import Peer

from .backup_source import Replicas, Source, replicas_of, source_by_manifest
from .old_backups import source_without_manifest, without_unrecorded_imports


def known_members(peer: Peer) -> list[Claim]:
    """Return the claims of all members that `peer` knows, whether or not they are running."""
    membership = peer.components.membership
    # The restored claims are of members that are remembered, but missing from the member table.
    return [membership.me, *membership.claims(), *membership.restored_claims.values()]


class Provenance:
    """The relation between this cluster ("here") and the cluster that took a backup ("there").

    Args:
        members: The result of `known_members`.
        backup_context: The causal context of the backup.
        manifest: Identifies the members that were running there. Old backups have no manifest.
        backup_imports: What the backup's cluster had imported.
        is_takeover: Whether this restore uses `take_rights`.
    """

    def __init__(
        self,
        store: Store,
        members: Sequence[Claim],
        backup_context: CausalContext,
        manifest: Mapping[str, int],
        backup_imports: Imports,
        *,
        is_takeover: bool,
    ) -> None:
        self._store = store
        self._is_takeover = is_takeover

        # Each cluster has these sets of replicas:
        #
        #     ran          Its own present and former processes.
        #     imported     The processes of other clusters, whose writes came with a backup.
        #     taken_over   The part of `imported` that ran in the lost clusters that it replaces.
        #     known        The union of `ran` and `imported`.
        there = Replicas.of(backup_context, backup_imports)
        here = Replicas.of(store.context, Imports.load(store))
        # A member that has not written anything is missing from the context.
        here.ran.update(replicas_of(members))
        # The backup has writes of these replicas that this member lacks.
        ahead = {replica for replica, _, _ in backup_context.beyond(store.context)}
        if manifest:
            self.source = source_by_manifest(here, there, members, manifest)
        else:
            # Old releases recorded no imports, so some of `here.ran` may really have run there.
            here = without_unrecorded_imports(here, there, members, ahead)
            self.source = source_without_manifest(here, there, members, ahead)
        self._here = here
        self._there = there

        self._new_imports = self._find_new_imports()
        current_members = [member for member in members if member.state is not LEFT]
        self.is_member_behind = not ahead.isdisjoint(replicas_of(current_members))
        """Whether the backup has seen writes of this cluster that this member has not."""

    @property
    def is_own(self) -> bool:
        return self.source is Source.THIS_CLUSTER

    # Which removals need permission: the table in the module docstring.

    def is_protected(self, live: Entry, backup_context: CausalContext) -> bool:
        """Return whether removing the writes `live` needs permission.

        `backup_context` is the saved context of the store or the shard that holds the writes.
        """
        return not self.is_own and any(
            self._is_write_protected(writer, counter, backup_context)
            for _, writer, counter, _ in live
        )

    def _is_write_protected(self, writer: str, counter: int, backup_context: CausalContext) -> bool:
        here = self._here
        there = self._there
        is_from_copy = self.source is Source.COPY
        # A writer is a replica ID of fixed length, with up to two suffixes. A sharded write has the
        # first suffix. A restore of selected names adds the second, which the backup therefore
        # lacks. `replica` drops both suffixes, and `writer_in_backup` drops only the second.
        replica = writer[: len(self._store.replica)]
        writer_in_backup = original_replica(writer)

        # Row "Ran here". `here.ran` would miss the former members that wrote only to shards.
        is_imported = replica in here.imported or replica in self._new_imports.replicas
        if not is_imported:
            # A backup can remove a write that it lacks, for example if it brings a deadline for the
            # whole name (`Node.expire`) that has passed.
            return is_from_copy or (writer_in_backup, counter) not in backup_context

        # Row "Taken over". This cluster has replaced the lost cluster in which the replica ran, so
        # the write counts as its own. Only another takeover may remove the write, with a backup
        # from that lost cluster, or from a second lost cluster that had inherited the replica.
        if replica in here.taken_over:
            is_inherited = replica in there.taken_over and self._has_replaced_backup_cluster
            return not (self._is_takeover and (replica in there.ran or is_inherited))

        # Row "Only imported". Suppose that P was lost, and that this cluster was rebuilt from P's
        # backup without `take_rights`. T's backup must still not delete P's writes here, unless T
        # has taken P over and is thus the new production.
        return is_from_copy and replica in there.imported and replica not in there.taken_over

    @cached_property
    def _has_replaced_backup_cluster(self) -> bool:
        """Whether the backup is from a lost cluster that an earlier restore took over."""
        here = self._here
        there = self._there
        # The lost cluster cannot know the replicas of its replacement. Only a copy can know them.
        return not there.ran.isdisjoint(here.taken_over) and not there.knows_any(here.ran)

    # What to record for later restores.

    def _find_new_imports(self) -> Imports:
        here = self._here
        there = self._there
        new = Imports()
        if not self.is_own:
            new.replicas = there.known - here.known
        # A takeover extends to the processes that appear only in the lost cluster's later backups.
        if self._is_takeover or self._has_replaced_backup_cluster:
            all_imported = here.imported | new.replicas
            new.taken_over = (there.known & all_imported) - here.taken_over
        return new

    def record_imports(self) -> None:
        """Record the replicas that the backup brings into this cluster, and any takeover."""
        self._new_imports.add_to(self._store)
