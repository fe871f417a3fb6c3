"""Computes the merges of a store.

A store merges like any kernel (see `Draft` in `core/kernel.py`). In addition, it notes the dots and
the batches to log, keeps removals apart from live writes, and has a fast path for ordinary writes.
"""

from collections.abc import Mapping
from functools import partial

from coterie.crdt.core.context import CausalContext, Span
from coterie.crdt.core.fragment import PAYLOAD, Entry, Fragment, KeyContext, add_spans, union
from coterie.crdt.core.kernel import Draft, Kernel
from coterie.crdt.core.pair_cache import PairCache
from coterie.crdt.core.values import REMOVED

from .bulk_join import join_simple_leaves
from .change import StoreChange
from .short_context import ShortContexts


class StoreDraft(Draft):
    """Computes the `StoreChange` that merges remote state into a store."""

    __slots__ = ("_removals", "_short_contexts")

    change: StoreChange

    def __init__(
        self,
        kernel: Kernel,
        change: StoreChange,
        removals: Mapping[bytes, Entry],
        short_contexts: ShortContexts,
    ) -> None:
        super().__init__(kernel, change)
        self._removals = removals
        self._short_contexts = short_contexts
        self.widen = PairCache(partial(_shared_union, kernel.extra_contexts))

    def join_partial_state(self, fragment: Fragment) -> bool:
        """Join a message, and note the new batches that the message delivers."""
        # A batch has at least two dots, so a span of a single dot only says that the message
        # depends on its replica's dots up to that dot.
        self.change.batches = [
            (replica, first, last)
            for replica, first, last in fragment.batches
            if first < last and not self.change.context.holds(replica, first, last)
        ]
        return super().join_partial_state(fragment)

    def _join_in_bulk(self, fragment: Fragment) -> Fragment:
        return join_simple_leaves(self.kernel, self._removals, fragment, self.change)

    def join_leaf(
        self, key: bytes, remote: Entry, key_context: KeyContext, known: CausalContext
    ) -> bool:
        """Join the sender's writes of `key`, and return whether the local writes change."""
        if not remote:
            # The sender has removed the key and garbage-collected the removal, so only the dots of
            # removed writes arrive. A third member may still have those writes. If this member
            # writes the key again, the short context of its push must name these dots. They are
            # therefore recorded as if this member had collected the writes itself.
            dead_dots = key_context.covered
            latest = {replica: last for replica, _, last in dead_dots}
            self._short_contexts.on_collected(key, latest.items())
        return super().join_leaf(key, remote, key_context, known)

    def set_writes(self, key: bytes, entry: Entry) -> None:
        """Replace the live writes and the removals of `key` with the writes in `entry`."""
        if removals := tuple(write for write in entry if write[PAYLOAD] is REMOVED):
            self.change.removals[key] = removals
            entry = tuple(write for write in entry if write[PAYLOAD] is not REMOVED)
        super().set_writes(key, entry)

    def record_dots(self, key: bytes, spans: list[Span]) -> None:
        """Mark `key` to be hashed, saved and announced, and log the dots in `spans` for the key."""
        add_spans(self.change.new_dots, key, spans)


def _shared_union(
    extra_contexts: dict[bytes, CausalContext], known: CausalContext, beyond: CausalContext
) -> CausalContext:
    """Return the union of `known` and `beyond`. Reuse the latest extra context if it is equal.

    A long extra context fills a whole message, so each key arrives with its own copy. A `PairCache`
    compares contexts by identity, and would repeat every computation for each of the copies.
    """
    extra = union(known, beyond)
    latest = next(reversed(extra_contexts.values()), None)
    # A subclass promises that a range record has the context, which is not true of another key.
    return latest if type(latest) is CausalContext and latest == extra else extra
