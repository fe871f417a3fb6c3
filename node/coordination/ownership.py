"""`node.owner(key)`: which member a key belongs to, so that just one does what it needs."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

from coterie.gossip import Member, Where
from coterie.gossip.coordination.ownership import ANY, Choice
from coterie.node.messaging import Selection, selection
from coterie.node.subscriptions import YET, Nothing, Reader

KEYS_AT_ONCE = 500
"""Keys whose owners are looked up before other tasks run, which takes some milliseconds."""


@dataclass(frozen=True, slots=True)
class OwnerChanged:
    """A key has an owner, or another one than before; None when no member may own it."""

    key: Any
    owner: Member | None


def owner_choice(where: Selection, weights: str, zones: str) -> Choice:
    """Which members may own keys; `ValueError` or `TypeError` for what selects none."""
    if type(weights) is not str or type(zones) is not str:
        raise TypeError("weights and zones are the names of tags")
    if where is None and not weights and not zones:
        return ANY
    return Choice(selection(where) or Where(), weights, zones)


class OwnerReader(Reader[OwnerChanged]):
    """Iterates over the owners of some keys, for one reader: first the present one of each, then
    each change. A slow reader gets the latest.
    """

    def __init__(self, keys: Iterable[Any], owner: Callable[[Any], Member | None]) -> None:
        super().__init__()
        self._keys = list(keys)
        self._owner = owner
        self._told: dict[int, str | None] = {}
        """The name of the owner that was told last, by the place of the key."""
        self._left = deque(range(len(self._keys)))
        self.news.set()

    def notice(self) -> None:
        """The member table has changed."""
        self._left = deque(range(len(self._keys)))
        self.news.set()

    def poll(self) -> OwnerChanged | Nothing:
        if self._closed:
            raise StopAsyncIteration
        for _ in range(KEYS_AT_ONCE):
            if not self._left:
                self.news.clear()
                break
            at = self._left.popleft()
            owner = self._owner(self._keys[at])
            name = None if owner is None else owner.name
            if at not in self._told or self._told[at] != name:
                self._told[at] = name
                return OwnerChanged(self._keys[at], owner)
        return YET
