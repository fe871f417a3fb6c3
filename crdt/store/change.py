"""The change that a store applies: a kernel's `Change`, and what the store must log and save."""

from __future__ import annotations

from collections.abc import Container, Sequence
from dataclasses import dataclass, field

from coterie.crdt.core.context import CausalContext, Span
from coterie.crdt.core.fragment import Entry
from coterie.crdt.core.kernel import Change
from coterie.crdt.core.range_sync import RangeSyncProgress


@dataclass(slots=True, eq=False)
class StoreChange(Change):
    """A planned update to the tables of a store, which is applied atomically."""

    removals: dict[bytes, Entry] = field(default_factory=dict)
    """The removals to retain next to the live writes, by key."""
    new_dots: dict[bytes, Sequence[Span]] = field(default_factory=dict)
    """The keys to save and announce, each with the dots to log for it (see `add_spans`)."""
    batches: Sequence[Span] = ()
    """The batches among the new dots."""
    truncated: CausalContext | None = None
    """The dots that enter the context without log entries, if the change adopts a whole context."""
    range_sync: RangeSyncProgress | None = None
    """The progress of the range sync after the change, if the change merges a key range."""
    postponed_keys: Container[bytes] = ()
    """The keys in `new_dots` that need not be saved before the range sync has ended."""
