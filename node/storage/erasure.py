"""Erasing data everywhere, as laws on personal data want it.

A removal alone takes values out of memory. Their keys stay in the logs until all members have seen
it, and on a disk the bytes stay within pages and in SQLite's own log. So the member that erases
asks all others to answer when nothing is left there either. While another program reads the
database, its log cannot be emptied, and the answer has to wait.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import trio

from coterie.crdt import CausalContext, EWFlag, LWWMap, ORMap, ORSet, Store
from coterie.crdt.keys import close, encode_key, escape
from coterie.crdt.paths import kinds, section
from coterie.crdt.store import INTERNAL
from coterie.crdt.values import element_to_key
from coterie.node.storage.disk import Disk

log = logging.getLogger("coterie")

ERASED = "coterie.erased"
"""The topic of the query by which a member asks the others whether nothing is left."""

LOOK_AGAIN = 0.1
"""Seconds between two looks whether the log was cut, and between two attempts to empty SQLite's."""

KEPT = "what was erased is still in the data directory: %s"
READ = "another program reads state.db"


@dataclass(frozen=True, slots=True)
class Erasure:
    """What is known of an erasure when its time is up."""

    complete: bool
    """Whether nothing is left at any member."""
    waiting: tuple[str, ...]
    """The members that have not confirmed it, by name: the failed ones too."""


def keys_of(store: Store, name: str, key: Any, *, prefix: bool) -> list[bytes]:
    """The keys of all leaves to erase."""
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


def mark(store: Store) -> list[Any]:
    """What the other members have to have seen, for `is_gone`: a new event, which removes nothing.
    A member where it is stable has seen all that this one had, also what others have removed.
    """
    store.change([], [section(b"", INTERNAL + "erased", EWFlag)])
    return [store.replica, store.context.last(store.replica)]


async def is_gone(store: Store, disk: Disk | None, save: Callable[[], None], seen: Any) -> bool:
    """Return True when nothing is left here of what was removed up to a `mark`, and False when the
    disk does not allow that. `save` gives the disk what it lacks.
    """
    replica, last = seen
    removed = CausalContext([(str(replica), 1, int(last))] if last else [])
    while not store.stable.covers(removed):  # noqa: ASYNC110  # it has no event
        await trio.sleep(LOOK_AGAIN)
    # By now, all removals are here. But the log has the keys of those that another member lacks.
    logged = CausalContext((name, 1, max(log)) for name, log in store.log.items() if log)
    while store.unlogged or not store.stable.covers(logged):  # noqa: ASYNC110
        await trio.sleep(LOOK_AGAIN)
    store.history.clear()
    save()
    if disk is not None:
        await disk.flush()
        return await _leave_nothing(disk)
    return True


async def _leave_nothing(disk: Disk) -> bool:
    """Return True when the files have nothing of what was removed before."""
    if failure := await disk.rewrite():
        log.warning(KEPT, failure)
        return False
    if not await disk.scrub():
        log.warning(KEPT, READ)
        while not await disk.scrub():  # noqa: ASYNC110  # a program that ends is no event here
            await trio.sleep(LOOK_AGAIN)
    return True
