"""The replicated state of `Node.expire`: the deadlines of names, and markers of expired deadlines.

A deadline is an entry in a last-writer-wins map, and a cancellation deletes the entry. An expiry
instead removes only the writes that it has observed, so that a concurrent deadline stays in force.

An expiry also leaves a *marker*, which lets a member that was away tell an expiry from a
cancellation or an extension. A marker is a tombstone in a second map, with the timestamp of the
deadline that expired. Like any tombstone, it is collected once all members have seen it.
"""

from __future__ import annotations

from coterie.crdt import LWWMap, Store
from coterie.crdt.clock import MAX_TIMESTAMP
from coterie.crdt.fragment import PAYLOAD, STAMP, Entry, NewWrite, Write
from coterie.crdt.keys import encode_component, encode_key, split
from coterie.crdt.paths import section
from coterie.crdt.store import INTERNAL
from coterie.crdt.values import DELETED
from coterie.gossip.timing import MILLISECOND

DEADLINES_MAP = INTERNAL + "ends"
"""Name of the map of deadlines, which are in milliseconds since the Unix epoch."""

MARKERS_MAP = INTERNAL + "ended"
"""Name of the map of markers. It sorts first, so a range sync delivers it before the deadlines."""

DEADLINES_SECTION = section(b"", DEADLINES_MAP, LWWMap)
MARKERS_SECTION = section(b"", MARKERS_MAP, LWWMap)


def data_prefix(name: str) -> bytes:
    """Return the prefix of all store keys of the value `name`."""
    return encode_component(encode_key(name))


def deadline_key(name: str) -> bytes:
    return DEADLINES_SECTION + encode_key(name)


def is_deadline_or_marker(key: bytes, name: str, *, is_prefix: bool) -> bool:
    """Return whether the store key `key` belongs to `name`, or to a name with that prefix."""
    keys = deadline_key(name), MARKERS_SECTION + encode_key(name)
    return key.startswith(keys) if is_prefix else key in keys


def due_at(deadline: Write) -> int:
    """Return the time of `deadline`, in nanoseconds since the Unix epoch."""
    milliseconds: int = deadline[PAYLOAD]
    return milliseconds * MILLISECOND


class Deadlines:
    """Reads and writes the deadlines and the markers in a store."""

    def __init__(self, store: Store) -> None:
        self._store = store

    def writes(self, name: str) -> Entry:
        """Return the concurrent deadlines and cancellations of `name`, latest first."""
        return self._store.entries.get(deadline_key(name), ())

    def current(self, name: str) -> Write | None:
        """Return the deadline that is in force for `name`."""
        writes = self.writes(name)
        return writes[0] if writes and type(writes[0][PAYLOAD]) is int else None

    def set(self, name: str, at: int | None) -> None:
        """Replace the deadline of `name` with the time `at`. None cancels the deadline."""
        store, encoded = self._store, encode_key(name)
        key = DEADLINES_SECTION + encoded
        # The timestamp exceeds that of the marker, so the marker cannot refer to this deadline.
        earlier = store.entries.get(key, ()) + store.entries.get(MARKERS_SECTION + encoded, ())
        stamp = store.clock.tick(max(earlier)[STAMP] if earlier else 0)
        store.write(key, DELETED if at is None else at // MILLISECOND, stamp)

    def move(self, name: str, deadline: Write, offset: int) -> None:
        """Move `deadline` by `offset` nanoseconds. A later change by another member still wins."""
        corrected = max(0, due_at(deadline) + offset) // MILLISECOND
        with self._store.unlimited():
            self._store.write(deadline_key(name), corrected, deadline[STAMP])

    def marker(self, name: str) -> int:
        """Return the timestamp of the marker of `name`, or 0 if there is no marker."""
        writes = self._store.entries.get(MARKERS_SECTION + encode_key(name))
        return writes[0][STAMP] if writes else 0

    def new_marker(self, name: str, deadline: Write) -> NewWrite:
        """Return the write that marks `deadline` as expired."""
        stamp = max(deadline[STAMP], min(self.marker(name) + 1, MAX_TIMESTAMP))
        return MARKERS_SECTION + encode_key(name), DELETED, stamp

    def is_under_marker(self, key: bytes) -> bool:
        """Return whether the store key `key` belongs to a name that has a marker."""
        encoded_name, _ = split(key)
        return MARKERS_SECTION + encoded_name in self._store.entries
