"""Describes the data that an erasure removes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

from coterie.gossip.sharding.erasure import EVERYTHING, selector_for


class ErasureTarget(NamedTuple):
    """The arguments of `Node.erase` that select the data."""

    name: str
    key: Any
    is_prefix: bool

    @property
    def may_be_sharded(self) -> bool:
        """Whether a sharded map can have the key."""
        return self.key is None or isinstance(self.key, str | bytes)

    def names(self, known: Iterable[str]) -> list[str]:
        """Return the names of the selected maps. A prefix selects among the names `known`."""
        if self.is_prefix:
            return sorted(name for name in known if name.startswith(self.name))
        return [self.name]

    def selectors(self, known: Iterable[str]) -> list[bytes]:
        """Return the hashes by which shards find the selected entries of the maps in `names`."""
        if self.is_prefix and not self.name:
            return [EVERYTHING]
        return [selector_for(name, self.key) for name in self.names(known)]
