"""Names the counter parts that a cluster member writes.

A *lane* is the exclusive right to write one part of every `PNCounter`. Every restart of a node
creates a new replica, so parts named after replicas would accumulate without bound. A lane instead
passes from one process to the next, and the new owner continues its totals.
`coterie.gossip.replication.lanes` decides which process owns a lane.

A fully reset part is never continued, because its owner may have garbage-collected it. The next
increment starts a part under a fresh key: `LANE/REPLICA.NUMBER`, or `LANE/NUMBER` if the replica
created the lane.
"""

from __future__ import annotations

SEPARATOR = b"/"


class LaneWriter:
    """The lane in which one replica increments counters."""

    def __init__(self, replica: str) -> None:
        self._replica = replica
        self.lane = replica
        """The current lane. The replica owns this lane and has seen all of its increments."""
        self.last_used_lane = ""
        """The lane of the replica's most recent increment."""
        self._part_count = 0
        self.tombstones: dict[str, dict[bytes, None]] = {}
        """The keys of the reset parts that all members have seen, by lane."""
        self.erased: dict[str, dict[str, tuple[int, int]]] = {}
        """The increments and decrements of the parts whose tombstones were erased, by lane."""

    def prefix(self) -> bytes:
        """Return the prefix of all part names in the current lane."""
        return self.lane.encode() + SEPARATOR

    def new_part(self) -> bytes:
        """Return a fresh part name in the current lane."""
        # The update's dot would not be unique, because a rolled-back batch reuses its counters.
        self._part_count += 1
        author = "" if self.lane.startswith(self._replica) else f"{self._replica}."
        return self.prefix() + f"{author}{self._part_count:x}".encode()


def lane_of(part: bytes) -> str:
    """Return the lane of a part, or "" for a part of release 0.3.0 or earlier."""
    lane, separator, _ = part.partition(SEPARATOR)
    return lane.decode() if separator else ""
