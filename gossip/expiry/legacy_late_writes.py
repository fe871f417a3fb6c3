"""Removes the writes that the drop of an expired name has missed, as release 0.5 does.

A *name* identifies a replicated value, such as a whole map, and `Node.expire` gives it a deadline.
To *drop* the name is to remove all keys of the value. Release 0.5 cannot hide an expired value as
later releases do, so the members follow its procedure while the cluster has a member of that
release.

In that release, one member drops an expired name, and replicates a *marker* that says so. The drop
cannot remove the *late writes*, which other members had stored but the dropping member had not
received. Each member therefore removes its late writes when the marker arrives.

A write that was made after its writer saw the marker must stay, but can overtake the marker. Such a
write travels with its sender's full causal context, which the store keeps as an *extra context* of
the key until it has caught up. A write is therefore late only if this member had it while its key
had no extra context.
"""

from __future__ import annotations

from collections import deque
from itertools import islice
from typing import NamedTuple

from coterie.crdt import CausalContext, Store
from coterie.crdt.core.fragment import EMPTY_CONTEXT
from coterie.crdt.core.keys import after_prefix

from .deadlines import data_prefix
from .entry_expiry import (
    MAX_EXPIRED_KEYS_PER_SLICE,
)

MAX_KEYS_AHEAD = 256
"""While more keys have an extra context, the previous checkpoint stays in use, which is safe."""


class Checkpoint(NamedTuple):
    """The writes that a member had, together with all markers that their writers had seen."""

    context: CausalContext
    keys_ahead: dict[bytes, CausalContext]
    """For each key with an extra context, the earlier context that applies instead."""


class Sweep(NamedTuple):
    """A pass over the keys of an expired name."""

    cursor: bytes
    end: bytes | None
    checkpoint: Checkpoint
    """The last checkpoint before the marker arrived."""
    last_own: int
    """The counter of the last local update before the marker arrived."""


class LateWrites:
    """Finds and removes late writes."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._checkpoint = Checkpoint(EMPTY_CONTEXT, {})
        self._join_count = -1
        self.sweeps: deque[Sweep] = deque()
        """The sweeps that `advance` has yet to finish."""

    def take_checkpoint(self) -> None:
        """Record the current state. Every marker in the store must have been handled."""
        store, (previous, keys_ahead) = self._store, self._checkpoint
        if store.join_count != self._join_count and len(store.extra_contexts) <= MAX_KEYS_AHEAD:
            self._join_count = store.join_count
            # The context needs no copy, because only local updates modify it in place.
            self._checkpoint = Checkpoint(
                store.context,
                {
                    key: keys_ahead.get(key, previous)
                    for key, extra in store.extra_contexts.items()
                    if not store.context.covers(extra)
                },
            )

    def on_marker(self, name: str) -> None:
        """Start removing the late writes of `name`, whose marker has just arrived."""
        store, prefix = self._store, data_prefix(name)
        last_own = store.context.last(store.replica)
        # The first slice cannot wait. A counter stores the running totals of each writer, so the
        # next increment would otherwise carry the late totals into a write that stays.
        self._remove_slice(Sweep(prefix, after_prefix(prefix), self._checkpoint, last_own))

    def advance(self) -> None:
        """Process the next slice of an unfinished sweep."""
        self._remove_slice(self.sweeps.popleft())

    def _remove_slice(self, sweep: Sweep) -> None:
        store = self._store
        if store.in_batch:
            self.sweeps.append(sweep)
            return
        keys = [*islice(store.key_index.range(sweep.cursor, sweep.end), MAX_EXPIRED_KEYS_PER_SLICE)]
        if late := [key for key in keys if self._is_late(key, sweep)]:
            with store.unlimited():
                store.remove(late)
        if len(keys) == MAX_EXPIRED_KEYS_PER_SLICE:
            self.sweeps.append(sweep._replace(cursor=keys[-1] + b"\0"))

    def _is_late(self, key: bytes, sweep: Sweep) -> bool:
        """Return whether all writes of `key` are late, apart from tombstones."""
        store, kind = self._store, self._store.schema.leaf_type(key)
        before = sweep.checkpoint.keys_ahead.get(key, sweep.checkpoint.context)
        for write in store.entries[key]:
            _, replica, counter, _ = write
            is_own = replica == store.replica
            is_late = counter <= sweep.last_own if is_own else (replica, counter) in before
            if not is_late and kind.is_visible((write,)):
                return False
        return True
