"""Size limits for every collection in a member that could grow.

The collections are private to their components. They are listed here, by area, so that a leak fails
a simulated run, instead of going unnoticed until a real host runs out of memory.

Each row has a label, the current size and the limit. A limit is either a cap that the component
enforces, or a count in `Scale` from which the collection derives. The limits are imported by name,
so they keep their defaults when a plan lowers a threshold.
"""

from collections.abc import Iterator

from coterie.gossip import Peer
from coterie.sim.environment.host import DEFAULT_INBOX_CAPACITY, Host
from coterie.sim.invariants.bounds import coordination, data, membership, network, sharding
from coterie.sim.invariants.bounds.scale import Size, scale_of

AREAS = (membership, data, network, sharding, coordination)


def sizes(host: Host, peer: Peer, members: int) -> Iterator[Size]:
    """Yield the size and limit of every collection of `peer`, given `members` member names."""
    scale = scale_of(peer, members)
    for area in AREAS:
        for measure in area.MEASURES:
            yield from measure(peer, scale)
    yield "queued datagrams", len(host.inbox), DEFAULT_INBOX_CAPACITY


def oversized_collections(host: Host, peer: Peer, members: int) -> Iterator[str]:
    """Yield a description of every collection that exceeds its limit."""
    if peer.phase == "left":
        return  # The process exits without running its timers.
    for label, size, limit in sizes(host, peer, members):
        if size > limit:
            yield f"{size} {label}, expected at most {limit}"
