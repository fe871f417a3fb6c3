"""Backups of a store: its state at one moment, gathered in steps, and the way back.

A million leaves cannot be copied without stopping the member. So a `Backup` takes them a step at a
time, and notes what changes meanwhile; at the end it takes these again. The moment of the backup is
that of its last step.

As bytes, a backup is a series of pieces. The first has the causal context. Each of the others has
the next keys, in order, so that a range of keys can be joined as another replica has it:
`comparison.py` says why that is exact.

A join with a backup does not bring back what was deleted since, because the store has seen that. So
`Undelete` writes it again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from heapq import merge
from itertools import islice

from .codec import encode
from .context import CausalContext
from .counter import PNCounter
from .errors import CrdtError
from .expiry import is_over
from .fragment import NOTHING, Entry, Fragment, Mark, NewWrite, is_seen
from .paths import require_type, walk
from .range_sync import Range
from .schema import TYPES
from .store import Store
from .store_format import INTERNAL, STORE, decode_fragment, parse_key
from .values import REMOVED

TAKEN_AT_ONCE = 1000
"""The keys of one step, which takes a millisecond or so."""

PIECE_KEYS = 256
"""The keys of a piece."""


class Backup:
    """The state of a store at one moment. Until `advance` returns False, `notice` has to be called
    with each key that changes.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        # No object for each key: Python's garbage collector would stop the member to look at them.
        self._entries: dict[bytes, Entry] = {}
        self._extra: dict[bytes, CausalContext] = {}
        self._next: bytes | None = b""
        """The next visible key to take; None when all are."""
        self._waiting: list[bytes] = []
        """Other keys to take."""
        self._changed: dict[bytes, None] = {}
        self._sorted: list[list[bytes]] = [[]]
        """All keys, in sorted lists."""
        self._context = NOTHING

    def notice(self, key: bytes) -> None:
        """A key has changed."""
        self._changed[key] = None

    def advance(self) -> bool:
        """Take the next keys; False when the backup is complete."""
        store = self._store
        store.settle()
        if store.order.advance() or store.hashes.advance():
            return True
        if self._next is not None:
            keys = list(islice(store.order.range(self._next, None), TAKEN_AT_ONCE))
            if keys:
                self._take(keys)
                self._sorted[0] += keys
                self._next = keys[-1] + b"\0"
            else:
                store.hashes.hash_leaves(len(store.hashes.changed))
                self._next, self._waiting = None, [*store.hashes.hidden]
            return True
        if not self._waiting and len(self._changed) > TAKEN_AT_ONCE:
            self._waiting, self._changed = [*self._changed], {}
        if self._waiting:
            self._take_late(self._waiting[-TAKEN_AT_ONCE:])
            del self._waiting[-TAKEN_AT_ONCE:]
            return True
        self._take_late(self._changed)
        self._context = store.context.copy()
        return False

    def _take_late(self, keys: Iterable[bytes]) -> None:
        fresh = sorted(key for key in keys if key not in self._entries)
        self._take(keys)
        if fresh:
            self._sorted.append(fresh)

    def _take(self, keys: Iterable[bytes]) -> None:
        store = self._store
        for key in keys:
            self._entries[key] = store._held(key)
            if key in store.extra:
                self._extra[key] = store.extra[key]
            else:
                self._extra.pop(key, None)

    def pieces(self) -> Iterator[bytes]:
        """The backup as bytes."""
        yield encode(STORE, Fragment({}, self._context))
        keys = merge(*self._sorted)
        while part := list(islice(keys, PIECE_KEYS)):
            entries = {key: entry for key in part if (entry := self._entries[key])}
            marks: dict[bytes, Mark] = {}
            for key in part if self._extra else ():
                if beyond := self._extra.get(key, NOTHING).ahead_of(self._context):
                    marks[key] = Mark(beyond=beyond)
            # The whole context is in the first piece; one that is wide would fill all others.
            live = sorted(write[1:3] for entry in entries.values() for write in entry)
            seen = CausalContext((replica, at, at) for replica, at in live)
            yield encode(STORE, Fragment(entries, seen, marks))


