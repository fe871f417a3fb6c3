"""Finds the bounded counters that have more decrements than increments."""

from __future__ import annotations

import trio

from coterie.crdt import BoundedCounter, Store
from coterie.crdt.core.keys import decode_key
from coterie.crdt.core.paths import walk
from coterie.crdt.core.schema import TYPES
from coterie.crdt.types.counter import VALUE

VALUES_PER_CHECKPOINT = 256


async def find_overspent(store: Store) -> dict[str, int]:
    """Return the excess of each overspent counter by its path, such as `'stock'/'tea'`."""
    excesses = {}
    for count, counter in enumerate(store.values_of_type(BoundedCounter), 1):
        if counter is not None and (total := counter._sum(VALUE)) < 0:
            names = (repr(decode_key(step.name)) for step in walk(counter._prefix, TYPES))
            excesses["/".join(names)] = -total
        if count % VALUES_PER_CHECKPOINT == 0:
            await trio.lowlevel.checkpoint()
    return excesses
