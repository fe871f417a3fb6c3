"""Which members hold which shards.

The entries of all sharded maps are divided into `SHARDS` by a hash of name and key. Each member has
a score for each shard (`ownership.py`), and those with the best ones *hold* it: as many as there
have to be copies, in different zones if they can be. Each member works that out from its own member
table, and these may differ for a while.

Who takes part says so in a small internal map, with its settings and the shards of which it has a
whole copy. A member of an earlier release takes no part.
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
from coterie.gossip.peer_context import Shared

SHARDS = 1024

MAX_COPIES = 7

ZONE = "zone"
"""The tag with the zone of a member."""


class Part(NamedTuple):
    """What a member says of itself."""

    boot: int
    copies: int
    """Of how many it is to be one."""
    weight: float
    """How much it holds, compared with others; 0: nothing."""
    leaves: bool
    whole: int
    """A bit for each shard of which it has a whole copy."""


class Placement:
    """The members that take part, as this one sees them."""

    def __init__(
        self, shared: Shared, maps: InternalMaps, missing: Callable[[], tuple[str, ...]]
    ) -> None:
        """`missing` are the members that are expected, and do not run."""
        self._membership = shared.membership
        self._work = shared.work
        self._missing = missing
        self._maps = maps
        self._map = maps.open("shards", self._changed)
        self._version = -1
        self._is_stale = True
        self._listed: set[str | bytes] = set()
        """The keys of the map: to ask it for its length would sort all data at once."""
        self.changes = 0
        """How often any of what follows may have changed."""
        self.parts: dict[str, Part] = {}
        """Of the members that run, this one's included once it takes part."""
        self.running: dict[str, Claim] = {}
        """The same members."""
        self.copies = 1
        """The greatest number that one of them counts on."""
        self.was_complete = False
        """Whether all members that run and can take part have once said so."""
        self.table = b""
        """A hash of who runs: two members with the same one agree on all holders."""
        self._candidates: Candidates = candidates([])
        self._orders: dict[int, list[str]] = {}
        self._meant: dict[str, int] = {}

    def forget(self) -> None:
        """A member may have other tags."""
        self._is_stale = True

    def _changed(self, name: str | bytes) -> None:
        if name in self._map:
            self._listed.add(name)
        else:
            self._listed.discard(name)
        self._is_stale = True
        self._work.add("shards")

    def publish(self, part: Part) -> None:
        """Let the others know what this member says of itself."""
        if self._maps.is_open:  # else `Shards.settle` finds that it was not said
            whole = part.whole.to_bytes(SHARDS // 8, "big")
            self._map.keep(self._membership.me.name, [*part[:4], whole])
            self._is_stale = True

    @property
    def is_used(self) -> bool:
        """Whether any member takes part, or did."""
        return bool(self._listed)

    def refresh(self) -> bool:
        """Take in what has changed; whether something has."""
        membership = self._membership
        if self._version == membership.version and not self._is_stale:
            return False
        self._version, self._is_stale = membership.version, False
        self.changes += 1
        claims = {claim.name: claim for claim in (membership.me, *membership.others())}
        parts = {name: _parsed(self._map.get(name)) for name in sorted(claims)}
        self.parts = {
            name: part
            for name, part in parts.items()
            if part is not None and part.boot == claims[name].epoch
        }
        self.running = {name: claims[name] for name in self.parts}
        self.copies = max((part.copies for part in self.parts.values()), default=1)
        holding = [name for name, part in self.parts.items() if part.weight and not part.leaves]
        weights = [self.parts[name].weight for name in holding]
        tags = [dict(membership.tags.of(claims[name])) for name in holding]
        zones = [each.get(ZONE, "") for each in tags]
        fresh = candidates(
            holding, weights if len({*weights}) > 1 else (), zones if len({*zones}) > 1 else ()
        )
        if fresh[:2] + fresh[3:] != self._candidates[:2] + self._candidates[3:]:
            self._candidates, self._orders, self._meant = fresh, {}, {}
        else:
            self._meant = {}
        boots = [f"{name}\0{claim.epoch}" for name, claim in self.running.items()]
        self.table = blake2b("\0".join(boots).encode(), digest_size=8).digest()
        self.was_complete = self.was_complete or all(
            name in self.parts or not public_key(claim.more) for name, claim in claims.items()
        )
        return True

    def order(self, shard: int) -> list[str]:
        """The members that may hold a shard, the first holder first."""
        if shard not in self._orders:
            self._orders[shard] = self._candidates.ranked(shard)
        return self._orders[shard]

    def holders(self, shard: int) -> list[str]:
        """Those that hold it."""
        return self.order(shard)[: self.copies]

    def held_by(self, name: str) -> int:
        """A bit for each shard that a member holds."""
        if not self._meant:
            self._meant = dict.fromkeys(self.parts, 0)
            for shard in range(SHARDS):
                for holder in self.holders(shard):
                    self._meant[holder] |= 1 << shard
        return self._meant.get(name, 0)

    def lacking(self) -> int:
        """A bit for each shard of which a holder has no whole copy, or is suspected."""
        lacking = 0
        for name in self.parts:
            lacking |= self.held_by(name) & ~self.sure(name)
        return lacking

    def sure(self, name: str) -> int:
        """A bit for each shard of which a member has a whole copy; none for a suspect, which may
        have failed.
        """
        return 0 if self.running[name].state is State.SUSPECT else self.parts[name].whole

    def whole_at(self, shard: int) -> Iterator[str]:
        """The members that have a whole copy, those first that hold the shard."""
        order = self.order(shard)
        for name in order:
            if self.parts[name].whole >> shard & 1:
                yield name
        for name, part in self.parts.items():
            if part.whole >> shard & 1 and name not in order:
                yield name

    def missing(self) -> dict[str, Part]:
        """The members that took part, and may come back with their copies: they do not run, or have
        not said yet what they have.
        """
        expected, found = {*self._missing()}, dict[str, Part]()
        for name in map(str, self._map):
            claim = self._membership.get(name)
            if name in self.parts or (claim is not None and claim.state is State.LEFT):
                continue
            returns = name in expected or (claim is not None and has_disk(claim.more))
            part = _parsed(self._map.get(name)) if returns else None
            if part is not None and part.weight:
                found[name] = part
        return found

    def left_behind(self) -> int:
        """A bit for each shard of which a whole copy is on the disk of a member that has left."""
        return reduce(or_, (self._kept_by(name) for name in map(str, self._map)), 0)

    def _kept_by(self, name: str) -> int:
        claim = self._membership.get(name) or self._membership.recalled.get(name)
        if claim is None or claim.state is not State.LEFT or not has_disk(claim.more):
            return 0
        part = _parsed(self._map.get(name))
        return 0 if part is None else part.whole

    def forget_gone(self) -> None:
        """Drop what members have said that are not listed any more, or have left nothing behind."""
        expected, membership = {*self._missing()}, self._membership
        for name in [*map(str, self._map)] if self._maps.may_write else ():
            claim = membership.get(name)
            if name == membership.me.name or name in expected:
                continue
            if (claim is None or claim.state is State.LEFT) and not self._kept_by(name):
                self._map.delete(name)


def shard_of(key: bytes) -> int:
    """The shard of a key, which begins with what tells the maps apart."""
    return int.from_bytes(blake2b(key, digest_size=2).digest(), "big") % SHARDS


def bits(of: int) -> list[int]:
    """The numbers of the bits that are set."""
    text = bin(of)[:1:-1]
    return [at for at, bit in enumerate(text) if bit == "1"]


def _parsed(value: Value) -> Part | None:
    """What a member has said; None for what no member says."""
    if type(value) is not list or len(value) != 5:
        return None
    if [*map(type, value)] not in ([int, int, float, bool, bytes], [int, int, int, bool, bytes]):
        return None
    boot, copies, weight, leaves, whole = value
    if not 0 < copies <= MAX_COPIES or not weight >= 0 or len(whole) != SHARDS // 8:
        return None
    return Part(boot, copies, weight, leaves, int.from_bytes(whole, "big"))
