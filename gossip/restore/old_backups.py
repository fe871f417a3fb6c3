"""Infers in which cluster a backup of release 0.4.0 or earlier was taken.

Such a backup has no manifest, and its cluster recorded no imports, so the rules of
`backup_source.py` do not apply. In both functions, `here` has the replicas of this cluster, `there`
has the replicas of the backup, and `ahead` has the replicas of which the backup has writes that
this member lacks.
"""

from collections.abc import Sequence

from coterie.gossip.member import Claim

from .backup_source import Replicas, Source, replicas_of


def source_without_manifest(
    here: Replicas, there: Replicas, members: Sequence[Claim], ahead: set[str]
) -> Source:
    """Classify an old backup."""
    if ahead and ahead <= replicas_of(members):
        # Everything that the backup would add was written by this cluster's members.
        return Source.THIS_CLUSTER
    if there.knows_any(here.ran):
        # This may also be this cluster's own backup, but `COPY` is the safe guess.
        return Source.COPY
    return Source.OTHER_CLUSTER


def without_unrecorded_imports(
    here: Replicas, there: Replicas, members: Sequence[Claim], ahead: set[str]
) -> Replicas:
    """Correct `here` for the imports that an old release did not record.

    If a standby of such a release has restored its primary's backup, the primary's replicas appear
    to have run in the standby. The primary's next backup exposes the mistake: it has newer writes
    of such a replica, but no write of any member of the standby.
    """
    if not here.ran.isdisjoint(ahead) and not there.knows_any(replicas_of(members)):
        return here._replace(ran=here.ran - there.known)
    return here
