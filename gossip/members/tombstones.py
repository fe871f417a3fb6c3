"""Tombstones for reaped members, which prevent stale claims from resurrecting them."""

from collections import OrderedDict

from coterie.gossip.member import Claim, is_clone

MAX_TOMBSTONES = 32768
"""Maximum number of tombstones: four times the table size. The oldest is evicted first."""


class Tombstones:
    """The last claim about each reaped member, by name and key."""

    def __init__(self) -> None:
        self._last: OrderedDict[tuple[str, bytes], Claim] = OrderedDict()

    def last_claim(self, claim: Claim) -> Claim | None:
        """Return the last claim about the member in `claim`, if it has been reaped."""
        return self._last.get((claim.name, claim.key))

    def add(self, claim: Claim) -> None:
        """Add a tombstone with the last `claim` of a reaped member."""
        self._last.pop((claim.name, claim.key), None)
        self._last[claim.name, claim.key] = claim
        if len(self._last) > MAX_TOMBSTONES:
            self._last.popitem(last=False)

    def discard_process(self, process: Claim) -> None:
        """Remove the tombstones of all names that `process` has had, but not of its clones."""
        for claim in list(self._last.values()):
            if claim.key == process.key and not is_clone(claim, process):
                del self._last[claim.name, claim.key]
