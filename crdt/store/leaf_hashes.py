"""Leaf hashes for comparing stores, and the merging of key ranges that differ.

A replica that cannot catch up from a peer's log runs a *range sync*: it compares the hashes of key
ranges, and `RangeMerger` merges the ranges that differ (`range_sync.py` explains why the result is
exact). The hash of a range is the XOR of the hashes of its leaves, which are computed lazily.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import reduce
from hashlib import blake2b
from heapq import merge
from itertools import chain, islice, repeat
from operator import xor

from sortedcontainers import SortedSet

from coterie.crdt.core.codec import pack_small
from coterie.crdt.core.context import MAX_COUNTER, CausalContext, Dot
from coterie.crdt.core.expiry import is_expired, non_expiring
from coterie.crdt.core.fragment import (
    NO_KEY_CONTEXT,
    PAYLOAD,
    Entry,
    Fragment,
    dot_of,
    dots,
    is_seen,
    union,
)
from coterie.crdt.core.kernel import Kernel
from coterie.crdt.core.range_sync import Range, RangeContext, RangeSyncProgress
from coterie.crdt.core.values import REMOVED, pack, packable
from coterie.crdt.types.replicated import stamps

SIZE_BITS = 32
SIZE_MASK = 2**SIZE_BITS - 1
"""A cached hash holds the encoded size of its leaf in the low `SIZE_BITS` bits."""

HASH_BITS = 128

MAX_NEWCOMER_KEYS = 1024
"""A replica with at most this many keys is treated as a newcomer in a range sync."""

HASH_SLICE_LEAVES = 500
"""Maximum number of leaves hashed by one `advance` call. Takes a few milliseconds."""


class LeafHashes:
    """Maintains the leaf hashes of one store incrementally."""

    def __init__(
        self, kernel: Kernel, removals: Mapping[bytes, Entry], on_export: Callable[[], None]
    ) -> None:
        """Track the leaves of `kernel`. `on_export` is called before hashes are read for a peer."""
        self._kernel = kernel
        self.removals = removals
        self._on_export = on_export
        self.changed: dict[bytes, None] = {}
        """The keys whose hashes are stale."""
        self.hidden: SortedSet[bytes] = SortedSet()
        """The keys of invisible leaves that must still be sent in a range sync."""
        self._hashes: dict[bytes, int] = {}
        self._combined = 0
        """Always the XOR of the values of `_hashes`, without their sizes."""
        self._tag = _tag(0)
        self._range_only: dict[bytes, int] = {}
        """The hashes of the tombstones and the leaves with a TTL, which a range sync compares but
        the digest omits. Each has the part of its leaf's size that is not in `_hashes`.
        """
        self.size = 0
        """The approximate encoded size of all keys and values, in bytes."""

    def combined(self) -> int:
        """Return the XOR of the hashes of all visible leaves.

        The cost is proportional to the number of changes since the previous call. After many
        changes, call `advance` first to do most of the work incrementally.
        """
        self.hash_leaves(len(self.changed))
        return self._combined

    def tag(self) -> bytes:
        """Return a two-byte checksum of the visible leaves.

        While many hashes are stale, each call hashes one slice and returns zeros.
        """
        if self.changed:
            if self.advance():
                return bytes(2)
            self.hash_leaves(len(self.changed))
        return self._tag

    def advance(self) -> bool:
        """Hash `HASH_SLICE_LEAVES` leaves if more than that are stale. Return whether it did."""
        if len(self.changed) <= HASH_SLICE_LEAVES:
            return False
        self.hash_leaves(HASH_SLICE_LEAVES)
        return True

    def prepare(self) -> bool:
        """Do one slice of the hashing and sorting for a range sync. Return whether any was due."""
        return self._kernel.key_index.advance() or self.advance()

    def measure(self) -> int:
        """Return `size` after hashing one slice of stale leaves. It may lag after many changes."""
        self.hash_leaves(HASH_SLICE_LEAVES)
        return self.size

    def invalidate_all(self) -> None:
        """Mark all hashes as stale, so that incremental rehashing detects memory corruption."""
        self.changed.update(
            dict.fromkeys((*self._kernel.entries, *self._hashes, *self._range_only))
        )

    def hash_leaves(self, count: int) -> None:
        """Rehash up to `count` changed leaves."""
        entries, leaf_type = self._kernel.entries, self._kernel.schema.leaf_type
        changed, hashes, range_only = self.changed, self._hashes, self._range_only
        has_hidden = bool(self.hidden)
        # Work from the end, because a dict is slow to find its first key after many deletions.
        for _ in range(min(count, len(changed))):
            key = next(reversed(changed))
            # Members hide an expired name at different times, so hiding must not change a hash.
            may_hide = key in self.removals
            writes = self._kernel._live_writes(key) if may_hide else entries.get(key, ())
            entry = non_expiring(writes)
            is_visible = entry and leaf_type(key).is_visible(entry)
            new_hash = _leaf_hash(key, entry) if is_visible else 0
            if key in range_only:
                self.size -= range_only.pop(key) & SIZE_MASK
            if entry is not writes:
                full_hash = _leaf_hash(key, _packable_writes(writes)) - (new_hash & SIZE_MASK)
                range_only[key] = full_hash
                self.size += full_hash & SIZE_MASK
                is_visible = leaf_type(key).is_visible(writes)
            elif writes and not is_visible:
                range_only[key] = _leaf_hash(key, writes) & ~SIZE_MASK
            if (may_hide or not is_visible) and self._is_hidden(key):
                self.hidden.add(key)
                has_hidden = True
            elif has_hidden:
                self.hidden.discard(key)
            old_hash = hashes.pop(key, 0)
            if old_hash != new_hash:
                self._combined ^= (old_hash ^ new_hash) >> SIZE_BITS
                self.size += (new_hash & SIZE_MASK) - (old_hash & SIZE_MASK)
            if new_hash:
                hashes[key] = new_hash
            last, _ = changed.popitem()
            if last is not key:
                # A different key was marked as changed in the meantime, so put it back.
                changed[last] = None
        if not changed:
            # A dict does not release its memory when it is emptied by `popitem`.
            changed.clear()
        self._tag = _tag(self._combined)

    def _is_hidden(self, key: bytes) -> bool:
        kernel = self._kernel
        exists = key in kernel.entries or key in self.removals or key in kernel.extra_contexts
        return exists and not kernel.is_visible(key)

    def range_keys(self, low: bytes, high: bytes | None) -> Iterator[bytes]:
        """Iterate in order over the keys in `[low, high)` that the store has any state for.

        The iterator is valid until the store changes.
        """
        # No key is empty, and the index would copy all of its keys for an unbounded range.
        visible = self._kernel.key_index.range_with_overdue(low or b"\0", high)
        # A key that is neither visible nor in `hidden` would be treated as deleted.
        if self.changed:
            self.hash_leaves(len(self.changed))
        if not self.hidden:
            return visible
        return merge(visible, self.hidden.irange(low, high, (True, False)))

    def leaf_hashes(self, low: bytes, high: bytes | None) -> Iterator[tuple[bytes, int]]:
        """Yield each of the `range_keys` with the hash of its live writes, or 0 if it has none."""
        self._on_export()
        for key in self.range_keys(low, high):
            yield key, (self._range_only.get(key) or self._hashes.get(key, 0)) >> SIZE_BITS

    def range_hashes(self, low: bytes, ends: Sequence[bytes], max_leaves: int) -> list[bytes]:
        """Return the hashes of consecutive key ranges, the first of which starts at `low`.

        Args:
            low: The inclusive lower bound of the first range.
            ends: The exclusive upper bound of each range. The last may be b"", meaning unbounded.
            max_leaves: Stop after this many leaves, and return only the completed ranges. If the
                first range alone exceeds the limit, its hash is b"".
        """
        self._on_export()
        keys = [*islice(self.range_keys(low, ends[-1] or None), max_leaves + 1)]
        cached = [*map(self._range_only.get, keys, map(self._hashes.get, keys, repeat(0)))]
        hashes: list[bytes] = []
        start = 0
        for end in ends:
            stop = bisect_left(keys, end, start) if end else len(keys)
            if stop > max_leaves:
                break
            hashes.append(_range_hash(reduce(xor, cached[start:stop], 0) >> SIZE_BITS))
            start = stop
        return hashes or [b""]

    def discard(self, key: bytes) -> None:
        """Stop tracking a deleted leaf if it was never hashed.

        A member without peers may never hash anything, so `changed` would otherwise grow forever.
        """
        is_tracked = key in self._hashes or key in self._range_only or key in self.hidden
        if not (is_tracked or self._is_hidden(key)):
            self.changed.pop(key, None)

    def is_described_by_hash(self, key: bytes) -> bool:
        """Return whether a peer that has the same hash for `key` can skip receiving the leaf."""
        return key not in self.removals and key not in self._kernel.extra_contexts


def _tag(combined: int) -> bytes:
    return (1 + combined % 0xFFFF).to_bytes(2, "big")


def _range_hash(combined: int) -> bytes:
    """Truncate the XOR of a range's leaf hashes to the 8 bytes that are sent."""
    return combined.to_bytes(HASH_BITS // 8, "big")[:8]


def _hash_of(key: bytes, entry: Entry) -> int:
    """Return the hash of a leaf without its size, or 0 if it has no live writes."""
    return _leaf_hash(key, _packable_writes(entry)) >> SIZE_BITS if entry else 0


def _packable_writes(entry: Entry) -> Entry:
    if len(entry) == 1:
        ((stamp, replica, counter, payload),) = entry
        return ((stamp, replica, counter, packable(payload)),)
    return tuple(
        [(stamp, replica, counter, packable(payload)) for stamp, replica, counter, payload in entry]
    )


def _leaf_hash(key: bytes, entry: Entry) -> int:
    """Return the hash of the encoded leaf, with its size in the low `SIZE_BITS` bits."""
    data = pack_small((key, entry))
    hasher = _EMPTY_HASHER.copy()
    hasher.update(data)
    return int.from_bytes(hasher.digest()) << SIZE_BITS | len(data)


_EMPTY_HASHER = blake2b(digest_size=HASH_BITS // 8)


class RangeMerger:
    """Merges the key ranges that a store receives in a range sync. Handles one sync at a time."""

    def __init__(self, kernel: Kernel, hashes: LeafHashes) -> None:
        self._kernel = kernel
        self._hashes = hashes
        self.progress: RangeSyncProgress | None = None
        """The progress of the current or required range sync, or None if there is none."""
        self._deferred_keys: dict[bytes, dict[Dot, None]] = {}
        """The keys to revisit when the sync finishes, each with the writes to remove then."""
        self.newcomer_keys: SortedSet[bytes] | None = None
        """On a newcomer, the few keys that it had state for before the sync delivered them. With
        this set, the sync does not need to hash or sort the store.
        """
        self.unsaved_ranges: list[Fragment] = []
        """The ranges that were adopted unchanged and that the store has not saved yet."""
        self.repaired = 0
        """The number of leaves that differed from a replica with the same causal context."""
        self.completed_syncs = 0
        """The number of completed range syncs."""

    def begin(self, *, repairs: bool = False) -> None:
        """Start a range sync. Set `repairs` if the contexts match but the leaves differ."""
        self._reset(RangeSyncProgress(repairs=repairs))
        kernel = self._kernel
        tables: list[Collection[bytes]] = [
            kernel.entries,
            kernel.extra_contexts,
            self._hashes.removals,
        ]
        if not repairs and sum(map(len, tables)) <= MAX_NEWCOMER_KEYS:
            self.newcomer_keys = SortedSet(chain(*tables))
            # Disable the fast path of `Store.write`, which does not update `newcomer_keys`.
            kernel._base_context = None

    def leaf_hashes(self, low: bytes, high: bytes | None) -> Iterator[tuple[bytes, int]]:
        """Return the local keys and hashes in `[low, high)`, like `LeafHashes.leaf_hashes`.

        A key with removals or hidden writes gets no hash, so that the peer sends its whole leaf.
        """
        entries, removals = self._kernel.entries, self._hashes.removals
        if self.newcomer_keys is None:
            hashes = self._hashes.leaf_hashes(low, high)
        else:
            keys = self.newcomer_keys.irange(low, high, (True, False))
            hashes = ((key, _hash_of(key, entries.get(key, ()))) for key in keys)
        return ((key, 0 if key in removals else h) for key, h in hashes) if removals else hashes

    def _reset(self, progress: RangeSyncProgress | None) -> None:
        # A single statement, so that an interrupt cannot separate the assignments.
        self.progress, self._deferred_keys, self.newcomer_keys = progress, {}, None

    def keys(self, range_: Range) -> Iterable[bytes]:
        """Return the keys in `range_` that this replica has any state for."""
        if self.newcomer_keys is None:
            return self._hashes.range_keys(*range_)
        found: Iterable[bytes] = self.newcomer_keys.irange(*range_, (True, False))
        return found

    def mark_equal(self, ranges: Sequence[Range], known: CausalContext) -> None:
        """Mark `ranges` as done because the peer, whose context is `known`, has the same leaves."""
        assert self.progress is not None, "no range sync is in progress"
        progress = self.progress.with_ranges(ranges, known)
        assert progress.known is not None
        # Only leaves with an extra context can have writes that the main context does not cover.
        if self._kernel.extra_contexts:
            for range_ in ranges:
                for key in self.keys(range_):
                    if key in self._kernel.extra_contexts:
                        self._defer_key(key, self._kernel._writes_of(key), progress.known)
        self.progress = progress
        self._finish_if_complete()

    def join_range(self, range_: Range, fragment: Fragment) -> None:
        """Merge the peer's state of `range_`. `fragment` must contain all its `range_keys`."""
        assert self.progress is not None, "no range sync is in progress"
        self._kernel.clock.observe(stamps(fragment))
        if self.progress.repairs:
            self._repair_range(range_, fragment)
            return
        draft = self._kernel._draft()
        progress = self.progress.with_ranges((range_,), fragment.known)
        assert progress.known is not None
        local_keys = [*self.keys(range_)]
        if not local_keys and self._can_adopt(fragment, progress.known):
            draft._plan.leaves = dict(fragment.entries)
            draft._plan.extra_contexts = dict.fromkeys(
                fragment.entries, RangeContext(fragment.known)
            )
            self.unsaved_ranges.append(fragment)
            draft._plan.new_dots = dict.fromkeys(fragment.entries, [])  # noqa: RUF024  # never mutated
        else:
            self._join_keys(draft, local_keys, fragment, progress.known)
        draft._plan.range_sync = progress
        self._kernel._commit_draft(draft)
        self._finish_if_complete()

    def _join_keys(
        self, draft: Kernel, local_keys: list[bytes], fragment: Fragment, synced: CausalContext
    ) -> None:
        """Join a range key by key. The context will include `synced` when the sync finishes."""
        kernel = self._kernel
        for key in dict.fromkeys((*local_keys, *fragment.entries, *fragment.key_contexts)):
            entry = fragment.entries.get(key, ())
            key_context = fragment.key_contexts.get(key, NO_KEY_CONTEXT)
            is_same = entry and entry is kernel.entries.get(key) and key_context is NO_KEY_CONTEXT
            if is_same and self._hashes.is_described_by_hash(key):
                # Most leaves in a range are identical on both sides.
                continue
            local, beyond = kernel._writes_of(key), key_context.beyond
            self._defer_key(key, local + entry, synced)
            if is_seen(entry, kernel.context):
                # The peer has no new write, but it may have removed local writes.
                known = union(synced, beyond) if beyond else synced
                self._schedule_removals(key, local, entry, known)
                if beyond and draft._add_extra_context(key, beyond):
                    draft._record_dots(key, [])
            elif draft._join_leaf(key, entry, key_context, fragment.known):
                # Share one context object among all keys that do not need their own.
                draft._add_extra_context(
                    key, union(fragment.known, beyond) if beyond else fragment.known
                )
                draft._record_dots(key, [])

    def _can_adopt(self, fragment: Fragment, known: CausalContext) -> bool:
        """Return whether a range without local keys can be adopted unchanged.

        This requires that each key has exactly one live write, that this replica has seen none of
        the writes, and that `known` covers all of them.
        """
        # The keys can already exist if the same range is delivered twice.
        existing_keys = self._kernel.entries.keys()
        if fragment.key_contexts or not fragment.entries.keys().isdisjoint(existing_keys):
            return False
        first: dict[str, int] = {}
        last: dict[str, int] = {}
        for entry in fragment.entries.values():
            _, replica, counter, payload = entry[0]
            if len(entry) > 1 or payload is REMOVED:
                return False
            if counter > last.get(replica, 0):
                last[replica] = counter
            if counter < first.get(replica, MAX_COUNTER):
                first[replica] = counter
        context = self._kernel.context
        if any(known.seen(replica) < counter for replica, counter in last.items()):
            return False
        if all(context.last(replica) < counter for replica, counter in first.items()):
            return True
        return not any(dot_of(write) in context for (write,) in fragment.entries.values())

    def _repair_range(self, range_: Range, fragment: Fragment) -> None:
        """Repair a range by keeping the union of both sides' writes.

        If one side has lost a removal, this undoes the removal, which is preferable to losing a
        write.
        """
        draft = self._kernel._draft()
        progress = self.progress
        if progress is None or draft.context != fragment.known:
            # The contexts no longer match, which may explain the difference. Abort the repair.
            self.progress = None
            return
        repaired = 0
        for key, remote in fragment.entries.items():
            local = self._kernel._writes_of(key)
            writes = {dot_of(write): write for write in local}
            for write in remote:
                if write[PAYLOAD] is REMOVED or is_expired(write[PAYLOAD], self._kernel.clock):
                    continue
                # If one dot has two payloads, both sides choose the greater encoding.
                if dot_of(write) not in writes or pack(writes[dot_of(write)]) < pack(write):
                    writes[dot_of(write)] = write
            entry = tuple(sorted(writes.values(), reverse=True))
            if entry != local:
                draft._set_writes(key, entry)
                draft._record_dots(key, [])
                repaired += 1
        draft._plan.range_sync = progress.with_ranges((range_,), fragment.known)
        self._kernel._commit_draft(draft)
        self.repaired += repaired
        self._finish_if_complete()

    def _schedule_removals(
        self, key: bytes, entry: Entry, remote: Entry, known: CausalContext
    ) -> None:
        """Schedule the removal of the writes in `entry` that are in `known` but not in `remote`."""
        live = dots(remote)
        for _, replica, counter, payload in entry:
            dot = replica, counter
            if payload is not REMOVED and dot in known and dot not in live:
                self._deferred_keys.setdefault(key, {})[dot] = None

    def _defer_key(self, key: bytes, entry: Entry, known: CausalContext) -> None:
        """Defer `key` if it has writes that neither our context nor `known` covers.

        This happens because the peer keeps accepting writes during the sync.
        """
        if not is_seen(entry, self._kernel.context, known):
            self._deferred_keys.setdefault(key, {})

    def check_late_writes(self, fragment: Fragment) -> None:
        """Keep a delayed message from resurrecting writes in ranges that are already done."""
        progress = self.progress
        if progress is not None and progress.known is not None and not progress.repairs:
            for key, entry in fragment.entries.items():
                if progress.covers(key):
                    merged = self._kernel._writes_of(key)
                    self._schedule_removals(key, entry, merged, progress.known)

    def _finish_if_complete(self) -> None:
        """If all ranges are done, adopt the peer's context and process the deferred keys."""
        progress = self.progress
        if progress is None or progress.known is None or not progress.is_complete:
            return
        draft = self._kernel._draft()
        context = draft.context
        draft._plan.truncated = CausalContext(progress.known.beyond(context))
        context.merge(progress.known)
        for key, removed_dots in self._deferred_keys.items():
            entry = self._kernel._writes_of(key)
            remaining = tuple(write for write in entry if dot_of(write) not in removed_dots)
            new_dots = [
                (replica, counter, counter)
                for _, replica, counter, _ in remaining
                if context.add((replica, counter))
            ]
            if len(remaining) < len(entry):
                draft._set_writes(key, remaining)
            if new_dots or len(remaining) < len(entry):
                draft._record_dots(key, new_dots)
        self._kernel._commit_draft(draft)
        self._reset(None)
        self.completed_syncs += 1
