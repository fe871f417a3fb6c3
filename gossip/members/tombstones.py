"""Tombstones: the last version of each forgotten member, so that no old claim brings it back."""

from __future__ import annotations

from collections import OrderedDict

from coterie.gossip.member import Claim

TOMBSTONES_MAX = 32768
"""The most tombstones that are kept, four times as many as there can be members. The oldest is
dropped beyond that."""


class Tombstones:
    """The last epoch and incarnation of each forgotten member, by name and key."""

    def __init__(self) -> None:
        self._last: OrderedDict[tuple[str, bytes], tuple[int, int]] = OrderedDict()

    def of(self, claim: Claim) -> tuple[int, int] | None:
        """The last epoch and incarnation of the subject of a claim, if it was forgotten."""
        return self._last.get((claim.name, claim.key))

    def keep(self, gone: Claim) -> None:
        """Keep the version of a member that is forgotten; `gone` is the last claim about it."""
        self._last.pop((gone.name, gone.key), None)
        self._last[gone.name, gone.key] = gone.order[:2]
        if len(self._last) > TOMBSTONES_MAX:
            self._last.popitem(last=False)

    def discard(self, claim: Claim) -> None:
        """Remove the tombstone of the subject of a claim."""
        self._last.pop((claim.name, claim.key), None)
