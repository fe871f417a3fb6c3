"""Takes incremental snapshots of a store, and restores them.

Copying a million leaves in one go would stall the member. `Backup` therefore copies the leaves in
slices, tracks the keys that change in the meantime, and copies those keys again at the end. The
result is a consistent snapshot as of the last slice.

A serialized backup is a series of chunks. The first chunk holds the causal context, and each later
chunk holds the next keys in sorted order. A backup can thus be merged range by range, exactly like
the state of a peer in a range sync (see `range_sync.py`).

Merging a backup does not bring back data that was deleted later, because the store has already seen
those writes. `Undelete` restores such data by writing it again.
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
from .expiry import is_expired
from .fragment import EMPTY_CONTEXT, PAYLOAD, STAMP, Entry, Fragment, KeyContext, is_seen
from .paths import require_type, walk
from .range_sync import Range
from .schema import TYPES
from .store import Store
from .store_format import INTERNAL_KEY_PREFIX, STORE, decode_fragment
from .values import REMOVED

SNAPSHOT_SLICE_KEYS = 1000
"""Number of keys copied per slice. Takes about a millisecond."""

BACKUP_CHUNK_KEYS = 256
"""Number of keys per serialized chunk."""


class Backup:
    """A point-in-time snapshot of a store, built incrementally.

    Until `advance` returns False, the caller must call `notice` with every key that changes.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        # Avoid allocating an object per key, because scanning them in Python's garbage collector
        # would stall the member.
        self._entries: dict[bytes, Entry] = {}
        self._extra: dict[bytes, CausalContext] = {}
        self._cursor: bytes | None = b""
        """The next visible key to copy, or None once all visible keys have been copied."""
        self._pending: list[bytes] = []
        """Hidden or changed keys that still need to be copied."""
        self._changed: dict[bytes, None] = {}
        self._sorted_runs: list[list[bytes]] = [[]]
        """All copied keys, as sorted runs."""
        self._context = EMPTY_CONTEXT

    def notice(self, key: bytes) -> None:
        """Record that `key` has changed and must be copied again."""
        self._changed[key] = None

    def advance(self) -> bool:
        """Copy the next slice of keys. Return False once the backup is complete."""
        store = self._store
        store.complete_pending_change()
        if store.key_index.advance() or store.hashes.advance():
            return True
        if self._cursor is not None:
            keys = list(
                islice(store.key_index.range_with_overdue(self._cursor, None), SNAPSHOT_SLICE_KEYS)
            )
            if keys:
                self._copy(keys)
                self._sorted_runs[0] += keys
                self._cursor = keys[-1] + b"\0"
            else:
                store.hashes.hash_leaves(len(store.hashes.changed))
                self._cursor = None
                self._pending = [*store.hashes.hidden]
            return True
        if not self._pending and len(self._changed) > SNAPSHOT_SLICE_KEYS:
            self._pending, self._changed = [*self._changed], {}
        if self._pending:
            self._copy_late(self._pending[-SNAPSHOT_SLICE_KEYS:])
            del self._pending[-SNAPSHOT_SLICE_KEYS:]
            return True
        self._copy_late(self._changed)
        self._context = store.context.copy()
        return False

    def _copy_late(self, keys: Iterable[bytes]) -> None:
        new_keys = sorted(key for key in keys if key not in self._entries)
        self._copy(keys)
        if new_keys:
            self._sorted_runs.append(new_keys)

    def _copy(self, keys: Iterable[bytes]) -> None:
        store = self._store
        for key in keys:
            self._entries[key] = store._writes_of(key)
            if key in store.extra_contexts:
                self._extra[key] = store.extra_contexts[key]
            else:
                self._extra.pop(key, None)

    def chunks(self) -> Iterator[bytes]:
        """Yield the serialized chunks of the backup."""
        yield encode(STORE, Fragment({}, self._context))
        keys = merge(*self._sorted_runs)
        while chunk_keys := list(islice(keys, BACKUP_CHUNK_KEYS)):
            entries = {key: entry for key in chunk_keys if (entry := self._entries[key])}
            key_contexts: dict[bytes, KeyContext] = {}
            for key in chunk_keys if self._extra else ():
                if beyond := self._extra.get(key, EMPTY_CONTEXT).ahead_of(self._context):
                    key_contexts[key] = KeyContext(beyond=beyond)
            # Include only the live dots. The first chunk has the full context, which may be large.
            live = sorted((name, n) for entry in entries.values() for _, name, n, _ in entry)
            seen = CausalContext((replica, counter, counter) for replica, counter in live)
            yield encode(STORE, Fragment(entries, seen, key_contexts))


