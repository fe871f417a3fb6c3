"""Tracks the size and the use of the frameworks' caches on one node."""

from __future__ import annotations

from typing import NamedTuple


class CacheStatistics(NamedTuple):
    """The state of a cache on one node. The counts begin when the node starts."""

    name: str
    entries: int
    """The number of entries. For a sharded cache, only those that this node stores."""
    bytes: int
    """The size of the keys and values of these entries."""
    max_entries: int | None
    """None if there is no limit, or if no worker has declared it yet."""
    max_bytes: int | None
    hits: int
    misses: int
    evictions: int
    """The number of entries that this node has evicted."""
    is_sharded: bool = False


class KeySize(NamedTuple):
    """A key of a cache, with the size of its entry."""

    key: str
    bytes: int
