"""The names of the sharded maps.

The key of a sharded entry holds only a hash of its map's name, so the names are kept in an internal
map that every member replicates. A name is written once, by the first member that uses the map.
Release 0.3.0 stored no names, so the maps in its data are unnamed until a member uses them.

An erasure removes the name of a map after its entries. Suppose that a member writes to the map in
between. The writer finds the name registered, and the erasure then removes the name, so the new
entry is in an unnamed map, and no erasure of a prefix can be complete. A member therefore registers
a removed name again if the member has written to the map since the erasure began, or if the erasure
has left newer entries in its replicas. The same holds for a map that is created during the erasure.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from hashlib import blake2b

from coterie.crdt import LWWMap, Store
from coterie.crdt.core.keys import decode_key, encode_key
from coterie.crdt.core.paths import section
from coterie.crdt.store.store import INTERNAL
from coterie.gossip.support.internal_maps import InternalMaps

HASH_BYTES = 8

MAP_PREFIX_BYTES = 1 + HASH_BYTES
"""The size of the prefix that all keys of a map share: a type tag and the hash of the name."""

NAMES_MAP = "shard names"

NAMES_SECTION = section(b"", INTERNAL + NAMES_MAP, LWWMap)

MAX_RUNNING_ERASURES = 1024
"""Limits the remembered erasures, because an erasure whose coordinator fails never ends."""


def map_prefix(name: str) -> bytes:
    """Return the prefix of the full keys of the sharded map `name`."""
    return encode_key(blake2b(name.encode(), digest_size=HASH_BYTES).digest())


def registered_name(store_key: bytes) -> str | None:
    """Return the map name that `store_key` registers, or None for any other key."""
    if not store_key.startswith(NAMES_SECTION):
        return None
    name = decode_key(store_key[len(NAMES_SECTION) :])
    return name if isinstance(name, str) else None


def _hash_target(name: str, *, is_prefix: bool) -> tuple[int | None, bytes]:
    """Return the length of a prefix, and a hash, because no member may keep an erased name."""
    return len(name) if is_prefix else None, map_prefix(name)


class MapNames:
    """The replicated registry of the names of sharded maps."""

    def __init__(self, store: Store, maps: InternalMaps) -> None:
        self._store = store
        self._maps = maps
        self._map = maps.open(NAMES_MAP, self._on_name_changed)
        self.by_prefix: dict[bytes, str] = {}
        """The registered names, by `map_prefix`."""
        self.erasing: set[bytes] = set()
        """The `map_prefix` of each map that is being erased, and has not been used since."""
        self._reused: set[bytes] = set()
        """The `map_prefix` of each map that has been used since its erasure began."""
        self._running_erasures: deque[tuple[int | None, bytes]] = deque(maxlen=MAX_RUNNING_ERASURES)
        """The `_hash_target` of each erasure that may still remove a name."""
        self.before_removal: Callable[[], None] = lambda: None
        """Called when a name has been removed, while `by_prefix` still has the name."""

    def _on_name_changed(self, name: str | bytes) -> None:
        if not isinstance(name, str):
            return
        prefix = map_prefix(name)
        if self._map.get_including_expired(name) is not None:
            if prefix not in self.by_prefix and self._is_being_erased(name):
                self.erasing.add(prefix)
            self.by_prefix[prefix] = name
        elif prefix in self.by_prefix:
            self.before_removal()
            del self.by_prefix[prefix]
            self.erasing.discard(prefix)
            if prefix in self._reused:
                self._reused.remove(prefix)
                self.add(name)

    def on_erasure(self, is_selected: Callable[[bytes], bool]) -> None:
        """Note the start of an erasure of the maps whose `map_prefix` satisfies `is_selected`."""
        self.erasing.update(filter(is_selected, self.by_prefix))
        self._reused -= self.erasing

    def expect_removal(self, name: str, *, is_prefix: bool) -> None:
        """Note that an erasure of `name` may also remove names that are not registered yet."""
        self._running_erasures.append(_hash_target(name, is_prefix=is_prefix))

    def on_removal_received(self, name: str, *, is_prefix: bool) -> None:
        """End the effect of `expect_removal`, because the erasure has removed its names."""
        with suppress(ValueError):
            self._running_erasures.remove(_hash_target(name, is_prefix=is_prefix))

    def _is_being_erased(self, name: str) -> bool:
        return any(map_prefix(name[:length]) == hashed for length, hashed in self._running_erasures)

    def on_used(self, prefix: bytes) -> None:
        """Keep the name of the map with `prefix` registered, even if an erasure removes it."""
        if prefix in self.erasing:
            self._reused.add(prefix)
            self.erasing.discard(prefix)

    def matching(self, prefix: str) -> list[str]:
        """Return the sorted names that start with `prefix`."""
        return sorted(name for name in self.by_prefix.values() if name.startswith(prefix))

    def add(self, name: str) -> None:
        """Register `name`, unless it is registered already."""
        if self._maps.is_open and map_prefix(name) not in self.by_prefix:
            self._map.put_essential(name, value=True)
            self._on_name_changed(name)

    def remove(self, name: str) -> None:
        """Remove `name` without leaving a tombstone."""
        self._store.remove([self._map.store_key(name)])
        self._on_name_changed(name)
