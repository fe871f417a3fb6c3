"""Postpones the incoming replicas that would fill this member.

Suppose that two hosts run four members each, and one host restarts. Its first member is then a
holder of every shard. If that member copied them all, it would reject the application's writes.

A member takes all its shards if together they fit its limits. Otherwise it stops at
`PARTIAL_FILL`, and announces the other shards as postponed. Skipping only their transfer would not
do, because overwrites would bring the same data. `Placement` therefore lets the next member stand
in as the holder, so that writes, handoffs and purges follow their usual rules.

A member learns the size of a shard by fetching it. A shard that does not fit within `PARTIAL_FILL`
is first declined (`admit`). `update` then reserves room for as many declined shards as it may, and
announces the rest. A reserved shard is fetched again, and stored. The member's own shards, of which
it is a preferred holder, may use this much of its limits:

| Situation                                                           | Fill             |
| ------------------------------------------------------------------- | ---------------- |
| Some sizes are unknown, or a handoff is about to free room          | `PARTIAL_FILL`   |
| All own shards fit, but the member's share has changed recently     | `TRANSIENT_FILL` |
| All own shards fit                                                  | `FULL_FILL`      |
| They would fit without the shards for which the member stands in    | `SWAP_FILL`      |
| They do not fit                                                     | `PARTIAL_FILL`   |
"""

import math

from coterie.crdt import Store
from coterie.crdt.core.fragment import PAYLOAD, Entry
from coterie.crdt.core.values import DELETED
from coterie.crdt.types.shard import MissingWrites, encoded_value
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.timing import SECOND

from .placement import Placement, union
from .replicas import ShardReplicas
from .shard_numbers import NO_SHARDS, ShardSet, bit_positions, has_shard

PARTIAL_FILL = 0.8
"""The fraction of its limits that a member fills if its shards do not all fit."""

SWAP_FILL = 0.9
"""The fraction for a member whose shards would fit if it did not stand in for others. Two full
members that stand in for each other need this room to swap their replicas.
"""

TRANSIENT_FILL = 0.95
"""The fraction within which all shards must fit until the member's share has been the same for
`Timing.move_after`. A share that barely fits would leave no room for the writes during a restart.
"""

FULL_FILL = 1

PROBE_INTERVAL_NS = 5 * SECOND
PROBE_BYTES = 256 * 1024
"""How much postponed data is fetched again in each interval, to find out whether it has shrunk."""


