"""Finds the leaves that `erase` removes, and writes the barrier that all replicas must reach."""

from __future__ import annotations

from typing import Any

from .keys import encode_component, encode_key, escape
from .ormap import ORMap
from .orset import EWFlag, ORSet
from .paths import kinds, section
from .registers import LWWMap
from .store import INTERNAL, Store
from .values import DELETED, element_to_key


def keys_to_erase(store: Store, name: str, key: Any, *, prefix: bool) -> list[bytes]:
    """Return the keys of the visible leaves to erase.

    Raises:
        ValueError: `key` is combined with `prefix`, or the value `name` has no keys.
    """
    if key is not None and prefix:
        raise ValueError("cannot erase by key and by name prefix at the same time")
    start = escape(encode_key(name)) if prefix else encode_component(encode_key(name))
    if key is None:
        return list(store.keys(start))
    found: list[bytes] = []
    for kind in kinds(store.order, start):
        section_prefix = start + bytes([kind.KIND])
        if kind is ORSet:
            found += [leaf] if store.shown(leaf := section_prefix + element_to_key(key)) else []
        elif kind is LWWMap:
            found += [leaf] if store.shown(leaf := section_prefix + encode_key(key)) else []
        elif kind is ORMap:
            found += store.keys(section_prefix + encode_component(encode_key(key)))
        else:
            raise ValueError(f"{name!r} is a {kind.NAME}, which has no keys")
    return found


def delete_map_key(store: Store, name: str, key: Any) -> bool:
    """Write a tombstone for `key` if `name` is a map, and return whether it is.

    Unlike a removal, the tombstone also wins over an older put that `store` has not seen.
    """
    start = encode_component(encode_key(name))
    if key is None or [*kinds(store.order, start)] != [LWWMap]:
        return False
    leaf = section(b"", name, LWWMap) + encode_key(key)
    entry = store.entries.get(leaf)
    with store.unlimited():
        store.change([(leaf, DELETED, store.clock.tick(entry[0][0] if entry else 0))], ())
    return True


def remove_counter_tombstones(store: Store, name: str, key: Any, *, prefix: bool) -> None:
    """Remove the tombstones of erased counters, including those in lanes owned by other replicas.

    A tombstone contains the name and totals of its counter, and a lane without an owner would
    retain it forever. Call this only after all members have seen the erasure.
    """
    start = escape(encode_key(name)) if prefix else encode_component(encode_key(name))
    if key is not None:
        if type(key) not in (str, bytes):
            # Only set elements have other types, and sets contain no counters.
            return
        start += bytes([ORMap.KIND]) + encode_component(encode_key(key))
    for tombstones in [*store.lanes.tombstones.values()] if store.lanes is not None else ():
        # The tombstone of a later reset stays until it is stable: its owner may not have seen it.
        erased = [
            tombstone
            for tombstone in tombstones
            if tombstone.startswith(start)
            and all(write[1:3] in store.stable for write in store.entries.get(tombstone, ()))
        ]
        store.remove_tombstones(erased)
        for tombstone in erased:
            del tombstones[tombstone]


def write_barrier(store: Store) -> list[Any]:
    """Make a no-op update, and return its dot for use as a barrier.

    Once this dot is stable at a replica, the replica has seen everything that `store` had seen,
    including removals made by other replicas.
    """
    store.change([], [section(b"", INTERNAL + "erased", EWFlag)])
    return [store.replica, store.context.last(store.replica)]
