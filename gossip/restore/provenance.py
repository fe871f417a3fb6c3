"""Determines where a backup comes from, and which entries it may remove without permission.

Clusters have no ID, and several may share a name and a secret. A backup is this cluster's *own* if
its manifest names a member that the restoring member knows. Any other backup is *foreign*.

A cluster records the replicas that it imports from foreign backups in an internal map, which its
own backups then contain. All other replicas in its causal context are *native*. A foreign backup is
*derived* from this cluster if it has imported a native replica, like the backup of a scratch
cluster, or if it was taken on a copy of a member's data directory. The backups that a standby
cluster receives are not derived from the standby.

A cluster that replaces a lost cluster *takes over* the replicas that it imports, and protects their
entries like its own. The same map records the takeovers. The lost cluster is the *predecessor*,
and the takeover extends to the replicas in its later backups.

Releases up to 0.4.0 write neither a manifest nor import records. If the remaining evidence is
inconclusive, a backup counts as foreign and derived, so that it cannot remove data by surprise.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from coterie.crdt import CausalContext, LWWMap, Store
from coterie.crdt.core.context import original_replica
from coterie.crdt.core.fragment import PAYLOAD, Entry
from coterie.crdt.core.keys import encode_key
from coterie.crdt.core.paths import section
from coterie.crdt.maintenance.erasure import IMPORTS_MAP
from coterie.crdt.store.store import INTERNAL
from coterie.gossip.identity import directory_id
from coterie.gossip.member import LEFT, Claim, replica_name
from coterie.gossip.peer import Peer

IMPORTS_SECTION = section(b"", INTERNAL + IMPORTS_MAP, LWWMap)

TAKEOVERS_PREFIX = IMPORTS_SECTION + encode_key("takeover ")
IMPORTS_PREFIX = IMPORTS_SECTION + encode_key("")

MAX_RECORD_REPLICAS = 64


class Imports:
    """The replicas that a cluster has imported, and the subset that it has taken over."""

    def __init__(self) -> None:
        self.replicas: set[str] = set()
        self.taken_over: set[str] = set()

    def read(self, key: bytes, record: Entry) -> None:
        """Add the replicas of the import record at `key`."""
        for write in record:
            if isinstance(value := write[PAYLOAD], str):
                self.replicas.update(value.split())
                if key.startswith(TAKEOVERS_PREFIX):
                    self.taken_over.update(value.split())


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
        saved_imports: The imports of the backup's cluster.
        is_takeover: Whether the restore declares that this cluster replaces the backup's cluster.
    """

    def __init__(
        self,
        store: Store,
        claims: Sequence[Claim],
        known: CausalContext,
        authors: Mapping[str, int],
        saved_imports: Imports,
        *,
        is_takeover: bool,
    ) -> None:
        self._store = store
        self._saved_imports = saved_imports
        self._live_imports = live_imports = Imports()
        for key in store.keys(IMPORTS_SECTION):
            live_imports.read(key, store.entries[key])
        imports = saved_imports.replicas
        members = {replica_name(claim.extensions) for claim in claims}
        native = members | _replicas_in(store.context.spans()) - live_imports.replicas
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
            owned = native | live_imports.taken_over
            self.is_derived = bool(epochs or members & writers or owned & imports)
        else:
            self.is_own = bool(ahead) and ahead <= members
            if not members & writers and native & ahead:
                # The replica has kept writing elsewhere, so an earlier release imported it.
                native -= writers
            self.is_derived = bool(native & writers)
        self._new_imports = set() if self.is_own else writers - native - live_imports.replicas
        live_imports.replicas |= self._new_imports
        saved_native = writers - imports
        is_predecessor = bool(saved_native & live_imports.taken_over) and not native & writers
        self._new_takeovers: set[str] = set()
        if is_takeover or is_predecessor:
            self._new_takeovers = (writers & live_imports.replicas) - live_imports.taken_over
        self._retaken: set[str] = set()
        """The replicas whose entries a repeated takeover may remove without permission."""
        if is_takeover:
            self._retaken = saved_native | (saved_imports.taken_over if is_predecessor else set())
        self.is_member_behind = any(
            replica_name(claim.extensions) in ahead for claim in claims if claim.state is not LEFT
        )
        """Whether the backup has seen writes of this cluster that this member has not."""

    def is_protected(self, live: Entry, known: CausalContext) -> bool:
        """Return whether a backup with the context `known` needs permission to remove `live`."""
        for _, writer, counter, _ in () if self.is_own else live:
            # The ID of a shard's writer starts with the ID of a replica.
            replica = writer[: len(self._store.replica)]
            if replica in self._live_imports.replicas:
                if self._is_import_protected(replica):
                    return True
            elif self.is_derived or (original_replica(writer), counter) not in known:
                return True
        return False

    def _is_import_protected(self, replica: str) -> bool:
        if replica in self._live_imports.taken_over:
            return replica not in self._retaken
        is_copy = self.is_derived and replica in self._saved_imports.replicas
        # This cluster may have been rebuilt without a takeover. However, if the backup's cluster
        # has taken the replica over, this cluster is its standby.
        return is_copy and replica not in self._saved_imports.taken_over

    def record_imports(self) -> None:
        """Record the replicas that the backup brings into this cluster, and any takeover."""
        self._record(IMPORTS_PREFIX, sorted(self._new_imports))
        self._record(TAKEOVERS_PREFIX, sorted(self._new_takeovers))

    def _record(self, prefix: bytes, replicas: list[str]) -> None:
        store = self._store
        for start in range(0, len(replicas), MAX_RECORD_REPLICAS):
            key = prefix + replicas[start].encode()
            record = " ".join(replicas[start : start + MAX_RECORD_REPLICAS])
            with store.unlimited():
                store.write_many([(key, record, store.clock.tick(0))], ())
