"""Limits what a long run remembers.

Keeping only the latest events would fail: a request counter would soon displace the one write to a
setting that has caused the failure. The name with the most events therefore loses its oldest event.
Each name keeps its latest events without a gap, so a kept write still has the write that replaced
it, and is never mistaken for a lost one.
"""

from collections import deque
from collections.abc import Iterator
from hashlib import blake2b
from itertools import chain
from operator import attrgetter
from typing import Any

from sortedcontainers import SortedKeyList

from coterie.crdt.core.values import DELETED, pack
from coterie.sim.app.wording import Shortened, abbreviate
from coterie.sim.app.writes import AppWrite, Note

MAX_VALUE_BYTES = 400
MAX_TABLE_ENTRIES = 2000


class EventLog[E: (AppWrite, Note)]:
    """At most `limit` events. A fifth of them are the latest events, whatever their names."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._count = 0
        self._recent: deque[E] = deque()
        self._older: dict[object, list[E]] = {}
        self._by_length: SortedKeyList[list[E], tuple[int, int]] = SortedKeyList(
            key=lambda events: (len(events), -events[0].order)
        )
        """The lists in `_older`. The last list is the next to lose an event."""

    def __iter__(self) -> Iterator[E]:
        return iter(sorted(chain(*self._older.values(), self._recent), key=attrgetter("order")))

    @property
    def discarded(self) -> int:
        """The number of events that are no longer kept."""
        return max(0, self._count - self._limit)

    def add(self, event: E) -> None:
        """Keep `event`, and discard an older event if the log is full."""
        self._count += 1
        self._recent.append(event)
        if len(self._recent) > self._limit // 5:
            aged = self._recent.popleft()
            events = self._older.setdefault(aged.place.names[0], [])
            if events:
                self._by_length.remove(events)
            events.append(aged)
            self._by_length.add(events)
        if self.discarded:
            events = self._by_length.pop()
            oldest = events.pop(0)
            if events:
                self._by_length.add(events)
            else:
                del self._older[oldest.place.names[0]]


def remember[K, V](table: dict[K, V], key: K, value: V, limit: int = MAX_TABLE_ENTRIES) -> None:
    """Make `key` the last entry of `table`, and remove the first entry if there are too many."""
    table.pop(key, None)
    table[key] = value
    if len(table) > limit:
        del table[next(iter(table))]


def hash_value(value: Any) -> bytes:
    """Return a hash that identifies `value`."""
    return b"" if value is DELETED else blake2b(pack(value), digest_size=16).digest()


def shorten(value: Any) -> Any:
    """Return `value`, or its abbreviation if it is large."""
    if value is DELETED or len(pack(value)) <= MAX_VALUE_BYTES:
        return value
    return Shortened(abbreviate(value), hash_value(value))
