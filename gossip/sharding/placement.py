"""Shard placement: decides which members store which shards.

The entries of all sharded maps are divided into `SHARDS` shards by a hash of the map name and the
key. Rendezvous hashing (`coordination/ownership.py`) ranks the members for each shard. The
top-ranked members are the shard's *holders*: as many as the replication factor, in different zones
if possible. Each member computes the placement from its own member table, so members may disagree
temporarily.

Every participating member announces its settings and its complete replicas in a small internal map.
Members running a release without sharding do not participate.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import reduce
from hashlib import blake2b
from operator import or_
from typing import NamedTuple

from coterie.crdt.values import Value
from coterie.gossip.coordination.ownership import Candidates, candidates
from coterie.gossip.internal_maps import InternalMaps
from coterie.gossip.member import Claim, State, has_disk, public_key
from coterie.gossip.peer_context import PeerContext

SHARDS = 1024

MAX_COPIES = 7

ZONE_TAG = "zone"
"""The tag that holds a member's zone."""


class ShardStatus(NamedTuple):
    """The sharding status that a member announces. The field order is part of the wire format."""

    epoch: int
    copies: int
    """The member's configured replication factor."""
    weight: float
    """The member's relative capacity. A member with weight 0 stores no shards."""
    is_leaving: bool
    complete_shards: int
    """A bitmap of the shards for which the member has a complete replica."""


