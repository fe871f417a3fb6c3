"""The size of a collection, and the counts from which size limits derive."""

from typing import NamedTuple

from coterie.gossip import Peer

Size = tuple[str, int, int]
"""The label of a collection, its current size, and its limit."""


class Scale(NamedTuple):
    """How large a member's cluster and data are."""

    members: int
    """The member names that may ever have been in use."""
    keys: int
    """The keys in the store, including those that are hidden because they expired."""
    updates: int
    """The entries of the replication log."""
    replicas: int
    """An upper bound on the processes of which the member may have a record."""


def scale_of(peer: Peer, members: int) -> Scale:
    """Measure the store of `peer`, in a cluster that has used `members` member names."""
    keys = len(peer.store.entries) + len(list(peer.store.hidden.all_keys()))
    updates = sum(map(len, peer.store.log.values()))
    range_sync = peer.store.range_merger.progress
    if range_sync is not None and range_sync.known is not None:
        # A range sync also reports removals whose updates are only pulled afterwards.
        early = range_sync.known.beyond(peer.store.context)
        updates += sum(high - low + 1 for _, low, high in early)
    # A process that wrote nothing also leaves a record, so allow for extra replicas.
    replicas = peer.store.context.replicas + 1000
    return Scale(members, keys, updates, replicas)
