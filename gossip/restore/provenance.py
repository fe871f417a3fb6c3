"""Determines where a backup comes from, and which entries it may remove without permission.

Clusters have no ID, and several may share a name and a secret. A backup is this cluster's *own* if
its manifest names a member that the restoring member knows. Any other backup is *foreign*.

A cluster records the replicas that it imports from foreign backups in an internal map, which its
own backups then contain. All other replicas in its causal context are *native*. A foreign backup is
*derived* from this cluster if it has imported a native replica, like the backup of a scratch
cluster, or if it was taken on a copy of a member's data directory. The backups that a standby
cluster receives are not derived from the standby.

Releases up to 0.4.0 write neither a manifest nor import records. If the remaining evidence is
inconclusive, a backup counts as foreign and derived, so that it cannot remove data by surprise.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from coterie.crdt import CausalContext, LWWMap, Store
from coterie.crdt.backup_join import original_replica
from coterie.crdt.erasure import IMPORTS_MAP
from coterie.crdt.fragment import PAYLOAD, Entry
from coterie.crdt.keys import encode_key
from coterie.crdt.paths import section
from coterie.crdt.store import INTERNAL
from coterie.gossip.identity import directory_id
from coterie.gossip.member import LEFT, Claim, replica_name
from coterie.gossip.peer import Peer

IMPORTS_SECTION = section(b"", INTERNAL + IMPORTS_MAP, LWWMap)

TAKEOVER_KEY = IMPORTS_SECTION + encode_key("takeover")
"""Exists in a cluster that has replaced the source of its imports, and is therefore no standby."""

MAX_RECORD_REPLICAS = 64


def imported_replicas(record: Entry) -> set[str]:
    """Return the replicas in an import record."""
    values = (write[PAYLOAD] for write in record)
    return {replica for value in values if isinstance(value, str) for replica in value.split()}


def known_members(peer: Peer) -> list[Claim]:
    """Return the claims of all members that `peer` knows, whether or not they are running."""
    membership = peer._components.shared.membership
    return [membership.me, *membership.claims(), *membership.restored_claims.values()]


def _replicas_in(spans: Iterable[tuple[str, int, int]]) -> set[str]:
    return {original_replica(replica) for replica, _, _ in spans}


class Provenance:
    """The relation between a backup and this cluster.

    Args:
        claims: The result of `known_members`.
        known: The causal context of the backup.
        authors: The members in the backup's manifest, with their epochs.
        imports: The replicas that the backup's cluster has imported.
    """

    def __init__(
        self,
        store: Store,
        claims: Sequence[Claim],
        known: CausalContext,
        authors: Mapping[str, int],
        imports: set[str],
    ) -> None:
        self._store = store
        self._imported_there = imports
        self._imported_here: set[str] = set()
        for key in store.keys(IMPORTS_SECTION):
            self._imported_here |= imported_replicas(store.entries[key])
        members = {replica_name(claim.extensions) for claim in claims}
        native = members | _replicas_in(store.context.spans()) - self._imported_here
        writers = _replicas_in(known.spans()) | imports
        ahead = {replica for replica, _, _ in known.beyond(store.context)}
        if authors:
            epochs = [
                (saved, claim.epoch)
                for claim in claims
                if (saved := authors.get(directory_id(claim.key)))
            ]
            # A copy of a data directory has the same ID. Its run either has a later epoch than this
            # cluster knows, or has written under a replica ID that this cluster never had.
            has_only_known_writers = writers <= native | imports
            self.is_own = any(
                saved == live or (saved < live and has_only_known_writers) for saved, live in epochs
            )
            owned = native | self._imported_here if TAKEOVER_KEY in store.entries else native
            self.is_derived = bool(epochs or members & writers or owned & imports)
        else:
            self.is_own = bool(ahead) and ahead <= members
            if not members & writers and native & ahead:
                # The replica has kept writing elsewhere, so an earlier release imported it.
                native -= writers
            self.is_derived = bool(native & writers)
        self._new_imports = set() if self.is_own else writers - native - self._imported_here
        self._imported_here |= self._new_imports
        self.is_member_behind = any(
            replica_name(claim.extensions) in ahead for claim in claims if claim.state is not LEFT
        )
        """Whether the backup has seen writes of this cluster that this member has not."""

    def is_protected(self, live: Entry, known: CausalContext) -> bool:
        """Return whether a backup with the context `known` needs permission to remove `live`."""
        for _, writer, counter, _ in () if self.is_own else live:
            # The ID of a shard's writer starts with the ID of a replica.
            replica = writer[: len(self._store.replica)]
            if replica in self._imported_here:
                # A cluster that was rebuilt from a backup owns the data that it has imported.
                if self.is_derived and replica in self._imported_there:
                    return True
            elif self.is_derived or (original_replica(writer), counter) not in known:
                return True
        return False

    def record_takeover(self) -> None:
        """Record that the backup's cluster is gone, so this cluster owns the imported data."""
        store = self._store
        if self._imported_here and TAKEOVER_KEY not in store.entries:
            with store.unlimited():
                store.write_many([(TAKEOVER_KEY, True, store.clock.tick(0))], ())

    def record_imports(self) -> None:
        """Record the replicas that the backup brings into this cluster."""
        store, replicas = self._store, sorted(self._new_imports)
        for start in range(0, len(replicas), MAX_RECORD_REPLICAS):
            key = IMPORTS_SECTION + encode_key(replicas[start])
            record = " ".join(replicas[start : start + MAX_RECORD_REPLICAS])
            with store.unlimited():
                store.write_many([(key, record, store.clock.tick(0))], ())
