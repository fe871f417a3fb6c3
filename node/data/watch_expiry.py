"""Tracks the earliest expiry time among the entries of a watch.

An entry expires without an update, and leaves no trace once it is dropped. A watch's position
therefore carries this time, and a watch that resumes after it starts with a snapshot.
"""

from itertools import islice

from coterie.crdt import Store
from coterie.crdt.core.expiry import EXPIRY_UNIT_NS, NO_LIMIT
from coterie.crdt.core.keys import after_prefix
from coterie.crdt.store.formats import INTERNAL_KEY_PREFIX

MAX_SCANNED_KEYS = 20_000
"""The limit of one scan, which then takes a few milliseconds."""

SCANNED_KEYS_PER_CHANGE = 8
"""How much each change adds to the budget for scans, which keeps its amortized cost constant."""


class EarliestExpiry:
    """A lower bound of the expiry times of the application's keys that start with `prefix`."""

    def __init__(self, store: Store, prefix: bytes) -> None:
        self._store = store
        self._prefix = prefix
        self.time = 0
        """The bound, in `EXPIRY_UNIT_NS`. It is 0 if unknown, and `NO_LIMIT` if nothing expires."""
        self._key: bytes | None = None
        """The key that expires at `time`, if any, or else empty. None means that a scan is due."""
        self._scan_budget = MAX_SCANNED_KEYS

    def on_change(self, key: bytes) -> None:
        self._scan_budget += SCANNED_KEYS_PER_CHANGE
        deadlines = self._store.expiries.deadlines
        if key in deadlines and deadlines[key] < self.time:
            self.time, self._key = deadlines[key], key
        elif key == self._key:
            self._key = None

    def advance(self) -> None:
        """Raise the bound if possible. The subscriber must have read all changes."""
        if self._key is None and self._scan_budget > 0 and not self._store.in_batch:
            self.time, self._key = self._scan()

    def _scan(self) -> tuple[int, bytes | None]:
        """Search the watched keys or the keys with a TTL, whichever are fewer."""
        deadlines = self._store.expiries.deadlines
        if not deadlines:
            return NO_LIMIT, b""
        watched = self._store.key_index.range_with_overdue(self._prefix, after_prefix(self._prefix))
        keys = list(islice(watched, min(len(deadlines), MAX_SCANNED_KEYS)))
        self._scan_budget -= len(keys)
        if len(keys) == len(deadlines):
            keys = [key for key in deadlines if key.startswith(self._prefix)]
        elif len(keys) == MAX_SCANNED_KEYS:
            # The earliest expiry in the whole store is a lower bound too.
            return (self._store.expiries.next_expiry_ns or 0) // EXPIRY_UNIT_NS, None
        expiries = (
            (deadlines[key], key)
            for key in keys
            if key in deadlines and not key.startswith(INTERNAL_KEY_PREFIX)
        )
        return min(expiries, default=(NO_LIMIT, b""))
