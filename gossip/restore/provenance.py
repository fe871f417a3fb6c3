"""Determines where a backup comes from, and which entries it may remove without permission.

Suppose that a backup of the production member P is restored on the test member T, where someone
repairs `prices` and deletes `orders`. T's backup is then restored on P, to bring the repair back.
The obvious design merges it like the state of any peer. But T has seen P's orders and no longer has
them, which is how a CRDT represents a delete, so production loses its orders. Ignoring all deletes
of other clusters fails too: a standby that restores P's backup every night would never shrink.

The difference is who wrote the entry. P's backup may delete P's writes anywhere, whereas T's backup
needs permission (`allow_removals`) to delete them on P. Each write names its *replica*, the process
that made it, and each cluster records the replicas that it has *imported* from other clusters. A
cluster that replaces a lost one also *takes over* its replicas, by restoring with `take_rights`.

Does removing an entry need permission?

    The entry's      The backup comes from (`Source`)
    replica is       THIS_CLUSTER   COPY                             OTHER_CLUSTER
    --------------   ------------   ------------------------------   ------------------------------
    Local            No             Yes                              If the backup lacks the write
    Taken over       No             Unless it is taken over again    Unless it is taken over again
    Only imported    No             If the copy only imported it     No

A replica is *local* if it ran in this cluster. It is *taken over again* if this restore also uses
`take_rights`, and the backup comes from the cluster in which the replica ran, or from a lost
cluster that had itself taken the replica over.

Clusters have no ID, and several may share a name and a secret, so the source is inferred from the
members and replicas that the backup mentions.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import Enum, auto

from coterie.crdt import CausalContext, Store
from coterie.crdt.core.context import original_replica
from coterie.crdt.core.fragment import Entry
from coterie.gossip.identity import directory_id
from coterie.gossip.member import LEFT, Claim, replica_name
from coterie.gossip.peer import Peer

from .imports import Imports


class Source(Enum):
    """The cluster in which a backup was taken."""

    THIS_CLUSTER = auto()
    COPY = auto()
    """A cluster that has this cluster's data from a backup or a copied disk, as T has P's."""
    OTHER_CLUSTER = auto()
    """Any other cluster, such as the primary from the viewpoint of its standby."""


def known_members(peer: Peer) -> list[Claim]:
    """Return the claims of all members that `peer` knows, whether or not they are running."""
    membership = peer.components.shared.membership
    # The restored claims are of members that are remembered, but absent from the member table.
    return [membership.me, *membership.claims(), *membership.restored_claims.values()]


class Provenance:
    """The relation between a backup and this cluster.

    Args:
        claims: The result of `known_members`.
        backup_context: The causal context of the backup.
        manifest: The epoch of each member that was running when the backup was taken, by the ID of
            its data directory. An epoch grows with each restart. Old backups have no manifest.
        backup_imports: What the backup's cluster had imported.
        is_takeover: Whether the restore declares that this cluster replaces the backup's cluster.
    """

    def __init__(
        self,
        store: Store,
        claims: Sequence[Claim],
        backup_context: CausalContext,
        manifest: Mapping[str, int],
        backup_imports: Imports,
        *,
        is_takeover: bool,
    ) -> None:
        self._store = store
        self._imports = Imports.load(store)
        """What this cluster had imported before this restore."""
        self._backup_imports = backup_imports
        self._is_takeover = is_takeover

        # The evidence, as sets of replica IDs. "There" is the cluster that took the backup.
        self._members = {replica_name(claim.extensions) for claim in claims}
        """The latest replica of each known member of this cluster."""
        self._known_there = _replicas_in(backup_context) | backup_imports.replicas
        """The replicas that ran there, or that were imported there."""
        self._ran_there = self._known_there - backup_imports.replicas
        self._newer_there = {replica for replica, _, _ in backup_context.beyond(store.context)}
        """The replicas of which the backup has writes that this member lacks."""
        self._ran_here = self._find_local_replicas(has_manifest=bool(manifest))

        # The conclusions.
        self.source = (
            self._source_by_manifest(claims, manifest) if manifest else self._source_by_replicas()
        )
        self._is_from_replaced_cluster = self._has_replaced_backup_cluster()
        self._new_imports = self._find_new_imports()
        remaining = {replica_name(claim.extensions) for claim in claims if claim.state is not LEFT}
        self.is_member_behind = _overlap(remaining, self._newer_there)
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
        # A writer has the form `replica[shard suffix][alias suffix]`, and all replica IDs have the
        # same length. A selective restore adds the alias suffix, which the backup therefore lacks.
        replica = writer[: len(self._store.replica)]
        is_from_copy = self.source is Source.COPY
        is_imported = replica in self._imports.replicas or replica in self._new_imports.replicas
        if not is_imported:
            # Row "Local". A backup can remove a write that it lacks, for example if it brings an
            # expired deadline for the whole name (`Node.expire`).
            backup_lacks_write = (original_replica(writer), counter) not in backup_context
            return is_from_copy or backup_lacks_write
        if replica in self._imports.taken_over:
            # Row "Taken over".
            return not self._is_taken_over_again(replica)
        # Row "Only imported". This cluster may have been rebuilt from a backup without a takeover,
        # and so needs protection from its copies. But a copy that has taken over is the primary.
        theirs = self._backup_imports
        is_only_imported_there = replica in theirs.replicas and replica not in theirs.taken_over
        return is_from_copy and is_only_imported_there

    def _is_taken_over_again(self, replica: str) -> bool:
        """Return whether this restore is a takeover of the cluster that `replica` belonged to."""
        # If B replaced A, and this cluster replaced B, then B's backups speak for A's replicas too.
        was_inherited = (
            self._is_from_replaced_cluster and replica in self._backup_imports.taken_over
        )
        return self._is_takeover and (replica in self._ran_there or was_inherited)

    # Where the backup comes from. In each list of rules, the first match decides.

    def _source_by_manifest(self, claims: Sequence[Claim], manifest: Mapping[str, int]) -> Source:
        epochs = [
            (saved, claim.epoch)
            for claim in claims
            if (saved := manifest.get(directory_id(claim.key)))
        ]
        names_current_run = any(saved == current for saved, current in epochs)
        names_earlier_run = any(saved < current for saved, current in epochs)
        has_only_local_writers = self._ran_there <= self._ran_here
        owned = self._ran_here | self._imports.taken_over
        return _first_match(
            # The backup was taken beside a process that is still a member here.
            (names_current_run, Source.THIS_CLUSTER),
            # That member has restarted since, and the backup's cluster had no unknown process.
            (names_earlier_run and has_only_local_writers, Source.THIS_CLUSTER),
            # A known directory with an unknown run or unknown writers is a copied directory.
            (bool(epochs), Source.COPY),
            # An unknown cluster has the writes of a member, or has imported this cluster's data.
            (_overlap(self._members, self._known_there), Source.COPY),
            (_overlap(owned, self._backup_imports.replicas), Source.COPY),
        )

    def _source_by_replicas(self) -> Source:
        """Classify a backup of release 0.4.0 or earlier, which has no manifest."""
        newer = self._newer_there
        return _first_match(
            # Everything that the backup would add was written by this cluster's members.
            (bool(newer) and newer <= self._members, Source.THIS_CLUSTER),
            # This may also be this cluster's own backup, but `COPY` is the safe guess.
            (_overlap(self._ran_here, self._known_there), Source.COPY),
        )

    def _find_local_replicas(self, *, has_manifest: bool) -> set[str]:
        """Return the replicas of this cluster's present and former processes.

        Old releases recorded no imports, so the replicas that they restored appear to be local. An
        old backup exposes this if it has newer writes of such a replica, but no write of any known
        member. The backup's replicas must then have run in another cluster.
        """
        local = self._members | (_replicas_in(self._store.context) - self._imports.replicas)
        has_member_writes = _overlap(self._members, self._known_there)
        if not has_manifest and _overlap(local, self._newer_there) and not has_member_writes:
            return local - self._known_there
        return local

    def _has_replaced_backup_cluster(self) -> bool:
        """Return whether the backup is from a lost cluster that this cluster took over earlier."""
        has_local_writes = _overlap(self._ran_here, self._known_there)
        return _overlap(self._ran_there, self._imports.taken_over) and not has_local_writes

    # What to record for later restores.

    def _find_new_imports(self) -> Imports:
        old, new = self._imports, Imports()
        if not self.is_own:
            new.replicas = self._known_there - self._ran_here - old.replicas
        # A takeover extends to the processes that appear only in the lost cluster's later backups.
        if self._is_takeover or self._is_from_replaced_cluster:
            imported = old.replicas | new.replicas
            new.taken_over = (self._known_there & imported) - old.taken_over
        return new

    def record_imports(self) -> None:
        """Record the replicas that the backup brings into this cluster, and any takeover."""
        self._new_imports.add_to(self._store)


def _first_match(*rules: tuple[bool, Source]) -> Source:
    """Return the source of the first rule that applies, or else `OTHER_CLUSTER`."""
    return next((source for applies, source in rules if applies), Source.OTHER_CLUSTER)


def _overlap(left: set[str], right: set[str]) -> bool:
    return not left.isdisjoint(right)


def _replicas_in(context: CausalContext) -> set[str]:
    """Return the replicas in `context`, without the suffixes that a selective restore adds."""
    return {original_replica(replica) for replica, _, _ in context.spans()}
