"""A queue of keys, sorted by expiry time and then by key.

Unlike a heap, the queue can count the expired keys of one map without visiting most of them, and
never has to be rebuilt. Unlike a `SortedList`, it stays valid if an exception interrupts it,
because every modification is a single list operation.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from operator import itemgetter

MAX_CHUNK_ITEMS = 1024

TIME_BYTES = 7
"""An item is a big-endian time of this size, followed by a key."""

_first_item = itemgetter(0)


class ExpiryQueue:
    """A sorted set of (expiry time, key) pairs."""

    __slots__ = ("_chunks",)

    def __init__(self) -> None:
        self._chunks: list[list[bytes]] = []
        """The items in order. No chunk is empty."""

    def __len__(self) -> int:
        return sum(map(len, self._chunks))

    def add(self, expires_at: int, key: bytes) -> None:
        """Insert a pair unless it is present."""
        item = expires_at.to_bytes(TIME_BYTES) + key
        chunks = self._chunks
        if not chunks:
            chunks.append([item])
            return
        number = bisect_right(chunks, item, 1, key=_first_item) - 1
        chunk = chunks[number]
        position = bisect_right(chunk, item)
        if chunk[position - 1] != item:
            chunk.insert(position, item)
        if len(chunk) > MAX_CHUNK_ITEMS:
            half = MAX_CHUNK_ITEMS // 2
            chunks[number : number + 1] = chunk[:half], chunk[half:]

    def add_many(self, deadlines: dict[bytes, int]) -> None:
        """Insert each key with its expiry time. An empty queue needs only one sort."""
        if self._chunks:
            for key, expires_at in deadlines.items():
                self.add(expires_at, key)
        else:
            items = sorted([time.to_bytes(TIME_BYTES) + key for key, time in deadlines.items()])
            size = MAX_CHUNK_ITEMS // 2
            self._chunks += [items[start : start + size] for start in range(0, len(items), size)]

    def discard(self, expires_at: int, key: bytes) -> None:
        """Remove a pair if it is present."""
        item = expires_at.to_bytes(TIME_BYTES) + key
        chunks = self._chunks
        number = bisect_right(chunks, item, 1, key=_first_item) - 1
        # The slices tolerate a concurrent reader of a standalone value, which also discards items.
        for chunk in chunks[number : number + 1]:
            position = bisect_left(chunk, item)
            if chunks[number : number + 1] == [[item]]:
                del chunks[number]
            elif chunk[position : position + 1] == [item] and chunk != [item]:
                del chunk[position]

    def first(self) -> tuple[int, bytes] | None:
        """Return the earliest expiry time with its key, or None if the queue is empty."""
        if not self._chunks:
            return None
        item = self._chunks[0][0]
        return int.from_bytes(item[:TIME_BYTES]), item[TIME_BYTES:]

    def has_more_due(self, count: int, now: int) -> bool:
        """Return whether more than `count` keys have expired by `now`."""
        for chunk in self._chunks:
            if count < len(chunk):
                return int.from_bytes(chunk[count][:TIME_BYTES]) <= now
            count -= len(chunk)
        return False

    def count_due(self, prefix: bytes, now: int) -> int:
        """Count the keys that start with `prefix` and have expired by `now`."""
        return sum(stop - start for _, start, stop in self._due_runs(prefix, now))

    def due_keys(self, prefix: bytes, now: int) -> list[bytes]:
        """Return the keys that start with `prefix` and have expired by `now`."""
        runs = self._due_runs(prefix, now)
        return [item[TIME_BYTES:] for items, start, stop in runs for item in items[start:stop]]

    def _due_runs(self, prefix: bytes, now: int) -> Iterator[tuple[list[bytes], int, int]]:
        """Yield the expired items under `prefix`, as lists with a start and a stop position."""
        limit = (now + 1).to_bytes(TIME_BYTES)
        head = itemgetter(slice(TIME_BYTES + len(prefix)))
        for chunk in self._chunks:
            time = chunk[0][:TIME_BYTES]
            if time >= limit:
                return
            if chunk[-1].startswith(time):
                wanted = time + prefix
                yield chunk, bisect_left(chunk, wanted), bisect_right(chunk, wanted, key=head)
            else:
                due = chunk[: bisect_left(chunk, limit)]
                end = TIME_BYTES + len(prefix)
                items = [item for item in due if item[TIME_BYTES:end] == prefix]
                yield items, 0, len(items)
