"""Invalidations: what is out of date in the caches of all members.

Each member keeps cached values for itself, and no message carries them. An invalidation is an entry
of an internal map, so it is pushed, repaired and compared like all data, and a member that missed
it finds out. It ends when no value can be left that was cached before it.

A cached value knows the invalidations of its key that had been seen here when its computation
began. It is out of date as soon as there is another one. Clocks matter only where they differ by
so much that an invalidation has ended before it arrives.
"""

from __future__ import annotations

from collections.abc import Callable

from coterie.crdt import Store
from coterie.gossip.internal_maps import InternalMap, InternalMaps, Writes

LIFE_MAX = 3600.0
"""The longest life of a cached value, and how long an invalidation is kept, in seconds. In a
partition no value is out of date for longer."""

KEYS_MAX = 5_000
"""The most keys of a group with an invalidation of their own: 2 MB. When there are more, one
invalidation of all keys takes the place of these."""

ALL = "all"
"""The entry that invalidates every key of its group. Keys are bytes, so none is called so."""


class Invalidations:
    """The invalidations of one group of caches, as one member sees them."""

    def __init__(
        self,
        store: Store,
        maps: InternalMaps,
        group: str,
        changed: Callable[[bytes | None], None],
    ) -> None:
        """`changed` is called with each key that may have been invalidated, here or elsewhere, and
        with None when that may concern all.
        """
        self._store = store
        self._changed = changed
        self._map: InternalMap = maps.open(f"stale {group}", self._tell)

    def seen(self, key: bytes) -> Writes:
        """The invalidations of a key that are known here."""
        return self._map.events(key) | self._map.events(ALL)

    def of_all(self) -> Writes:
        """Those of all keys."""
        return self._map.events(ALL)

    def invalidate(self, key: bytes) -> None:
        """Let all members drop what they have cached under a key."""
        if len(self._map) >= KEYS_MAX and key not in self._map:
            self.clear()
        else:
            self._map.put(key, None, ttl=LIFE_MAX)
            self._changed(key)

    def clear(self) -> None:
        """Let all members drop what they have cached in this group."""
        self._map.put(ALL, None, ttl=LIFE_MAX)
        self._changed(None)
        keys = [self._map.full(key) for key in self._map if key != ALL]
        self._store.remove(keys)

    def _tell(self, key: str | bytes) -> None:
        self._changed(key if isinstance(key, bytes) else None)
