"""Names the counter parts that a cluster member writes.

Every restart of a node creates a new replica, so parts named after replicas would accumulate
without bound. A lane instead passes from one process to the next, and the new owner continues its
totals. `coterie.gossip.counters.lanes` decides which process owns a lane.

A fully reset part is never continued, because its owner may have garbage-collected it. The next
increment starts a part under a fresh key: `LANE/REPLICA.NUMBER`, or `LANE/NUMBER` if the replica
created the lane.

A reset part remains as a tombstone, which normally only the lane's owner removes. Other members
remove it if the application erases the counter, or if the lane has no owner. They then keep the
part's totals in case the owner returns: in `erased` in the first case, and in the archive in the
second.

A lane also carries an ID for writes to sharded maps, so that restarts do not add writers to the
causal contexts of the shards.
"""

from collections.abc import Iterable

from .context import Dot
from .shard_writer import WriterId

SEPARATOR = b"/"

COUNTER_KIND = b"\x02"
"""`PNCounter.KIND`, which precedes the name of a part in its key."""

MAX_PRIVATE_PARTS = 4096
"""Maximum number of parts to move to another lane, which happens in a single step."""


class LaneWriter:
    """The lane in which one replica increments counters and writes to shards.

    This is the interface between the store and `coterie.gossip.counters`, which chooses `lane` and
    maintains the records of erased and archived parts. The store adds to `tombstones` and
    `unchecked_parts`, which that package takes as work queues.
    """

    def __init__(self, replica: str) -> None:
        self._replica = replica
        self.lane = replica
        """The current lane. The replica owns this lane and has seen all of its increments."""
        self.last_used_lane = ""
        """The lane of the replica's most recent increment or sharded write."""
        self._part_count = 0
        self.private_parts: list[bytes] | None = None
        """The keys of the parts that were created while a takeover was delayed. None without such a
        delay, and once another member or a backup may have seen the parts.
        """
        self.tombstones: dict[str, dict[bytes, None]] = {}
        """The keys of the reset parts that all members have seen, by lane."""
        self.erased: dict[str, dict[str, tuple[int, int]]] = {}
        """The increments and decrements of the parts whose tombstones were erased, by lane."""
        self.archived_lanes: set[bytes] = set()
        """The lanes that have parts in the archive (`maintenance/part_archive.py`)."""
        self.archive_sizes: dict[str, int] = {}
        """The encoded size of each block of the archive."""
        self.unchecked_parts: dict[bytes, None] = {}
        """The changed keys that may be archived parts, whose reset must then be applied again."""
        self.writer_ids: dict[str, WriterId] = {}
        """The IDs for sharded writes that this process has created or received, by lane."""
        self._writer_id_count = 0

    def prefix(self) -> bytes:
        """Return the prefix of all part names in the current lane."""
        return self.lane.encode() + SEPARATOR

    def new_part(self) -> bytes:
        """Return a fresh part name in the current lane."""
        # The update's dot would not be unique, because a rolled-back batch reuses its counters.
        self._part_count += 1
        # A lane's name starts with the ID of the replica that created it. All IDs have one length.
        author = "" if self.lane.startswith(self._replica) else f"{self._replica}."
        return self.prefix() + f"{author}{self._part_count:x}".encode()

    def on_part_created(self, key: bytes) -> None:
        """Add `key` to `private_parts`, if the part can be moved later."""
        if self.private_parts is not None and len(self.private_parts) < MAX_PRIVATE_PARTS:
            self.private_parts.append(key)

    def next_shard_dot(self, shard_id: int) -> Dot:
        """Reserve the dot for a write to a shard."""
        lane = self.lane
        self.last_used_lane = lane
        if lane not in self.writer_ids:
            self._writer_id_count += 1
            self.writer_ids[lane] = WriterId(f"{self._replica}.{self._writer_id_count}")
        return self.writer_ids[lane].next_dot(shard_id)

    def on_keys_changed(self, keys: Iterable[bytes]) -> None:
        """Add those `keys` to `unchecked_parts` that may be parts in `archived_lanes`."""
        if not self.archived_lanes:
            return
        for key in keys:
            if _apparent_lane(key) in self.archived_lanes:
                self.unchecked_parts[key] = None

    def on_key_removed(self, key: bytes) -> None:
        """Remove `key` from `tombstones`, if it is there."""
        lane = _apparent_lane(key).decode(errors="replace")
        if key in self.tombstones.get(lane, ()):
            del self.tombstones[lane][key]
            if not self.tombstones[lane]:
                del self.tombstones[lane]


def _apparent_lane(key: bytes) -> bytes:
    """Return the lane of the part at `key` without parsing the key. Other keys yield any bytes."""
    return key.rpartition(COUNTER_KIND)[2].partition(SEPARATOR)[0]


def lane_of(part: bytes) -> str:
    """Return the lane of a part, or "" for a part of release 0.3.0 or earlier."""
    lane, separator, _ = part.partition(SEPARATOR)
    return lane.decode() if separator else ""
