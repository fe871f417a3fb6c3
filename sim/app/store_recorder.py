"""Records the writes of one simulated process to its replicated store.

The store reports only that it has changed, and its log has the changed keys. To describe the
application's operation, the recorder also notes beforehand what those keys held, and whether a
batch or a `drop` is in progress.
"""

from collections.abc import Callable
from functools import partial
from operator import itemgetter
from typing import Any

from coterie.crdt import CausalContext
from coterie.crdt.core.context import Dot
from coterie.crdt.core.fragment import PAYLOAD, STAMP, Entry, Payload, dot_of
from coterie.crdt.core.kernel import Change
from coterie.crdt.core.paths import walk
from coterie.crdt.core.schema import TYPES
from coterie.crdt.core.values import DELETED, REMOVED, value_of
from coterie.crdt.store.formats import INTERNAL_KEY_PREFIX
from coterie.gossip.work.failure_records import parse_record
from coterie.sim.app.history import History, Process
from coterie.sim.app.places import part_total, place_of, read_place, ttl_of
from coterie.sim.app.retention import shorten
from coterie.sim.app.stand_ins import intercept
from coterie.sim.app.writes import (
    COUNTERS,
    AppWrite,
    Place,
    prefixes,
)

MAX_REMOVED_KEYS = 16


class StoreRecorder:
    """Attaches itself to the store of `process`, and adds its writes to `history`."""

    def __init__(self, history: History, process: Process) -> None:
        store = process.peer.store
        self._history = history
        self._process = process
        self._store = store
        self._recorded = store.last_counter
        """The counter of the latest update that has been recorded."""
        self._seen = CausalContext()
        """A copy of the store's context, which the writes share until the store's next join."""
        self._seen_join_count = -1
        self._replaced: dict[bytes, Entry] = {}
        """What the keys of the current update held before."""
        self._is_committing_batch = False
        store.set_callbacks(on_write=partial(self._on_write, store.on_write))
        intercept(store, "write", self._before_write)
        intercept(store, "_record_local_dots", self._before_change)
        intercept(store, "_end_batch", self._on_batch_end)
        intercept(process.peer, "drop", self._on_drop)

    # Before an update.

    def _before_write(
        self, write: Callable[..., Any], key: bytes, payload: Payload, stamp: int = 0
    ) -> Any:
        self._replaced = {key: self._store.live_writes(key)}
        return write(key, payload, stamp)

    def _before_change(self, record: Callable[..., None], change: Change) -> None:
        keys = (*change.leaves, *change.removed_keys)
        self._replaced = {key: self._store.live_writes(key) for key in keys}
        record(change)

    def _on_batch_end(self, end: Callable[..., None], batch: Any, *, commit: bool) -> None:
        self._is_committing_batch = True
        try:
            end(batch, commit=commit)
        finally:
            self._is_committing_batch = False
            self._process.removals.clear()

    def _on_drop(self, drop: Callable[[str], None], name: str) -> None:
        with self._process.removing(Place("ormap", (name,))):
            drop(name)

    # After an update.

    def _on_write(self, notify: Callable[[], None]) -> None:
        store = self._store
        first = self._recorded + 1
        self._recorded = store.last_counter
        operations = self._group_by_operation(first)
        # In a batch, a write to a place that is also removed must have followed the removal.
        for place, is_whole in sorted(operations, key=itemgetter(1), reverse=True):
            dots = operations[place, is_whole]
            if write := self._to_write(place, dots, is_whole=is_whole):
                write.batch = (store.replica, first) if self._is_committing_batch else None
                self._history.add_write(write)
        self._replaced = {}
        notify()

    def _group_by_operation(self, first: int) -> dict[tuple[Place, bool], dict[bytes, Dot]]:
        """Return the keys and dots of the updates of this process, from the counter `first` on.

        One operation can change many keys, such as all parts of a counter. An operation is
        identified by its place, and by whether it removes that place as a whole.
        """
        store = self._store
        if not self._history.process_of(store):
            return {}
        log = store.log.get(store.replica, {})
        operations: dict[tuple[Place, bool], dict[bytes, Dot]] = {}
        removals = {place.names: place for place in self._process.removals}
        for counter in range(first, self._recorded + 1):
            key = log.get(counter)
            if key is not None and not key.startswith(INTERNAL_KEY_PREFIX):
                place = place_of(key)
                enclosing = [removals[path] for path in prefixes(place.names) if path in removals]
                is_whole = bool(enclosing) and not store.is_visible(key)
                operation = enclosing[0] if is_whole else place, is_whole
                operations.setdefault(operation, {})[key] = store.replica, counter
        return operations

    def _to_write(self, place: Place, dots: dict[bytes, Dot], *, is_whole: bool) -> AppWrite | None:
        """Return the operation that has changed the keys in `dots`, or None for housekeeping."""
        store = self._store
        key, dot = next(iter(dots.items()))
        if self._seen_join_count != store.join_count:
            self._seen_join_count = store.join_count
            self._seen = store.context.copy()
        stamp, payload = _find_write(store.writes_of(key), dot)
        if stamp and any(old[STAMP] == stamp for old in self._replaced.get(key, ())):
            # The node has only corrected an expiry time.
            return None
        if payload is not REMOVED and parse_record(payload) is not None:
            # No reader sees the record of a job's failure. The job's value follows it.
            return None
        remaining = store.entries.get(key, ())
        if payload is REMOVED and remaining and remaining[0] in self._replaced.get(key, ()):
            # The node has only removed writes that had lost against the one that remains.
            return None
        write = self._history.new_write(
            self._process.name, place, DELETED, stamp, dot, self._seen, key
        )
        write.read_order = self._process.take_read_order(write)
        is_past_deadline = any(map(key.startswith, store.hidden.names))
        write.is_expiry = is_past_deadline and not is_whole and not store.is_visible(key)
        if place.kind in COUNTERS:
            write.key = key[: list(walk(key, TYPES))[-1].end]
            for part in dots:
                write.amount += part_total(place.kind, store.live_writes(part))
                write.amount -= part_total(place.kind, self._replaced.get(part, ()))
        if is_whole:
            write.is_removal = True
            write.removed = tuple(sorted(dots)[:MAX_REMOVED_KEYS])
        elif place.kind in COUNTERS:
            if not write.amount:
                # The write has only transferred rights, or has moved or collected a part.
                return None
            write.value = read_place(self._process.peer, place, write.key)
        elif payload is REMOVED:
            write.is_removal = True
        else:
            write.value = shorten(value_of(payload))
            write.ttl = ttl_of(payload, self._process.peer)
        return write


def _find_write(entry: Entry, dot: Dot) -> tuple[int, Payload]:
    """Return the timestamp and the payload of `dot`. A removal leaves no write in `entry`."""
    for write in entry:
        if dot_of(write) == dot:
            return write[STAMP], write[PAYLOAD]
    return 0, REMOVED
