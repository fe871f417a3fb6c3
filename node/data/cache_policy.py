"""What a worker tells the node about a cache, so that the node evicts no sessions to make room.

The sessions of Django's `cache` and `cached_db` engines share a map with ordinary values. The node
recognizes them by their keys, unless a `KEY_FUNCTION` hashes the keys. Marking the sessions of such
a cache would not protect those that an older release has saved, so the worker marks the ordinary
values instead.
"""

from __future__ import annotations

from enum import IntEnum

ORDINARY_MARK = b"\0ordinary"
"""Follows the pickle of an ordinary value. Unpickling ignores it, and no pickle ends like it."""


class Protection(IntEnum):
    """The entries of a cache that the node must keep even if it is full. A wire format."""

    SESSION_KEYS = 0
    """The entries that have the key of a Django session."""
    UNMARKED = 1
    """Also the entries without `ORDINARY_MARK`."""
    ALL = 2


class OrdinaryKey(str):
    """A key whose value is no session, and gets `ORDINARY_MARK`."""

    __slots__ = ()