def ranges(pieces: Iterable[bytes]) -> Iterator[tuple[Range, Fragment]]:
    """All keys of a backup, range by range, each as `Store.join_range` takes it. `CrdtError` for
    pieces that are malformed.
    """
    known: CausalContext | None = None
    low = b""
    for piece in pieces:
        fragment = decode_fragment(piece)
        if known is None:
            known = fragment.known
            continue
        keys = [key for key, _, _ in fragment.leaves()]
        if keys and min(keys) < low:
            raise CrdtError("malformed backup: keys out of order")
        for key, entry, mark in fragment.leaves():
            if not is_seen(entry, known, mark.beyond):
                raise CrdtError(f"malformed backup: a write that was never seen at {key!r}")
        high = max(keys, default=low) + b"\0"
        yield (low, high), fragment._replace(known=known)
        low = high
    if known is None:
        raise CrdtError("malformed backup: it has no context")
    yield (low, None), Fragment({}, known)


def without(
    parts: Iterable[tuple[Range, Fragment]],
    is_left_out: Callable[[bytes, Entry], bool],
    dots: CausalContext,
    store: Store,
) -> Iterator[tuple[Range, Fragment]]:
    """The same ranges without the leaves that are left out: of their keys, this store keeps what it
    has. Each range has to be joined before the next one is taken.

    `dots` are those of the writes that other replicas may still have. A context that had them
    without their leaves would tell these replicas that the writes were removed.
    """
    known: CausalContext | None = None
    for span, fragment in parts:
        if known is None:  # it is the same for all ranges
            known = CausalContext(fragment.known.beyond(dots))
        entries, marks = {**fragment.entries}, {**fragment.marks}
        for key, entry in fragment.entries.items():
            if is_left_out(key, entry):
                del entries[key]
                marks.pop(key, None)
                if held := store._held(key):
                    entries[key] = held
        yield span, Fragment(entries, known, marks)


WRITTEN_AT_ONCE = 100
"""The most counters that are written in one step."""


class Undelete:
    """Writes again what a backup has and a store has not: for what was deleted by mistake. It takes
    the backup range by range, after that was joined.

    Each missing leaf becomes a new write. A counter comes back as a whole, if nothing is left of
    it: its leaves belong to the replicas of that time.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._then = Store("backup", store.clock)
        """The counters of the backup that are gone now."""
        self._is_gone: dict[bytes, bool] = {}
        """Whether nothing is left of a counter, by section."""
        self.written = 0
        """The number of entries and counters that were written again."""

    def take(self, fragment: Fragment) -> None:
        """Write again what is missing of these leaves."""
        store = self._store
        writes: list[NewWrite] = []
        for key, held in fragment.entries.items():
            entry = tuple(write for write in held if write[3] is not REMOVED)
            kind = TYPES[store.schema.leaf_type(key).KIND]
            if not entry or not kind.visible(entry) or is_over(entry[0][3], store.clock):
                continue
            if parse_key(key)[0].startswith(INTERNAL):
                continue  # the members have removed it themselves, such as presence or an expiry
            if issubclass(kind, PNCounter):
                self._keep(key, entry)
            elif not store.shown(key) and self._fits(key):
                there = store.entries.get(key)
                stamp = store.clock.tick(there[0][0] if there else 0) if kind.STAMPED else 0
                writes.append((key, entry[0][3], stamp))
        if writes:
            store.change(writes, ())
            self.written += len(writes)

    def finish(self) -> bool:
        """Write the next counters; False when there are no more."""
        for _ in range(WRITTEN_AT_ONCE):
            if not self._is_gone:
                return False
            section, is_gone = self._is_gone.popitem()
            root = PNCounter.KIND, len(section)
            amount = PNCounter.over(self._then, section, root).value if is_gone else 0
            if amount and self._fits(section):
                counter = PNCounter.over(self._store, section, root)
                (counter.increment if amount > 0 else counter.decrement)(abs(amount))
                self.written += 1
        return True

    def _keep(self, key: bytes, entry: Entry) -> None:
        """Keep a part of a counter, if that is gone: its value depends on all parts."""
        section = key[: max(step.end for step in walk(key, TYPES))]
        if section not in self._is_gone:
            self._is_gone[section] = not self._store.count(section)
        if self._is_gone[section]:
            self._then.entries[key] = entry

    def _fits(self, key: bytes) -> bool:
        """Whether no name on the way has another type by now."""
        with suppress(CrdtError):
            require_type(self._store.order, key, TYPES)
            return True
        return False