def ranges(chunks: Iterable[bytes]) -> Iterator[tuple[Range, Fragment]]:
    """Decode backup chunks into consecutive key ranges for `RangeMerger.join_range`.

    Raises `CrdtError` if the chunks are malformed.
    """
    known: CausalContext | None = None
    low = b""
    for chunk in chunks:
        fragment = decode_fragment(chunk)
        if known is None:
            known = fragment.known
            continue
        keys = [key for key, _, _ in fragment.leaves()]
        if keys and min(keys) < low:
            raise CrdtError("malformed backup: keys out of order")
        for key, entry, key_context in fragment.leaves():
            if not is_seen(entry, known, key_context.beyond):
                raise CrdtError(f"malformed backup: the write at {key!r} is not in the context")
        high = max(keys, default=low) + b"\0"
        yield (low, high), fragment._replace(known=known)
        low = high
    if known is None:
        raise CrdtError("malformed backup: the causal context is missing")
    yield (low, None), Fragment({}, known)


def exclude_leaves(
    parts: Iterable[tuple[Range, Fragment]],
    is_excluded: Callable[[bytes, Entry], bool],
    dots: CausalContext,
    store: Store,
) -> Iterator[tuple[Range, Fragment]]:
    """Filter leaves out of a backup's ranges, so that `store` keeps its own state for their keys.

    The caller must merge each range before it requests the next.

    Args:
        parts: The output of `ranges`.
        is_excluded: Returns whether to exclude a leaf, given its key and its writes.
        dots: The dots of excluded writes that other replicas may still have. They are removed from
            the context, because a dot without its leaf would signal that the write was removed.
        store: The store that the ranges are merged into.
    """
    known: CausalContext | None = None
    for span, fragment in parts:
        # All ranges of a backup share one context.
        if known is None:
            known = CausalContext(fragment.known.beyond(dots))
        entries, key_contexts = {**fragment.entries}, {**fragment.key_contexts}
        for key, entry in fragment.entries.items():
            if is_excluded(key, entry):
                del entries[key]
                key_contexts.pop(key, None)
                if local := store._writes_of(key):
                    entries[key] = local
        yield span, Fragment(entries, known, key_contexts)


UNDELETE_SLICE_COUNTERS = 100
"""Maximum number of counters restored per slice."""


class Undelete:
    """Recovers accidentally deleted data by rewriting what a backup has and the store does not.

    After merging the backup, the caller restores the leaves of each range, and then the counters.
    Each missing leaf becomes a new write. A counter's parts belong to the replicas that wrote them,
    so a counter is restored as a single total, and only if none of it remains.
    """

    def __init__(self, store: Store) -> None:
        self._store = store
        self._deleted_counters = Store("backup", store.clock)
        """A scratch store with the backup's counters that no longer exist."""
        self._is_deleted: dict[bytes, bool] = {}
        """Whether each counter has no visible parts left, by section."""
        self.written = 0
        """The number of entries and counters restored."""

    def restore_leaves(self, fragment: Fragment) -> None:
        """Rewrite the leaves of `fragment` that are missing from the store."""
        store = self._store
        writes = []
        for key, saved in fragment.entries.items():
            entry = tuple(write for write in saved if write[PAYLOAD] is not REMOVED)
            kind = TYPES[store.schema.leaf_type(key).KIND]
            if (
                not entry
                or not kind.is_visible(entry)
                or is_expired(entry[0][PAYLOAD], store.clock)
            ):
                continue
            if key.startswith(INTERNAL_KEY_PREFIX):
                # The members delete internal data, such as presence and expiry times, on purpose.
                continue
            if issubclass(kind, PNCounter):
                self._save_counter_part(key, entry)
            elif not store.is_visible(key) and self._has_same_types(key):
                current = store.entries.get(key)
                stamp = store.clock.tick(current[0][STAMP] if current else 0) if kind.STAMPED else 0
                writes.append((key, entry[0][PAYLOAD], stamp))
        if writes:
            store.write_many(writes, ())
            self.written += len(writes)

    def restore_counters(self) -> bool:
        """Restore the next slice of counters. Return False once all are done."""
        for _ in range(UNDELETE_SLICE_COUNTERS):
            if not self._is_deleted:
                return False
            section, is_deleted = self._is_deleted.popitem()
            root = PNCounter.KIND, len(section)
            amount = (
                PNCounter.view_of(self._deleted_counters, section, root).value if is_deleted else 0
            )
            if amount and self._has_same_types(section):
                counter = PNCounter.view_of(self._store, section, root)
                update = counter.increment if amount > 0 else counter.decrement
                update(abs(amount))
                self.written += 1
        return True

    def _save_counter_part(self, key: bytes, entry: Entry) -> None:
        """Save a part of a deleted counter, whose value is known only after all its parts."""
        section = key[: max(step.end for step in walk(key, TYPES))]
        if section not in self._is_deleted:
            self._is_deleted[section] = not self._store.count(section)
        if self._is_deleted[section]:
            self._deleted_counters.entries[key] = entry

    def _has_same_types(self, key: bytes) -> bool:
        """Return whether no name in the path `key` has since been reused with a different type."""
        with suppress(CrdtError):
            require_type(self._store.key_index, key, TYPES)
            return True
        return False