class Postponement:
    """Decides which incoming replicas this member stores."""

    def __init__(
        self, shared: PeerContext, placement: Placement, replicas: ShardReplicas, store: Store
    ) -> None:
        self._membership = shared.membership
        self._placement = placement
        self._replicas = replicas
        self._store = store
        self._move_after = shared.timing.move_after
        self._own: ShardSet = NO_SHARDS
        """The shards of which this member is a preferred holder since `_own_since`."""
        self._own_since = 0
        self._declined: dict[int, int] = {}
        """The size of each shard that did not fit, least recently measured first."""
        self._reserved: dict[int, int] = {}
        """The size of each such shard that has since been granted room, until it is complete."""
        self._measured: ShardSet = NO_SHARDS
        """The incoming and the declined shards that have been fetched."""
        self._probe_at = 0
        self.shards: ShardSet = NO_SHARDS
        """The shards to announce: the declined shards at the latest `update`."""

    @property
    def is_active(self) -> bool:
        """Whether any shard is postponed or incoming, so that `update` has to run regularly."""
        return bool(self._measured)

    def _postponable_shards(self) -> ShardSet:
        """Return the shards that are new here, and complete on a member that is not leaving."""
        return self._placement.staying & ~self._replicas.once_complete

    def _is_handing_off(self) -> bool:
        """Return whether this member has replicas that it will drop after a handoff."""
        assigned = self._placement.assigned_shards(self._membership.me.name)
        unassigned = self._replicas.once_complete & ~assigned
        return (unassigned & self._placement.staying) != NO_SHARDS

    def _room(self, fill: float) -> float:
        """Return the bytes that are left below the fraction `fill` of the limits."""
        limits = self._store.limits
        return math.inf if limits is None else limits.room(fill)

    def _stored_bytes(self, shard_id: int) -> int:
        replica = self._replicas.by_shard.get(shard_id)
        return 0 if replica is None else replica.size.bytes

    def _missing_bytes(self, sizes: dict[int, int]) -> int:
        """Return how much the shards in `sizes` have yet to grow to reach those sizes."""
        return sum(max(0, size - self._stored_bytes(number)) for number, size in sizes.items())

    def is_short_of_room(self) -> bool:
        """Return whether replicas should move without delay, because some member lacks room."""
        is_known = self._placement.postponed_by_holders() or self._declined or self._reserved
        return bool(is_known) or self._room(PARTIAL_FILL) < 0

    def admit(self, shard_id: int, data: MissingWrites) -> bool:
        """Return whether to merge the fetched `data`. If not, record the size of the shard."""
        if not has_shard(self._postponable_shards(), shard_id):
            return True
        room = self._room(FULL_FILL if shard_id in self._reserved else PARTIAL_FILL)
        if room == math.inf:
            return True
        self._measured |= 1 << shard_id
        growth = self._growth(shard_id, data)
        if shard_id not in self._declined and growth <= max(0, room):
            return True
        self._reserved.pop(shard_id, None)
        # Move the shard to the end, so that `take_probes` measures the others first.
        self._declined.pop(shard_id, None)
        self._declined[shard_id] = self._stored_bytes(shard_id) + growth
        return False

    def _growth(self, shard_id: int, data: MissingWrites) -> int:
        """Return the bytes that merging `data` would add to the local replica."""
        replica = self._replicas.by_shard.get(shard_id)
        growth = 0
        for key, entry in data.fragment.entries.items():
            replaced = () if replica is None else replica.shard.writes(key)
            growth += _size(key, entry) - _size(key, replaced)
        return growth

    def update(self, now: int) -> None:
        """Reserve room for the declined shards that fit. No transfer may be in progress."""
        if not self._measured:
            return
        placement = self._placement
        me = self._membership.me.name
        own = placement.preferred_shards(me)
        if own != self._own:
            self._own = own
            self._own_since = now
        # This member may also have to stand in for any shard that another holder has postponed.
        candidates = own | placement.postponed_by_holders()
        wanted = candidates & ~self._replicas.complete
        self._measured &= wanted
        self._declined = _select(self._declined, wanted)
        self._reserved = _select(self._reserved, wanted & placement.assigned_shards(me))
        self._reserve(own, self._choose_fill(own, now))
        # A stand-in never uses the last part of its limits.
        self._reserve(~own, PARTIAL_FILL)
        self.shards = union(1 << shard_id for shard_id in self._declined)

    def _choose_fill(self, own: ShardSet, now: int) -> float:
        """Return the fraction of the limits that the `own` shards may fill. See the table above."""
        incoming = own & self._postponable_shards()
        has_unknown_sizes = (incoming & ~self._measured) != NO_SHARDS
        if has_unknown_sizes or self._is_handing_off():
            return PARTIAL_FILL
        is_share_stable = now >= self._own_since + self._move_after
        fill = FULL_FILL if is_share_stable else TRANSIENT_FILL
        needed = self._missing_bytes(self._reserved | _select(self._declined, own))
        spare = self._room(fill) - needed
        if spare > 0:
            return fill
        held_for_others = self._replicas.complete & ~own
        bytes_for_others = sum(map(self._stored_bytes, bit_positions(held_for_others)))
        return SWAP_FILL if spare + bytes_for_others > 0 else PARTIAL_FILL

    def _reserve(self, shards: ShardSet, fill: float) -> None:
        """Reserve room for each of the declined `shards` that fits within `fill`."""
        room = self._room(fill) - self._missing_bytes(self._reserved)
        for shard_id, size in _select(self._declined, shards).items():
            missing = max(0, size - self._stored_bytes(shard_id))
            if missing <= room or not size:
                room -= missing
                self._reserved[shard_id] = self._declined.pop(shard_id)

    def take_probes(self, now: int) -> list[int]:
        """Return the postponed shards that are due to be measured again."""
        if not self._declined:
            self._probe_at = now + PROBE_INTERVAL_NS
        if now < self._probe_at:
            return []
        probes = []
        total = 0
        for shard_id, size in _select(self._declined, self._placement.staying).items():
            if total < PROBE_BYTES:
                probes.append(shard_id)
                total += size
        self._probe_at = now + PROBE_INTERVAL_NS * max(1, total // PROBE_BYTES)
        return probes

    def check(self) -> None:
        """Assert the component's invariants."""
        assert self._declined.keys().isdisjoint(self._reserved)
        assert all(has_shard(self._measured, each) for each in self._declined | self._reserved)


def _select(sizes: dict[int, int], shards: ShardSet) -> dict[int, int]:
    return {shard_id: size for shard_id, size in sizes.items() if has_shard(shards, shard_id)}


def _size(key: bytes, entry: Entry) -> int:
    payload = entry[0][PAYLOAD] if entry else DELETED
    return 0 if payload is DELETED else len(key) + len(encoded_value(payload))
