"""Infers in which cluster a backup was taken.

Clusters have no ID, and several may share a name and a secret. But each write names its replica,
and each cluster records the replicas that it has imported from the backups of other clusters.
Suppose that the test cluster, with the replica t, has restored a backup of production, with the
replica p. Production then finds these replicas in a backup:

    Backup of              Ran there   Imported there   Source
    --------------------   ---------   --------------   -------------
    Production             p                            THIS_CLUSTER
    The test cluster       t           p                COPY
    An unrelated cluster   u                            OTHER_CLUSTER

A cluster that was started from a copy of production's disks has imported nothing, so the replicas
alone do not reveal it. A backup therefore also has a manifest, which lists the data directory and
the epoch of each member that was running.
"""

from collections.abc import Mapping, Sequence
from enum import Enum, auto
from typing import NamedTuple

from coterie.crdt import CausalContext
from coterie.crdt.core.context import original_replica
from coterie.gossip.identity import directory_id
from coterie.gossip.member import Claim, replica_name
from coterie.gossip.members.imports import Imports


class Source(Enum):
    """The cluster in which a backup was taken."""

    THIS_CLUSTER = auto()
    COPY = auto()
    """A cluster that has this cluster's data from a backup or a copied disk."""
    OTHER_CLUSTER = auto()
    """Any other cluster, such as the primary from the viewpoint of its standby."""


class Replicas(NamedTuple):
    """The replicas that one cluster knows."""

    ran: set[str]
    """The present and former processes of the cluster."""
    imported: set[str]
    """The processes of other clusters, whose writes came with a backup."""
    taken_over: set[str]
    """The imported replicas of the lost clusters that the cluster has replaced."""

    @classmethod
    def of(cls, context: CausalContext, imports: Imports) -> Replicas:
        """Divide the replicas that have written in `context` according to `imports`."""
        writers = {original_replica(replica) for replica, _, _ in context.spans()}
        return cls(writers - imports.replicas, imports.replicas, imports.taken_over)

    @property
    def known(self) -> set[str]:
        return self.ran | self.imported

    def knows_any(self, replicas: set[str]) -> bool:
        return not replicas.isdisjoint(self.known)


def source_by_manifest(
    here: Replicas, there: Replicas, members: Sequence[Claim], manifest: Mapping[str, int]
) -> Source:
    """Classify a backup from the replicas of this cluster (`here`) and of the backup (`there`)."""
    # For each data directory that both clusters know: its epoch in the backup, and its epoch now.
    epochs = [
        (saved, member.epoch)
        for member in members
        if (saved := manifest.get(directory_id(member.key)))
    ]
    return _first_match(
        # The backup was taken beside a process that is still a member here.
        (any(saved == now for saved, now in epochs), Source.THIS_CLUSTER),
        # That member has restarted since, and the backup's cluster had no unknown process.
        (any(saved < now for saved, now in epochs) and there.ran <= here.ran, Source.THIS_CLUSTER),
        # A known directory with an unknown epoch or unknown processes is a copied directory.
        (bool(epochs), Source.COPY),
        # An unknown cluster has the writes of a member, or has imported this cluster's data.
        (there.knows_any(replicas_of(members)), Source.COPY),
        (not there.imported.isdisjoint(here.ran | here.taken_over), Source.COPY),
    )


def replicas_of(members: Sequence[Claim]) -> set[str]:
    """Return the latest replica of each member."""
    return {replica_name(member.extensions) for member in members}


def _first_match(*rules: tuple[bool, Source]) -> Source:
    """Return the source of the first rule that applies, or else `OTHER_CLUSTER`."""
    return next((source for applies, source in rules if applies), Source.OTHER_CLUSTER)
