"""Finds the leaves that `erase` removes, and marks the point that all replicas have to reach."""

from __future__ import annotations

from typing import Any

from .keys import close, encode_key, escape
from .ormap import ORMap
from .orset import EWFlag, ORSet
from .paths import kinds, section
from .registers import LWWMap
from .store import INTERNAL, Store
from .values import element_to_key


def keys_of(store: Store, name: str, key: Any, *, prefix: bool) -> list[bytes]:
    """Return the keys of the visible leaves to erase.

    Raises:
        ValueError: `key` is combined with `prefix`, or the value `name` has no keys.
    """
    if key is not None and prefix:
        raise ValueError("erase takes a key of one name, or a prefix of names")
    start = escape(encode_key(name)) if prefix else close(encode_key(name))
    if key is None:
        return list(store.keys(start))
    found: list[bytes] = []
    for kind in kinds(store.order, start):
        whole = start + bytes([kind.KIND])
        if kind is ORSet:
            found += [leaf] if store.shown(leaf := whole + element_to_key(key)) else []
        elif kind is LWWMap:
            found += [leaf] if store.shown(leaf := whole + encode_key(key)) else []
        elif kind is ORMap:
            found += store.keys(whole + close(encode_key(key)))
        else:
            raise ValueError(f"{name!r} is a {kind.NAME}, which has no keys")
    return found


def remove_counter_tombstones(store: Store, name: str, key: Any, *, prefix: bool) -> None:
    """Remove the tombstones of erased counters, also in lanes that this replica does not own.

    A tombstone has the name and the totals of its counter, and a lane without an owner would keep
    it forever. Call this only when all members have seen the erasure.
    """
    start = escape(encode_key(name)) if prefix else close(encode_key(name))
    if key is not None:
        if type(key) not in (str, bytes):
            return  # only the elements of sets have other types
        start += bytes([ORMap.KIND]) + close(encode_key(key))
    for tombstones in [*store.lanes.tombstones.values()] if store.lanes is not None else ():
        erased = [each for each in tombstones if each.startswith(start)]
        store.remove_tombstones(erased)
        for each in erased:
            del tombstones[each]


def mark(store: Store) -> list[Any]:
    """Make an update that removes nothing, and return its dot.

    A replica at which this dot is stable has seen everything that `store` had seen, including the
    removals made by other replicas.
    """
    store.change([], [section(b"", INTERNAL + "erased", EWFlag)])
    return [store.replica, store.context.last(store.replica)]
