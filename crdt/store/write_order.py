"""Finds the least recently written entries of a large map, with bounded work per call.

An incremental scan collects the timestamps of all entries in a heap. Later writes have later
timestamps, so the entries of a finished scan that are still unchanged are the oldest of the map.
Writes therefore need not maintain an index. An old write that arrives late is found by the next
scan. Until a scan has finished, the oldest entries of a sample are used instead.
"""

from __future__ import annotations

from heapq import heappop, heappush
from itertools import islice

from coterie.crdt.core.fragment import STAMP
from coterie.crdt.core.kernel import Kernel
from coterie.crdt.core.keys import after_prefix, decode_key

SCAN_SLICE_KEYS = 256
"""Number of keys that one call of `advance` scans."""

SAMPLE_KEYS = 1024
"""The size of a sample. A map of this size needs no scan."""

MAX_SKIPPED_KEYS = 1024
"""Maximum number of changed entries that one call removes from the heap."""

STAMP_BYTES = 16


class WriteOrder:
    """The order in which the entries of the map at `prefix` were written."""

    def __init__(self, prefix: bytes) -> None:
        self._prefix = prefix
        self._finished: list[bytes] = []
        """The heap of the last finished scan; see `_item`."""
        self._scanned: list[bytes] = []
        """The heap of the running scan."""
        self._cursor = prefix

    def advance(self, kernel: Kernel) -> None:
        """Scan a slice of the map, unless the last scan still covers half of the entries."""
        count = kernel.count(self._prefix)
        for item in self._pop_unchanged(kernel, 1):
            heappush(self._finished, item)
        if count <= max(SAMPLE_KEYS, 2 * len(self._finished)):
            return
        remaining = kernel.key_index.range(self._cursor, after_prefix(self._prefix))
        keys = list(islice(remaining, SCAN_SLICE_KEYS))
        for key in keys:
            heappush(self._scanned, self._item(kernel, key))
        if len(keys) == SCAN_SLICE_KEYS:
            self._cursor = keys[-1] + b"\0"
        else:
            self._finished, self._scanned, self._cursor = self._scanned, [], self._prefix

    def take_oldest(self, kernel: Kernel, max_keys: int) -> list[str | bytes]:
        """Return up to `max_keys` of the oldest keys, which the caller must delete."""
        items = self._pop_unchanged(kernel, max_keys)
        if not items:
            sample = kernel.key_index.sample(self._prefix, SAMPLE_KEYS)
            items = sorted(self._item(kernel, key) for key in sample)[:max_keys]
        return [decode_key(item[STAMP_BYTES:]) for item in items]

    def _pop_unchanged(self, kernel: Kernel, max_items: int) -> list[bytes]:
        items: list[bytes] = []
        for _ in range(min(len(self._finished), max_items + MAX_SKIPPED_KEYS)):
            item = heappop(self._finished)
            key = self._prefix + item[STAMP_BYTES:]
            if key in kernel.entries and item == self._item(kernel, key) and kernel.is_visible(key):
                items.append(item)
                if len(items) == max_items:
                    break
        return items

    def _item(self, kernel: Kernel, key: bytes) -> bytes:
        """Return the timestamp and key of an entry as bytes, which take less space than a tuple."""
        stamp: int = kernel.entries[key][0][STAMP]
        return stamp.to_bytes(STAMP_BYTES, "big") + key[len(self._prefix) :]
