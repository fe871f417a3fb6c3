"""What a worker tells the node about a cache, so that the node evicts no sessions to make room.

The sessions of Django's `cache` engine share a map with ordinary values. The node recognizes them
by their keys. If a key could mislead it, because a `KEY_FUNCTION` hashes the keys or a page has a
session's prefix in its key, the worker marks the value as ordinary or as a session.
"""

from enum import IntEnum

ORDINARY_MARK = b"\0ordinary"
"""Follows the pickle of an ordinary value. Unpickling ignores it, and no pickle ends like it."""

SESSION_MARK = b"\0session"
"""Follows the pickle of a session whose key the node cannot recognize."""


class Protection(IntEnum):
    """The entries of a cache that the node must keep even if it is full. A wire format."""

    SESSION_KEYS = 0
    """The entries that have the key of a Django session, or `SESSION_MARK`."""
    UNMARKED = 1
    """Also the entries without `ORDINARY_MARK`."""
    ALL = 2


class OrdinaryKey(str):
    """A key whose value is no session."""

    __slots__ = ()
    mark = ORDINARY_MARK


class SessionKey(str):
    """The hashed key of a session."""

    __slots__ = ()
    mark = SESSION_MARK
