"""A map of replicated values, nested to any depth.

An entry has no leaf of its own: a key exists while a value below it has a visible leaf. The key of
a leaf follows the path to its value (`paths.py`), so a value within a map is the same facade as a
standalone one. A delete removes the writes that it has seen of every leaf below the key. A
concurrent update is a write that the delete has not seen, so it survives, with its own part alone.
A deleted counter leaves a tombstone, which tells the deleted amount from later increments.

Reference: Almeida, Shoker, Baquero, "Delta state replicated data types" (2018), section 7.4.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, ClassVar, TypeVar

from .counter import PNCounter
from .keys import close, decode_key, encode_key
from .mutation_lock import changes
from .orset import EWFlag, ORSet
from .paths import check, leaf_type, require_type, section, sections
from .registers import LWWRegister, MVRegister
from .replicated import Delta, Replicated
from .schema import TYPES, Kind

Key = str | bytes
T = TypeVar("T", bound=Replicated)


class ORMap(Replicated):
    """A map from `str` or `bytes` to replicated values, each created by its first change.

    >>> a = ORMap("a")
    >>> change = a.map("cart").counter("milk").increment(2)
    >>> b = a.fork("b")
    >>> del a["cart"]
    >>> change = b.map("cart").counter("milk").increment()  # concurrent
    >>> change = b.map("cart").register("note").set("ripe")
    >>> a.merge(b), a.value
    (True, {'cart': {'milk': 1, 'note': 'ripe'}})
    """

    KIND = 9
    NAME = "ormap"
    INSIDE: ClassVar[Mapping[int, Kind]] = {
        kind.KIND: kind for kind in (PNCounter, EWFlag, LWWRegister, MVRegister, ORSet)
    }
    __slots__ = ()

    def counter(self, key: Key) -> PNCounter:
        """The counter under `key`, live. `CrdtError` when another type is there."""
        return self._open(key, PNCounter)

    def set(self, key: Key) -> ORSet:
        """The set under `key`, live. `CrdtError` when another type is there."""
        return self._open(key, ORSet)

    def map(self, key: Key) -> ORMap:
        """The map of values under `key`, live. `CrdtError` when another type is there."""
        return self._open(key, ORMap)

    def register(self, key: Key) -> LWWRegister:
        """The register under `key`, live. `CrdtError` when another type is there."""
        return self._open(key, LWWRegister)

    def mvregister(self, key: Key) -> MVRegister:
        """The multi-value register under `key`, live. `CrdtError` when another type is there."""
        return self._open(key, MVRegister)

    def flag(self, key: Key) -> EWFlag:
        """The flag under `key`, live. `CrdtError` when another type is there."""
        return self._open(key, EWFlag)

    @changes()
    def delete(self, key: Key) -> Delta:
        """Delete everything under `key`, at every depth, that this replica has seen; `KeyError`
        when the map has no such key.
        """
        below = list(self._kernel.keys(self._prefix + close(encode_key(key))))
        if not below:
            raise KeyError(key)
        return self._change(*self._kernel.removal(below))

    def __delitem__(self, key: Key) -> None:
        self.delete(key)

    def __contains__(self, key: object) -> bool:
        try:
            path = self._prefix + close(encode_key(key))  # type: ignore[arg-type]
        except (TypeError, ValueError):  # it cannot be a key, so the map has none
            return False
        return self._kernel.order.first(path, path) is not None

    def __len__(self) -> int:
        return self._kernel.order.names(self._prefix)

    def __iter__(self) -> Iterator[Key]:
        """The keys, in order."""
        names = [name for name, _ in sections(self._kernel.order, self._prefix)]
        return map(decode_key, dict.fromkeys(names))

    @property
    def value(self) -> dict[Key, Any]:
        """The plain values by key, in key order. When a key was created concurrently with several
        types, it has the value of the first of counter, flag, register, mvregister, set, map.
        """
        values: dict[Key, Any] = {}
        maps = [(self._prefix, values)]
        while maps:
            prefix, around = maps.pop()
            for key, path in sections(self._kernel.order, prefix):
                name, kind = decode_key(key), TYPES[path[-1]]
                if name in around:
                    continue
                if kind is ORMap:
                    around[name] = inner = dict[Key, Any]()
                    maps.append((path, inner))
                else:
                    around[name] = kind.over(self._kernel, path, self._root).value
        return values

    @classmethod
    def leaf_type(cls, key: bytes) -> Kind:
        """The type of the value that a path leads to."""
        return leaf_type(key, cls.INSIDE)

    @classmethod
    def check_key(cls, key: bytes) -> Kind:
        """The key is a path to a value, and the key of a leaf of that."""
        return check(key, cls.INSIDE)

    def _open(self, key: Key, kind: type[T]) -> T:
        path = section(self._prefix, key, kind)
        require_type(self._kernel.order, path, self._kernel.schema.INSIDE)
        value = kind.over(self._kernel, path, self._root)
        value._door = self._door
        return value


ORMap.INSIDE = {**ORMap.INSIDE, ORMap.KIND: ORMap}
