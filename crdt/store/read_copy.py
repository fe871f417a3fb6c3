"""Copies a range of a store, so that a large read can run without the node's lock.

Decoding 100,000 values takes seconds. Entries are immutable, so copying the references to them
takes only milliseconds. The copy has the state of one moment, and any thread can decode it.
"""

from coterie.crdt.core.clock import HybridClock
from coterie.crdt.core.expiry import ExpiryIndex
from coterie.crdt.core.kernel import Kernel
from coterie.crdt.core.key_index import KeyIndex
from coterie.crdt.core.keys import after_prefix
from coterie.crdt.core.schema import TYPES
from coterie.crdt.types.replicated import Replicated

MAX_DIRECT_READ_LEAVES = 1000
"""A read of at most this many leaves needs no copy. Takes up to 50 ms."""


class ReadCopy(Kernel):
    """The visible keys of `source` under `prefix`, with a stopped clock. It is only for reading.

    Pass `may_have_counters=False` only if no counter can be under `prefix`. The copy may then omit
    the invisible leaves, without which the sum of a counter would be wrong.
    """

    def __init__(self, source: Kernel, prefix: bytes, *, may_have_counters: bool = True) -> None:
        now = source.clock.current_time()
        super().__init__(source.replica, HybridClock(lambda: now), source.schema)
        keys = source.key_index.list_range(prefix, after_prefix(prefix))
        # A counter also reads invisible leaves, which the index does not list. Copying a whole
        # table is about ten times as fast per key as selecting from it.
        if may_have_counters or 10 * len(keys) > len(source.entries):
            self.entries = source.entries.copy()
        else:
            self.entries = {key: source.entries[key] for key in keys}
        # The indexes must not refer to the copy, or only the garbage collector could free it.
        self.expiries = ExpiryIndex({}, self.clock, lambda _: None)
        # `keys` has only visible keys, so `is_visible` can accept them all. No key in a store is
        # empty, so `bool` does that, and without a call of a Python function for each key.
        self.key_index = KeyIndex(
            is_visible=bool, all_keys=lambda: keys, steps=source._path_steps, expiries=self.expiries
        )


def are_many(leaves: list[bytes]) -> bool:
    """Return whether a read of `leaves` should use a copy."""
    return len(leaves) > MAX_DIRECT_READ_LEAVES


def is_large(kernel: Kernel, prefix: bytes) -> bool:
    """Return whether a read of the keys under `prefix` should use a copy."""
    limit = MAX_DIRECT_READ_LEAVES
    return len(kernel.entries) > limit and kernel.count(prefix) > limit


def copy_if_large[T: Replicated](value: T, key_prefix: bytes = b"") -> T | None:
    """Return a copy of the leaves of `value` under `key_prefix`, or None if a read visits few."""
    prefix = value._prefix + key_prefix
    if not is_large(value._kernel, prefix):
        return None
    value._hide_if_expired()
    # `INSIDE` has the types that can be nested in a value. An `ORMap` can contain counters, whereas
    # an `LWWMap` or an `ORSet` contains only plain data.
    is_container = bool(value.INSIDE)
    copy = ReadCopy(value._kernel, prefix, may_have_counters=is_container)
    view: T = TYPES[value.KIND].view_of(copy, value._prefix, value._root)
    return view
