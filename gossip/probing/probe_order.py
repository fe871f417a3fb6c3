"""Selects the next member to probe.

In coordinated order, all members arrange the cluster in a ring, sorted by a hash of the names. In
round r, each of the n members probes the member 1 + r mod (n - 1) positions ahead. If the tables
agree, every member is probed exactly once per round, so detecting a crash does not depend on
chance. Probes carry the round number, and each member continues from the latest round received. If
the tables or round numbers differ, the order is no worse than random.

Uncoordinated order is the round-robin of SWIM (section 4.3), and exists for comparison. Each member
probes its peers in its own random order, reshuffles after each pass, and inserts new members at
random positions. A member may thus be probed several times in a round and not at all in the next.
"""

from bisect import bisect_right
from functools import lru_cache
from hashlib import blake2b
from random import Random

from coterie.gossip.member import Claim
from coterie.gossip.members.membership import Membership

ROUND_MODULUS = 2**32
"""Round numbers wrap around (RFC 1982), so every received number has a successor."""


class ProbeOrder:
    """Chooses the probe target for each round."""

    def __init__(self, membership: Membership, random: Random, *, coordinated: bool) -> None:
        self._membership = membership
        self._random = random
        self._coordinated = coordinated
        self.round = 0
        """The latest known round number."""
        self._last_own_round = 0
        self._version = -1
        self._ring: list[str] = []
        self._waiting: list[str] = []

    def observe_round(self, number: int) -> None:
        """Advance to the round `number` received from a peer, if that round is later."""
        if number != self.round and _is_later(number, self.round):
            self.round = number

    def ring(self) -> list[Claim]:
        """Return all live peers in ring order, starting after the local member."""
        self._update()
        return [claim for name in self._ring if (claim := self._membership.get(name))]

    def next(self) -> Claim | None:
        """Start a round and return the member to probe, or None if there are no live peers."""
        self._update()
        if not self._ring:
            return None
        # Use the last local round plus 1, or the latest received round if it is later. Incrementing
        # a received round would let the members drive the number up without bound.
        own = (self._last_own_round + 1) % ROUND_MODULUS
        if not _is_later(self.round, own):
            self.round = own
        self._last_own_round = self.round
        if self._coordinated:
            return self._membership.get(self._ring[self.round % len(self._ring)])
        if not self._waiting:
            self._waiting = self._random.sample(self._ring, len(self._ring))
        return self._membership.get(self._waiting.pop())

    def _update(self) -> None:
        """Rebuild the ring if the member table has changed."""
        if self._version == self._membership.version:
            return
        self._version = self._membership.version
        names = [claim.name for claim in self._membership.others()]
        if self._coordinated:
            own = _position(self._membership.me.name)
            names.sort(key=_position)
            start = bisect_right(names, own, key=_position)
            self._ring = names[start:] + names[:start]
            return
        before = dict.fromkeys(self._ring)
        after = dict.fromkeys(names)
        self._ring = names
        self._waiting = [name for name in self._waiting if name in after]
        for name in names:
            if name not in before:
                self._waiting.insert(self._random.randint(0, len(self._waiting)), name)


def _is_later(number: int, other: int) -> bool:
    return 0 < (number - other) % ROUND_MODULUS < ROUND_MODULUS // 2


@lru_cache(16384)
def _position(name: str) -> tuple[bytes, str]:
    """Return the sort key of member `name` in the ring."""
    return blake2b(name.encode(), digest_size=8).digest(), name
