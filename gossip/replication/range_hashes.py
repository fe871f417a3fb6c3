"""Hashes consecutive key ranges in slices, so that a large store does not stall the member."""

from collections.abc import Iterator, Sequence

from coterie.crdt import Store
from coterie.crdt.core.range_sync import Range

MAX_HASHED_KEYS_PER_SLICE = 4096
"""Maximum number of keys to hash in one slice, which takes a few milliseconds."""


class RangeHashes:
    """Computes a hash for each range in a partition of the key space.

    Args:
        ends: The exclusive upper bound of each range. The last bound is empty, which stands for the
            end of the key space.
    """

    def __init__(self, store: Store, ends: Sequence[bytes]) -> None:
        self._store = store
        self.ends = ends
        self.version = store.version
        """The store version when hashing started."""
        self.hashes: list[bytes] = []

    def advance(self) -> bool:
        """Hash the next slice of keys, and return whether any ranges remain."""
        done = len(self.hashes)
        if done == len(self.ends):
            return False
        low = self.ends[done - 1] if done else b""
        self.hashes += self._store.hashes.range_hashes(
            low, self.ends[done:], MAX_HASHED_KEYS_PER_SLICE
        )
        return len(self.hashes) < len(self.ends)

    def ranges(self) -> Iterator[Range]:
        """Yield the ranges in key order."""
        low = b""
        for end in self.ends:
            yield low, end or None
            low = end
