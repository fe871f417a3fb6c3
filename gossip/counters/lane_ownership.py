"""Tracks which lanes this process owns, and in which of them it increments.

The rule numbers refer to `lanes.py`. A lane that was handed off or parked has a record. The records
are entries of an internal map, and are never deleted. This module reads all concurrent versions of
a record, and a record with several has no owner. Each version travels with its writer's full causal
context, which tells a recipient when it has caught up. A handoff also passes on the ID under which
the owner wrote to sharded maps (`coterie.crdt.core.shard_writer`).

A process owns `default_lane`, which it has created, and the lanes in `owned`, which it has received
or taken over. It increments in only one of them, the current lane (`writer.lane`). Only this module
changes the current lane.
"""

from itertools import count, islice
from typing import NamedTuple

from coterie.crdt import PNCounter, Store
from coterie.crdt.core.context import Dot
from coterie.crdt.core.shard_writer import parse_writer_id
from coterie.crdt.core.values import Value
from coterie.crdt.store.formats import value_prefix
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.support.internal_maps import InternalMaps

PARKED = ""
"""The stored `owner` of a parked lane."""


class LaneRecord(NamedTuple):
    """The replicated record of a lane. Its first two fields give the state of the lane:

    | State            | `owner`              | `acceptors`                         |
    | ---------------- | -------------------- | ----------------------------------- |
    | Handed off       | The recipient        | Empty                               |
    | Parked           | `PARKED`             | The directories that must confirm   |
    | Taken over       | The taking replica   | The same, even after they confirmed |
    """

    owner: str
    acceptors: tuple[str, ...]
    is_spare: bool
    """Whether the owner inherited the lane without requesting it, and so may give it away."""
    writer_id: Value = None
    """The encoded ID for sharded writes, from a handoff until the owner has taken the ID."""


class Takeover(NamedTuple):
    """This process's takeover of a parked lane, for which `parked_lanes.py` asks the acceptors."""

    dot: Dot
    """The write that has put this process's replica ID into the record."""
    unconfirmed: set[str]
    """The acceptors that have not confirmed the takeover yet."""


