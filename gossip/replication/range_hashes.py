"""Hashes of consecutive ranges of all keys, made in steps: many keys take longer than a member may
stand still.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from coterie.crdt import Store
from coterie.crdt.range_sync import Range

STEP_KEYS = 8192
"""The most keys that are hashed in one step: some milliseconds."""


class RangeHashes:
    """Hashes all keys of a store, up to before each of some ends."""

    def __init__(self, store: Store, ends: Sequence[bytes]) -> None:
        """The last end is empty: that of all keys."""
        self._store = store
        self.ends = ends
        self.version = store.version
        """That of the store before the first hash."""
        self.hashes: list[bytes] = []

    def advance(self) -> bool:
        """Hash the next keys; whether there are more."""
        done = len(self.hashes)
        if done == len(self.ends):
            return False
        low = self.ends[done - 1] if done else b""
        self.hashes += self._store.hashes.range_hashes(low, self.ends[done:], STEP_KEYS)
        return len(self.hashes) < len(self.ends)

    def ranges(self) -> Iterator[Range]:
        """The ranges, in order."""
        low = b""
        for end in self.ends:
            yield low, end or None
            low = end
