"""Joins a whole state that comes from a backup, and not from a member.

It is joined like that of a member with which all keys are compared (`comparisons.py`), in steps. No
other comparison may begin meanwhile, because a store has one at a time.
"""

from __future__ import annotations

from collections.abc import Iterator

from coterie.crdt import Store
from coterie.crdt.fragment import Fragment
from coterie.crdt.range_sync import Range

from .range_sync_client import Comparisons

BACKUP = ""
"""Stands for the other member; no member has this name."""


class WholeState:
    """One join of a whole state."""

    def __init__(self, store: Store, comparisons: Comparisons) -> None:
        self._store = store
        self._comparisons = comparisons

    def begin(self) -> bool:
        """Begin, unless a comparison with a member goes on: then try again later."""
        return self._comparisons.occupy(BACKUP)

    def join(self, ranges: Iterator[tuple[Range, Fragment]]) -> bool:
        """Join the next range of keys; False when there are no more."""
        for span, fragment in ranges:
            if not span[0]:
                # A backup does not say which of its updates were batches, so any may have been.
                news = {replica for replica, _, _ in fragment.known.beyond(self._store.context)}
                ends = [(replica, fragment.known.seen(replica)) for replica in sorted(news)]
                self._store.batches.learn((replica, end, end) for replica, end in ends if end)
            self._store.comparer.join_range(span, fragment)
            return True
        return False

    def end(self, now: int) -> None:
        """Let other comparisons begin. If this one is not complete, they go on with it."""
        self._comparisons.release(BACKUP, now)
