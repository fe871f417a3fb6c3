"""The keys of counter parts in a cluster.

A *lane* is the exclusive right to write one part in every `PNCounter`. Each start of a node is a
new replica, so parts that were named after replicas would pile up. A lane instead passes from one
process to the next, which continues its totals. `coterie.gossip.replication.lanes` decides which
process owns a lane.

A part that was reset completely is never continued, because its owner may have collected it. The
next increment starts a part under a key that was never used: `LANE/REPLICA.NUMBER`, or
`LANE/NUMBER` in a lane that the replica created.
"""

from __future__ import annotations

SEPARATOR = b"/"


class LaneWriter:
    """The lane in which one replica increments counters."""

    def __init__(self, replica: str) -> None:
        self._replica = replica
        self.lane = replica
        """The current lane. The replica owns it, and has seen all increments in it."""
        self.used = ""
        """The latest lane in which the replica has incremented."""
        self._parts = 0
        self.tombstones: dict[str, dict[bytes, None]] = {}
        """By lane, the keys of the reset parts that all members have seen."""

    def prefix(self) -> bytes:
        """Return how the names of the parts in the current lane begin."""
        return self.lane.encode() + SEPARATOR

    def new_part(self) -> bytes:
        """Return a name for a part in the current lane that was never used."""
        # Not the number of the update: a batch that is rolled back uses its numbers again.
        self._parts += 1
        author = "" if self.lane.startswith(self._replica) else f"{self._replica}."
        return self.prefix() + f"{author}{self._parts:x}".encode()


def lane_of(part: bytes) -> str:
    """Return the lane of a part, or "" for a part of release 0.3.0 or earlier."""
    lane, separator, _ = part.partition(SEPARATOR)
    return lane.decode() if separator else ""