class LaneOwnership:
    """Reads and writes the records of lanes, and derives from them what this process owns."""

    def __init__(self, shared: PeerContext, store: Store, maps: InternalMaps) -> None:
        self._work = shared.work
        self.store = store
        self.maps = maps
        self.record_map = maps.open("lanes", self._on_record, is_barrier=True)
        self.writer = store.enable_lanes()
        self.default_lane = store.replica
        """The lane that this process has created. It never has a record."""
        self._lane_numbers = count(1)
        self.records: dict[str, LaneRecord] = {}
        """The records that have only one version."""
        self.owned: dict[str, None] = {}
        """The lanes that this process owns, besides `default_lane`."""
        self.unchecked: dict[str, None] = {}
        """Lanes whose records have changed, or name this process while it lacks increments."""
        self.takeovers: dict[str, Takeover] = {}
        """The takeovers that this process has begun, until it owns their lanes or loses them."""
        self.wants_lane = True
        """False once this process has a lane that it requested or took over, or is leaving."""

    @property
    def is_on_default_lane(self) -> bool:
        """Whether the next increment would go to `default_lane`."""
        return self.writer.lane == self.default_lane

    @property
    def has_used_default_lane(self) -> bool:
        """Whether the latest increment or sharded write of this process went to `default_lane`."""
        return self.writer.last_used_lane == self.default_lane

    # Receiving lanes (rules 1, 3 and 6).

    def _on_record(self, lane: str | bytes) -> None:
        if not isinstance(lane, str):
            return
        values = [value for _, value in self.record_map.versions(lane)]
        if len(values) == 1 and (record := _parse(values[0])):
            self.records[lane] = record
        else:
            self.records.pop(lane, None)
        self.recheck(lane)

    def recheck(self, lane: str) -> None:
        """Request a call of `update`, which then decides whether this process owns `lane`."""
        self.unchecked[lane] = None
        self._work.add("lanes")

    def update(self) -> None:
        """Take or give up the lanes in `unchecked`, and choose the lane for the next increment."""
        for lane in list(self.unchecked):
            record = self.records.get(lane)
            if record is None or record.owner != self.store.replica:
                # The lane is parked, belongs to another process, or has competing records.
                self.takeovers.pop(lane, None)
                self._disown(lane)
            elif lane not in self.owned and self._is_confirmed(lane):
                if not self._has_seen_increments(lane):
                    self.recheck(lane)
                    continue
                self._take(lane, record)
            del self.unchecked[lane]
        # Switch to an inherited lane, unless this process has already written in its default lane.
        # Its counters would then have a part in each of the two lanes.
        if self.owned and self.is_on_default_lane and not self.has_used_default_lane:
            self.writer.lane = next(iter(self.owned))

    def _is_confirmed(self, lane: str) -> bool:
        """Return whether all acceptors of `lane` have confirmed. Each confirmation rechecks it."""
        was_handed_off = not self.records[lane].acceptors
        return was_handed_off or (lane in self.takeovers and not self.takeovers[lane].unconfirmed)

    def _has_seen_increments(self, lane: str) -> bool:
        """Return whether this process has everything that the previous owner of `lane` had seen."""
        return self.record_map.is_caught_up(lane)

    def _take(self, lane: str, record: LaneRecord) -> None:
        self.owned[lane] = None
        if writer_id := parse_writer_id(record.writer_id):
            self.writer.writer_ids.setdefault(lane, writer_id)
        self.takeovers.pop(lane, None)
        if self.wants_lane and not record.is_spare:
            # This process has requested or taken over the lane. It switches even if it has already
            # incremented in its default lane, which is then abandoned.
            self.wants_lane = False
            self.switch_to(lane)

    def switch_to(self, lane: str) -> None:
        """Own `lane`, make it current, and move any private parts (`parked_lanes.py`) into it."""
        self.owned[lane] = None
        self.writer.lane = lane
        keys = self.writer.private_parts
        self.writer.private_parts = None
        if not keys or not self.maps.is_open:
            return
        with self.store.unlimited():
            self.store.remove_tombstones(keys)
            for key in keys:
                prefix = value_prefix(key)
                kind = PNCounter.KIND, len(prefix)
                # The underscore hides the method from applications, which also use `PNCounter`.
                PNCounter.view_of(self.store, prefix, kind)._move_part(key)

    # Giving lanes away (rule 2).

    def spare_lane(self) -> str | None:
        """Return a lane that this process does not need, or None.

        The current lane qualifies only if this process has inherited it and has not used it.
        """
        current = self.writer.lane
        for lane in self.owned:
            if lane != current:
                return lane
        is_unused = current in self.owned and self.writer.last_used_lane != current
        return current if is_unused and self.records[current].is_spare else None

    def hand_off(self, lane: str, record: LaneRecord) -> None:
        """Write the record that transfers or parks a lane, and stop using the lane."""
        # Later increments need a new default lane.
        if lane == self.default_lane:
            self.default_lane = f"{self.store.replica}{next(self._lane_numbers)}"
        self._disown(lane)
        writer_id = self.writer.writer_ids.pop(lane, None)
        # A parked lane carries no ID for sharded writes. Two copies of a data directory could each
        # take over the lane, and would then give the same dot to different writes.
        if writer_id is not None and not record.acceptors:
            record = record._replace(writer_id=writer_id.encode())
        self.write(lane, record)

    def _disown(self, lane: str) -> None:
        self.owned.pop(lane, None)
        if self.writer.lane == lane:
            self.writer.lane = self.default_lane

    def write(self, lane: str, record: LaneRecord) -> None:
        optional = [record.writer_id] if record.writer_id else []
        value = [record.owner, list(record.acceptors), record.is_spare, *optional]
        self.record_map.put_essential(lane, value)
        self.records[lane] = record

    # Collecting tombstones (rule 4).

    def collect_tombstones(self, limit: int) -> bool:
        """Remove up to `limit` stable tombstones per own lane, and return whether more remain."""
        tombstones = self.writer.tombstones
        own_lanes = dict.fromkeys((self.default_lane, *self.owned))
        lanes = [lane for lane in own_lanes if lane in tombstones]
        for lane in lanes:
            keys = list(islice(tombstones[lane], limit))
            self.store.remove_tombstones(keys)
            for key in keys:
                del tombstones[lane][key]
            if not tombstones[lane]:
                del tombstones[lane]
        return not tombstones.keys().isdisjoint(lanes)


def _parse(value: Value) -> LaneRecord | None:
    """Return the record that a map value encodes, or None if it is malformed."""
    match value:
        case [str(owner), [*acceptors], bool(is_spare), *optional] if owner or acceptors:
            writer_id = optional[0] if optional and not acceptors else None
            return LaneRecord(owner, tuple(map(str, acceptors)), is_spare, writer_id)
    return None