class Placement:
    """This member's view of the participants and the shards assigned to them.

    Args:
        missing: Returns the names of the expected members that are not running.
    """

    def __init__(
        self, shared: PeerContext, maps: InternalMaps, missing: Callable[[], tuple[str, ...]]
    ) -> None:
        self._membership = shared.membership
        self._work = shared.work
        self._missing = missing
        self._maps = maps
        self._map = maps.open("shards", self._on_entry_changed)
        self._version = -1
        self._is_stale = True
        self._listed: set[str | bytes] = set()
        """The keys of the map. They are tracked here because `len` would sort the entire store."""
        self.changes = 0
        """Incremented whenever the attributes below may have changed."""
        self.statuses: dict[str, ShardStatus] = {}
        """The status of each live participant, including this member once it participates."""
        self.running: dict[str, Claim] = {}
        """The claim of each live participant."""
        self.copies = 1
        """The effective replication factor: the maximum configured by any participant."""
        self.was_complete = False
        """Whether there was a time when every live member capable of sharding had announced
        itself.
        """
        self.table = b""
        """A hash of the live participants. Members with equal hashes agree on all holders."""
        self._candidates: Candidates = candidates([])
        self._known: set[str] = set()
        """The members with a status that this process has known at some time."""
        self._orders: dict[int, list[str]] = {}
        self._assignments: dict[str, int] = {}

    def forget(self) -> None:
        """Force the next `refresh` to recompute, because a member's tags may have changed."""
        self._is_stale = True

    def _on_entry_changed(self, name: str | bytes) -> None:
        if name in self._map:
            self._listed.add(name)
        else:
            self._listed.discard(name)
            self._known.discard(str(name))
        self._is_stale = True
        self._work.add("shards")

    def publish(self, status: ShardStatus) -> None:
        """Announce this member's sharding status."""
        # If the store is not writable now, `ShardReplicas.run_pending` notices the stale status and
        # retries.
        if self._maps.is_open:
            complete = status.complete_shards.to_bytes(SHARDS // 8, "big")
            self._map.keep(self._membership.me.name, [*status[:4], complete])
            self._is_stale = True

    @property
    def is_used(self) -> bool:
        """Whether any member participates in sharding, or did earlier."""
        return bool(self._listed)

    def refresh(self) -> bool:
        """Recompute the placement if its inputs have changed, and return whether they had."""
        membership = self._membership
        if self._version == membership.version and not self._is_stale:
            return False
        self._version, self._is_stale = membership.version, False
        self.changes += 1
        claims = {claim.name: claim for claim in (membership.me, *membership.others())}
        statuses = {name: _parse_status(self._map.get(name)) for name in sorted(claims)}
        self.statuses = {
            name: status
            for name, status in statuses.items()
            if status is not None and status.epoch == claims[name].epoch
        }
        self.running = {name: claims[name] for name in self.statuses}
        self._known.update(self.statuses)
        self.copies = max((status.copies for status in self.statuses.values()), default=1)
        eligible = [
            name
            for name, status in self.statuses.items()
            if status.weight and not status.is_leaving
        ]
        weights = [self.statuses[name].weight for name in eligible]
        tags = [dict(membership.tags.tags_of(claims[name])) for name in eligible]
        zones = [each.get(ZONE_TAG, "") for each in tags]
        fresh = candidates(
            eligible, weights if len({*weights}) > 1 else (), zones if len({*zones}) > 1 else ()
        )
        # Compare everything except `unpack`, which is a new function each time.
        if fresh[:2] + fresh[3:] != self._candidates[:2] + self._candidates[3:]:
            self._candidates, self._orders, self._assignments = fresh, {}, {}
        else:
            self._assignments = {}
        epochs = [f"{name}\0{claim.epoch}" for name, claim in self.running.items()]
        self.table = blake2b("\0".join(epochs).encode(), digest_size=8).digest()
        self.was_complete = self.was_complete or all(
            name in self.statuses or not public_key(claim.extensions)
            for name, claim in claims.items()
        )
        return True

    def order(self, shard: int) -> list[str]:
        """Return the preference list of `shard`: all eligible members, starting with its
        holders.
        """
        if shard not in self._orders:
            self._orders[shard] = self._candidates.ranked(shard)
        return self._orders[shard]

    def holders(self, shard: int) -> list[str]:
        """Return the members assigned to store `shard`."""
        return self.order(shard)[: self.copies]

    def held_by(self, name: str) -> int:
        """Return a bitmap of the shards assigned to member `name`."""
        if not self._assignments:
            self._assignments = dict.fromkeys(self.statuses, 0)
            for shard in range(SHARDS):
                for holder in self.holders(shard):
                    self._assignments[holder] |= 1 << shard
        return self._assignments.get(name, 0)

    def under_replicated(self) -> int:
        """Return a bitmap of the under-replicated shards: a holder is suspected or has no complete
        replica.
        """
        under_replicated = 0
        for name in self.statuses:
            under_replicated |= self.held_by(name) & ~self.reliable_shards(name)
        return under_replicated

    def reliable_shards(self, name: str) -> int:
        """Return a bitmap of the complete replicas on member `name`.

        The bitmap is empty for a suspected member, which may have failed.
        """
        return (
            0 if self.running[name].state is State.SUSPECT else self.statuses[name].complete_shards
        )

    def complete_replica_members(self, shard: int) -> Iterator[str]:
        """Yield the members with a complete replica of `shard`, in preference order."""
        order = self.order(shard)
        for name in order:
            if self.statuses[name].complete_shards >> shard & 1:
                yield name
        for name, status in self.statuses.items():
            if status.complete_shards >> shard & 1 and name not in order:
                yield name

    def missing(self) -> dict[str, ShardStatus]:
        """Return the former participants that may return with their replicas.

        They are either not running, or have not yet announced their status since restarting.
        """
        expected, found = {*self._missing()}, dict[str, ShardStatus]()
        for name in map(str, self._map):
            claim = self._membership.get(name)
            if name in self.statuses or (claim is not None and claim.state is State.LEFT):
                continue
            may_return = name in expected or (claim is not None and has_disk(claim.extensions))
            status = _parse_status(self._map.get(name)) if may_return else None
            if status is not None and status.weight:
                found[name] = status
        return found

    def left_behind(self) -> int:
        """Return a bitmap of the shards with a complete replica on the disk of a departed
        member.
        """
        return reduce(or_, (self._left_on_disk(name) for name in map(str, self._map)), 0)

    def _left_on_disk(self, name: str) -> int:
        claim = self._membership.get(name) or self._membership.restored_claims.get(name)
        if claim is None or claim.state is not State.LEFT or not has_disk(claim.extensions):
            return 0
        status = _parse_status(self._map.get(name))
        return 0 if status is None else status.complete_shards

    def collect_garbage(self) -> None:
        """Delete the status of departed and reaped members, unless they left replicas on disk.

        A member that this process has never known may have failed before this process joined, so
        its status is left to the members that know it.
        """
        expected, membership = {*self._missing()}, self._membership
        for name in [*map(str, self._map)] if self._maps.may_write else ():
            claim = membership.get(name)
            if claim is not None or name in expected or name in membership.restored_claims:
                self._known.add(name)
            if name == membership.me.name or name in expected or name not in self._known:
                continue
            if (claim is None or claim.state is State.LEFT) and not self._left_on_disk(name):
                self._map.delete(name)


def shard_of(key: bytes) -> int:
    """Return the shard number of `key`, which includes the prefix that identifies its map."""
    return int.from_bytes(blake2b(key, digest_size=2).digest(), "big") % SHARDS


def bit_positions(bitmap: int) -> list[int]:
    """Return the positions of the set bits in `bitmap`."""
    text = bin(bitmap)[:1:-1]
    return [at for at, bit in enumerate(text) if bit == "1"]


def _parse_status(value: Value) -> ShardStatus | None:
    """Parse an announced status, or return None if it is missing or malformed."""
    if type(value) is not list or len(value) != 5:
        return None
    if [*map(type, value)] not in ([int, int, float, bool, bytes], [int, int, int, bool, bytes]):
        return None
    epoch, copies, weight, is_leaving, complete = value
    if not 0 < copies <= MAX_COPIES or not weight >= 0 or len(complete) != SHARDS // 8:
        return None
    return ShardStatus(epoch, copies, weight, is_leaving, int.from_bytes(complete, "big"))
