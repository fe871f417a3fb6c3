"""Finds and removes every trace of erased data in a store.

An erasure first removes the visible leaves (`keys_to_erase`), and then the invisible leaves that
still hold data, such as expired entries and tombstones.

Counters need more care. The tombstone of a part says how much of the part's totals was reset.
Suppose that a part with the total 5 is erased together with its tombstone, while its absent writer
has already counted to 6. When the writer returns, the counter would read 6 instead of 1. The
tombstone cannot stay, because its key contains the counter's name. The internal map `ERASED_PARTS`
therefore keeps the totals under the part's anonymous ID, from which `restore_tombstone` can reset
the part again.

Normally only the owner of a lane removes the lane's tombstones.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Any

from coterie.crdt.core.fragment import PAYLOAD, STAMP, NewWrite, dot_of
from coterie.crdt.core.keys import encode_component, encode_key, escape
from coterie.crdt.core.lanes import lane_of
from coterie.crdt.core.paths import kinds, section
from coterie.crdt.core.values import DELETED, Value, element_to_key
from coterie.crdt.store.batch import MAX_BATCH_KEYS
from coterie.crdt.store.formats import counter_part
from coterie.crdt.store.store import INTERNAL, Store
from coterie.crdt.types.counter import MAX_COUNTER_TOTAL
from coterie.crdt.types.ewflag import EWFlag
from coterie.crdt.types.lwwmap import LWWMap
from coterie.crdt.types.ormap import ORMap
from coterie.crdt.types.orset import ORSet
from coterie.crdt.types.pncounter import PNCounter, is_missing_reset

from .part_archive import ARCHIVED_PARTS

ERASED_PARTS = "erased parts"
"""The internal map with the totals of each counter part whose tombstone was erased."""

IMPORTS_MAP = "imports"
"""The internal map of the replicas that were imported from the backups of other clusters."""

PROTOCOL_STATE = tuple(
    section(b"", INTERNAL + name, LWWMap)
    for name in (ARCHIVED_PARTS, ERASED_PARTS, IMPORTS_MAP, "lanes", "heirs", "absent", "failed")
)
"""The sections of the internal maps that keep the data exact. They contain no application data, so
an empty prefix does not erase them.
"""


def keys_to_erase(store: Store, name: str, key: Any, *, prefix: bool) -> list[bytes]:
    """Return the keys of the leaves to erase.

    Raises:
        ValueError: `key` is combined with `prefix`, or the value `name` has no keys.
    """
    if key is not None and prefix:
        raise ValueError("cannot erase by key and by name prefix at the same time")
    start = _key_prefix(name, is_prefix=prefix)
    if key is None:
        leaves = (*store.keys(start), *_expired_keys(store, start))
        return [leaf for leaf in leaves if not leaf.startswith(PROTOCOL_STATE)]
    found: list[bytes] = []
    for kind in kinds(store.key_index, start):
        section_prefix = start + bytes([kind.KIND])
        if kind is ORSet or kind is LWWMap:
            leaf = section_prefix + (element_to_key(key) if kind is ORSet else encode_key(key))
            if store.is_visible(leaf):
                found.append(leaf)
        elif kind is ORMap:
            found += store.keys(section_prefix + encode_component(encode_key(key)))
        else:
            raise ValueError(f"{name!r} is a {kind.NAME}, which has no keys")
    return found


def leaf_filter(name: str, key: Any, *, prefix: bool) -> Callable[[bytes], bool]:
    """Return a predicate for the keys of all leaves that an erasure covers, visible or not."""
    if key is None:
        start = _key_prefix(name, is_prefix=prefix)
        return lambda leaf: leaf.startswith(start) and not leaf.startswith(PROTOCOL_STATE)
    leaves: set[bytes] = set()
    nested: tuple[bytes, ...] = ()
    # Not every set element is a valid map key, and vice versa.
    with suppress(TypeError, ValueError):
        leaves.add(section(b"", name, ORSet) + element_to_key(key))
    with suppress(TypeError, ValueError):
        leaves.add(section(b"", name, LWWMap) + encode_key(key))
        nested = (section(b"", name, ORMap) + encode_component(encode_key(key)),)
    return lambda leaf: leaf in leaves or leaf.startswith(nested)


def _key_prefix(name: str, *, is_prefix: bool) -> bytes:
    """Return the prefix of all keys of the value `name`, or of the values that start with it."""
    return escape(encode_key(name)) if is_prefix else encode_component(encode_key(name))


def _expired_keys(store: Store, start: bytes) -> list[bytes]:
    """Return the keys that begin with `start`, and have expired writes that are not dropped yet."""
    store.expiries.hide_prefix(start)
    return [key for key in store.expiries.hidden if key.startswith(start) and key in store.entries]


def delete_map_key(store: Store, name: str, key: Any) -> bool:
    """Write a tombstone for `key` if `name` is a map or has no type, and return whether it did.

    Unlike a removal, the tombstone also wins over an older put that `store` has not seen.
    """
    types = set(kinds(store.key_index, encode_component(encode_key(name))))
    if not isinstance(key, str | bytes) or types - {LWWMap}:
        return False
    leaf = section(b"", name, LWWMap) + encode_key(key)
    entry = store.entries.get(leaf)
    with store.unlimited():
        store.write_many([(leaf, DELETED, store.clock.tick(entry[0][STAMP] if entry else 0))], ())
    return True


def remove_hidden_values(store: Store, name: str, key: Any, *, prefix: bool) -> None:
    """Remove the values from the invisible leaves of an erased value, and keep the tombstones.

    Such a value has expired, or has lost against a concurrent delete.
    """
    expired: list[bytes] = []
    tombstones: list[NewWrite] = []
    for leaf in list(filter(leaf_filter(name, key, prefix=prefix), store.entries)):
        if store.is_visible(leaf):
            continue
        entry = store.entries[leaf]
        deletes = [write[STAMP] for write in entry if write[PAYLOAD] is DELETED]
        if 0 < len(deletes) < len(entry):
            # With the same timestamp, the new tombstone wins against the same puts.
            tombstones.append((leaf, DELETED, max(deletes)))
        elif not deletes and leaf in store.expiries.hidden:
            expired.append(leaf)
    if tombstones or expired:
        with store.unlimited():
            store.write_many(tombstones, expired)


def remove_invisible_leaves(store: Store, name: str, key: Any, *, prefix: bool) -> None:
    """Remove the expired entries and the counter tombstones of an erased value.

    A member can hold an expired entry that the erasing member has dropped already. A tombstone
    contains the name and totals of its counter, and a lane without an owner would retain it
    forever, so it is replaced with a record in `ERASED_PARTS`, which has no name. Call this only
    after all members have seen the erasure.
    """
    start = _key_prefix(name, is_prefix=prefix)
    if key is not None:
        if not isinstance(key, str | bytes):
            # Only set elements have other types, and sets contain no counters.
            return
        start += bytes([ORMap.KIND]) + encode_component(encode_key(key))
    store.remove([leaf for leaf in _expired_keys(store, start) if not store.is_visible(leaf)])
    if store.lanes is not None:
        for tombstones in list(store.lanes.tombstones.values()):
            # The tombstone of a later reset stays until it is stable, because its owner may not
            # have seen it.
            erased = [
                tombstone
                for tombstone in tombstones
                if tombstone.startswith(start)
                and all(dot_of(write) in store.stable for write in store.entries.get(tombstone, ()))
            ]
            reset = [
                leaf for leaf in erased if leaf in store.entries and not store.is_visible(leaf)
            ]
            _replace_with_records(store, reset)
            for tombstone in erased:
                del tombstones[tombstone]


def _replace_with_records(store: Store, tombstones: list[bytes]) -> None:
    """Remove `tombstones`, and record their totals in the same change."""
    records: list[NewWrite] = []
    for tombstone in tombstones:
        part = counter_part(tombstone)
        # A part without a lane was written by release 0.3.0 or earlier, and no longer changes.
        if lane_of(part):
            key = section(b"", INTERNAL + ERASED_PARTS, LWWMap) + encode_key(part.decode())
            up, down, *_ = PNCounter.tombstone_for(store.entries[tombstone])
            # A returning member can bring back the tombstone of an earlier, smaller reset.
            recorded = [parse_totals(write[PAYLOAD]) for write in store.entries.get(key, ())]
            totals = max([(up, down), *filter(None, recorded)])
            records.append((key, list(totals), store.clock.tick(0)))
    if tombstones:
        with store.unlimited():
            store.write_many(records, tombstones, as_batch=2 * len(tombstones) <= MAX_BATCH_KEYS)


def parse_totals(value: Value) -> tuple[int, int] | None:
    """Return the totals in a record of `ERASED_PARTS`, or None if the record is malformed."""
    match value:
        case [int(up), int(down), *_] if min(up, down) >= 0 and max(up, down) <= MAX_COUNTER_TOTAL:
            return int(up), int(down)
    return None


def restore_tombstone(store: Store, key: bytes, up: int, down: int) -> bool:
    """Reset the first `up` increments and `down` decrements of an erased part that has returned.

    The tombstone does not replace the part's live writes. Only the owner of a lane may write a
    visible part, or a delayed copy of the part could outlive a later reset. Return whether the
    part needed the tombstone.
    """
    if not is_missing_reset(store.entries[key], up, down):
        return False
    with store.unlimited():
        store.write_many([(key, (up, down, up, down), 0)], (), concurrent=True)
    return True


def write_barrier(store: Store) -> list[Any]:
    """Make a no-op update, and return its dot for use as a barrier.

    Once this dot is stable at a replica, the replica has seen everything that `store` had seen,
    including removals made by other replicas.
    """
    store.write_many([], [section(b"", INTERNAL + "erased", EWFlag)])
    return [store.replica, store.context.last(store.replica)]
