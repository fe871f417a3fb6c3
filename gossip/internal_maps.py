"""Maps in which members keep what they coordinate by. Users cannot have their names.

They are replicated like other maps. The machine that uses one is told of each key that changes,
here or elsewhere.
"""

from __future__ import annotations

from collections.abc import Callable

from coterie.crdt import LWWMap, Store
from coterie.crdt.context import Dot
from coterie.crdt.keys import decode_key, encode_key
from coterie.crdt.paths import section
from coterie.crdt.store import INTERNAL, parse_key
from coterie.crdt.values import DELETED, ENDING, Timed, Value, detached

Changed = Callable[[str | bytes], None]
"""Called with a key that has changed."""

Writes = frozenset[tuple[str, int]]
"""Each by its replica and number."""

NONE = Writes()


class InternalMap(LWWMap):
    """A map whose name is ours alone, so that no write has to look for another type of it."""

    __slots__ = ()

    def keep(self, key: str, value: Value, ttl: float | None = None) -> None:
        """Put what this member needs to go on: also when it is full."""
        store = self._kernel
        assert isinstance(store, Store)
        with store.unlimited():
            self.put(key, value, ttl)

    def kept(self, key: str) -> Value:
        """The value of an entry until it is dropped, also if it has ended by the clock of now."""
        entry = self._entry(encode_key(key))
        payload = entry[0][3] if entry else None
        if isinstance(payload, Timed):
            return payload.value
        return None if payload is DELETED else detached(payload)

    def versions(self, key: str) -> list[tuple[Dot, Value]]:
        """Return all concurrent values of an entry with their dots, including expired ones."""
        return [
            ((replica, number), payload.value if isinstance(payload, Timed) else detached(payload))
            for _, replica, number, payload in self._entry(encode_key(key))
            if payload is not DELETED
        ]

    def is_caught_up(self, key: str) -> bool:
        """Return whether this member has everything that the writers of an entry had seen."""
        return self._kernel.context.covers(self._kernel.ahead(self.full(key)))

    def _require_type(self, key: bytes) -> None:
        """It has this type."""

    def full(self, key: str | bytes) -> bytes:
        """The key in the store, for `Store.remove`."""
        return self._prefix + encode_key(key)

    def events(self, key: str | bytes) -> Writes:
        """The writes with an end that are held of a key."""
        entry = self._entry(encode_key(key))
        if entry is None:
            return NONE
        return frozenset((write[1], write[2]) for write in entry if type(write[3]) in ENDING)


class InternalMaps:
    """The maps of one store that are in use."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._changed: dict[bytes, Changed] = {}
        self.leaves = False
        """Whether this member leaves: then it puts nothing in order any more."""

    @property
    def may_write(self) -> bool:
        """Whether a machine may write by itself now, and not within a call of the user."""
        return not self.leaves and self.is_open

    @property
    def is_open(self) -> bool:
        """Whether any write is possible now, also while this member hands over what it has."""
        return not (self._store.frozen or self._store.in_batch)

    def open(self, name: str, changed: Changed) -> InternalMap:
        """The map called `name`. `changed` is called when `tell` is."""
        prefix = section(b"", INTERNAL + name, LWWMap)
        self._changed[prefix] = changed
        return InternalMap.over(self._store, prefix, (LWWMap.KIND, len(prefix)))

    def tell(self) -> None:
        """Tell of each key that has changed since the last call."""
        keys = self._store.internal
        while keys:
            key = next(reversed(keys))
            prefix = parse_key(key)[2]
            if prefix in self._changed:
                self._changed[prefix](decode_key(key[len(prefix) :]))
            keys.pop(key, None)  # last: an interrupt may have come before
