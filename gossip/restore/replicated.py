"""Previews, merges and rewrites the replicated values of a backup.

The *preview* counts what would change, so that the caller can refuse the restore. The *merge* joins
the backup like the state of a peer, so later writes and deletes stay in effect. The *rewrite* then
undoes those with new writes, if the caller asked for `undelete` or `overwrite`.

A *leaf* is a store key with its concurrent writes. An entry, as the application sees it, is one
leaf, except that a counter has a leaf for each writer's part. Throughout this module, `live` refers
to the store, `saved` to the backup, and `merged` to their join. An entry's `Content` is what a
reader sees: a tuple of its values, or None if the entry is absent.

A *name* identifies a value, and may have a *deadline* at which the whole value expires. Its
*cutoffs* record which writes have expired. A *section* is the key prefix of one value, and
*internal* maps hold the protocol's own state. A *selective* restore covers the names in
`options.only`. It cannot adopt the backup's causal context, because the saved writes to all other
names would then count as seen, and so as removed. `BackupJoin` therefore renames the saved dots.

A backup comes from this cluster, from a *copy* (a cluster that got this cluster's data from a
backup or a copied disk), or from an unrelated cluster. `Provenance` infers the source from the
backup's *manifest*, which tells who took it, and from its *imports*: the writers that its cluster
knew only from other backups. A copy has seen this cluster's writes, so its deletes would remove
them here. Such writes are *protected*: their removal needs `allow_removals`. The option
`take_rights` declares that the backup's cluster no longer exists, and that this cluster replaces
it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import groupby, islice
from typing import NamedTuple

from coterie.crdt import CausalContext, LWWMap, PNCounter, Store
from coterie.crdt.core.expiry import is_expired
from coterie.crdt.core.fragment import NO_KEY_CONTEXT, PAYLOAD, Entry, Fragment, KeyContext, dots
from coterie.crdt.core.keys import decode_key, encode_key, first_component, split
from coterie.crdt.core.paths import leaf_type, section
from coterie.crdt.core.range_sync import Range
from coterie.crdt.core.values import REMOVED
from coterie.crdt.maintenance.backup import ranges
from coterie.crdt.maintenance.backup_join import BackupJoin, was_restored
from coterie.crdt.maintenance.erasure import ERASED_PARTS
from coterie.crdt.maintenance.part_archive import ARCHIVED_PARTS
from coterie.crdt.maintenance.rewrite import (
    COUNTER_TYPES,
    Content,
    Leaves,
    Rewrite,
    content_of,
    entry_key,
    plan_rewrite,
    visible_parts,
)
from coterie.crdt.store.formats import INTERNAL, INTERNAL_KEY_PREFIX
from coterie.crdt.store.hidden_writes import uncovered
from coterie.crdt.types.pncounter import reset_total
from coterie.gossip.expiry.deadlines import (
    CUTOFFS_SECTION,
    DEADLINES_SECTION,
    Deadlines,
    deadline_key,
)
from coterie.gossip.expiry.saved_deadlines import SavedDeadlines
from coterie.gossip.member import Claim
from coterie.gossip.sharding.names import NAMES_SECTION, registered_name
from coterie.gossip.timing import MILLISECOND

from .imports import IMPORTS_SECTION, Imports
from .manifest import manifest_members, manifest_time
from .options import RestoreOptions
from .provenance import Provenance, Source
from .report import EXPIRED, Tally

RESTORE_SLICE_ENTRIES = 100
"""Number of entries that are previewed or rewritten per slice."""

MAX_RANGE_KEYS = 512
"""Maximum number of live keys in a range, so that a small backup cannot stall a large store."""

PER_NAME_SECTIONS = (CUTOFFS_SECTION, DEADLINES_SECTION, NAMES_SECTION)
"""The internal maps whose entries belong to the name in their key."""

PORTABLE_SECTIONS = (*PER_NAME_SECTIONS, section(b"", INTERNAL + "requests", LWWMap))
"""The internal maps that are restored from another cluster's backup, because they describe the
data and not a cluster. The last map has the idempotency records of HTTP writes.
"""

RATE_COUNTS_SECTION = section(b"", INTERNAL + "counts", LWWMap)

RESET_SECTIONS = tuple(
    section(b"", INTERNAL + name, LWWMap) for name in (ARCHIVED_PARTS, ERASED_PARTS)
)
"""The internal maps that stand in for the tombstones of counters. They are portable too, except
from a copy of this cluster, whose backup could otherwise reset counters here without permission.
"""


class LeafVersions(NamedTuple):
    """The writes of a key in the store, in the backup and after the merge."""

    key: bytes
    live: Entry
    saved: Entry
    merged: Entry


def _encoded_name(key: bytes) -> bytes:
    if key.startswith(PER_NAME_SECTIONS):
        _, type_offset = split(key)
        return key[type_offset + 1 :]
    return split(key)[0]


def name_of(key: bytes) -> str:
    """Return the name that a store key belongs to."""
    return str(decode_key(_encoded_name(key)))


class StoreRestore:
    """Restores the replicated values of one backup.

    Exhaust `scan`, `preview`, `merged_ranges` and `rewrite`, in this order. Each of these
    generators yields after a slice of work.

    Args:
        chunks: Returns the store's chunks of the backup.
        is_untrusted: Returns whether a leaf of the backup must be skipped.
    """

    def __init__(
        self,
        store: Store,
        chunks: Callable[[], Iterable[bytes]],
        options: RestoreOptions,
        is_untrusted: Callable[[bytes, Entry], bool],
    ) -> None:
        self._store = store
        self._chunks = chunks
        self._options = options
        self._is_untrusted = is_untrusted
        self.undeleted = 0

        # The results of `scan`.
        self.known = CausalContext()
        """The causal context of the backup."""
        self._manifest: dict[str, int] = {}
        self._saved_at: int | None = None
        self.imports = Imports()
        self.sharded_names: list[str] = []
        self._saved_deadlines: dict[str, int | None] = {}
        """The deadline of each name in the backup, or None if the deadline was cancelled."""
        self._expired_writes = SavedDeadlines(store)
        """Knows which saved writes have expired, so that the restore does not revive them."""
        self.skipped = 0
        self.gaps = CausalContext()
        """The dots of the skipped values. They stay out of the causal context, so that other
        members can still deliver the values.
        """

        # The results of `preview`.
        self.provenance: Provenance
        self._join: BackupJoin
        self._merged_deadlines: dict[str, int | None] = {}

    def scan(self) -> Iterator[None]:
        """Read the backup's metadata. Raises `CrdtError` if the backup is malformed."""
        for _, fragment in ranges(map(self._read_manifest, self._chunks())):
            self.known = fragment.known
            self._expired_writes.read(fragment)
            for key, entry in fragment.entries.items():
                if key.startswith(IMPORTS_SECTION):
                    self.imports.read(key, entry)
                elif key.startswith(DEADLINES_SECTION):
                    self._saved_deadlines[name_of(key)] = self._deadline_in(key, entry)
                elif (name := registered_name(key)) is not None:
                    self.sharded_names.append(name)
                elif self._is_untrusted(key, entry) and self._options.selects(name_of(key)):
                    self.skipped += 1
                    # If the backup's cluster is gone, no member could ever fill the gaps.
                    if not self._options.take_rights:
                        self.gaps.merge(dots(entry))
            yield

    def _read_manifest(self, chunk: bytes) -> bytes:
        self._manifest |= manifest_members(chunk)
        self._saved_at = manifest_time(chunk) or self._saved_at
        return chunk

    # Joining.

    def is_included(self, key: bytes, saved: Entry) -> bool:
        """Return whether the restore may change the leaf `key`.

        Application data, and the internal entries of a name, are restored if the name is selected
        and the leaf is trusted. Other internal entries need a restore of all names, and must either
        be portable or come from this cluster.
        """
        only = self._options.only
        if not key.startswith(INTERNAL_KEY_PREFIX) or key.startswith(PER_NAME_SECTIONS):
            return (only is None or name_of(key) in only) and not self._is_untrusted(key, saved)
        portable: tuple[bytes, ...] = PORTABLE_SECTIONS
        if self.provenance.source is not Source.COPY:
            portable += RESET_SECTIONS
        if self._options.rate_counts:
            portable += (RATE_COUNTS_SECTION,)
        return only is None and (self.provenance.is_own or key.startswith(portable))

    def _joined_ranges(self) -> Iterator[tuple[Range, Fragment, list[LeafVersions]]]:
        """Yield consecutive ranges, each with its chunk of the backup and all of its leaves."""
        for (start, end), fragment in ranges(self._chunks()):
            low: bytes | None = start
            while low is not None and low != end:
                self._store.abort_open_batch()
                keys = [*islice(self._store.range_merger.keys((low, end)), MAX_RANGE_KEYS + 1)]
                high = keys.pop() if len(keys) > MAX_RANGE_KEYS else end
                saved = (*fragment.entries, *fragment.key_contexts)
                keys += [key for key in saved if low <= key and (high is None or key < high)]
                leaves = [self._join_leaf(key, fragment) for key in sorted({*keys})]
                yield (low, high), fragment, leaves
                low = high

    def _join_leaf(self, key: bytes, fragment: Fragment) -> LeafVersions:
        live, saved = self._store.writes_of(key), fragment.entries.get(key, ())
        if not self.is_included(key, saved):
            return LeafVersions(key, live, (), live)
        saved_extra = fragment.key_contexts.get(key, NO_KEY_CONTEXT).beyond
        merged = self._join.join(key, live, saved, self._store.extra_context_of(key), saved_extra)
        return LeafVersions(key, live, saved, merged)

    # The preview.

    def preview(self, claims: Sequence[Claim], tally: Tally) -> Iterator[None]:
        """Count the effects of the restore in `tally`, without changing anything.

        `claims` describes the known members of this cluster.

        Raises:
            CrdtError: A rewrite would exceed a limit of the store.
        """
        store = self._store
        while store.hashes.prepare():
            yield
        self.provenance = Provenance(
            store,
            claims,
            self.known,
            self._manifest,
            self.imports,
            is_takeover=self._options.take_rights,
        )
        # The node keeps running between slices, so the join must read the current context.
        self._join = BackupJoin(
            known=CausalContext(self.known.beyond(self.gaps)),
            seen=lambda: store.context,
            name_of=_encoded_name,
            is_selective=self._options.only is not None,
        )
        # A selected name counts as found if it is sharded or was restored before. Otherwise, the
        # periodic restore of a standby cluster would fail whenever the name is empty.
        for name in self._options.only or ():
            if name in self.sharded_names or was_restored(store.context, encode_key(name)):
                tally.found.add(name)
        all_leaves = (leaf for _, _, leaves in self._joined_ranges() for leaf in leaves)
        for index, (key, group) in enumerate(groupby(all_leaves, lambda leaf: entry_key(leaf.key))):
            # The deadlines sort before the names that they belong to.
            if key.startswith(DEADLINES_SECTION):
                self._merged_deadlines[name_of(key)] = self._deadline_in(key, next(group).merged)
            elif not key.startswith(INTERNAL_KEY_PREFIX) and self.is_included(key, ()):
                self._preview_entry(key, [*group], tally)
            if index % RESTORE_SLICE_ENTRIES == 0:
                yield

    def _preview_entry(self, key: bytes, leaves: list[LeafVersions], tally: Tally) -> None:
        """Count the entry `key`, from what a reader sees of it before and after the restore."""
        name, clock, options = name_of(key), self._store.clock, self._options
        live, saved, merged = self._unexpired_leaves(key, leaves)
        if options.only is not None and (saved or merged != live):
            tally.found.add(name)
        # Equal leaves have equal content, which need not be computed again.
        before = content_of(key, live, clock) if live else None
        after_merge = before if merged == live else content_of(key, merged, clock)
        in_backup = after_merge if saved == merged else content_of(key, saved, clock)
        if before is not None and self._needs_permission(key, live, merged, after_merge):
            tally.protected[name] += 1
        is_rewritten = saved and (options.undelete or options.overwrite)
        after = self._preview_rewrite(key, merged, saved, tally) if is_rewritten else after_merge
        if name in self._merged_deadlines:
            tally.count(*self._add_deadlines(name, before, after, in_backup))
        else:
            tally.count(before, after, in_backup)

    def _unexpired_leaves(
        self, key: bytes, leaves: list[LeafVersions]
    ) -> tuple[Leaves, Leaves, Leaves]:
        """Return the live, the saved and the merged leaves of an entry, without expired writes."""
        live = {leaf.key: leaf.live for leaf in leaves if leaf.live}
        saved = {leaf.key: leaf.saved for leaf in leaves if leaf.saved}
        merged = {leaf.key: leaf.merged for leaf in leaves if leaf.merged}
        # Leave out the writes that have expired according to the backup.
        saved = self._expired_writes.unexpired(key, saved)
        merged = self._expired_writes.unexpired(key, merged)
        # Leave out the writes that this member hides because their name has expired.
        if (hidden := self._store.hidden.names.get(first_component(key))) is not None:
            live, merged = uncovered(live, hidden.bounds), uncovered(merged, hidden.bounds)
        return live, saved, merged

    def _preview_rewrite(self, key: bytes, merged: Leaves, saved: Leaves, tally: Tally) -> Content:
        """Return the content of the entry `key` after the rewrite, and count any problem."""
        rewrite = self._plan_rewrite(key, merged, saved)
        if rewrite.problem:
            tally.add_problem(name_of(key), rewrite.problem)
        # Raise now if the rewrite would exceed a limit, before anything has changed.
        if writes := [(leaf_key, payloads[0], 0) for leaf_key, payloads in rewrite.writes.items()]:
            self._store.check_writes(writes)
        return rewrite.content

    def _add_deadlines(
        self, name: str, before: Content, after: Content, in_backup: Content
    ) -> tuple[Content, Content, Content]:
        """Append to each content its deadline, so that a new deadline counts as a changed entry."""
        saved_deadline = self._saved_deadlines.get(name)
        before = self._with_deadline(before, self._live_deadline(name))
        in_backup = self._with_deadline(in_backup, saved_deadline)
        is_rewritten = in_backup is not None and self._rewrites_deadline(name)
        deadline = saved_deadline if is_rewritten else self._merged_deadlines[name]
        return before, self._with_deadline(after, deadline), in_backup

    def _needs_permission(self, key: bytes, live: Leaves, merged: Leaves, after: Content) -> bool:
        """Return whether the merge removes writes that only `allow_removals` lets it remove."""
        # Only visible writes are protected, so leave out tombstones and removals.
        lost = tuple(
            write
            for entry in self._lost_leaves(key, live, merged, after)
            for write in entry
            if write[PAYLOAD] is not REMOVED and leaf_type(key).is_visible((write,))
        )
        return self.provenance.is_protected(lost, self.known)

    def _lost_leaves(self, key: bytes, live: Leaves, merged: Leaves, after: Content) -> list[Entry]:
        """Return the leaves of an existing entry that the merge deletes, resets or lets expire."""
        kind = leaf_type(key)
        if kind in COUNTER_TYPES:
            live, merged = visible_parts(kind, live), visible_parts(kind, merged)
        if after is None or self._is_deadline_advanced(name_of(key)):
            return [*live.values()]
        return [
            entry
            for leaf_key, entry in live.items()
            if leaf_key not in merged
            or (kind is PNCounter and reset_total(merged[leaf_key]) > reset_total(entry))
        ]

    # The merge.

    def merged_ranges(self) -> Iterator[tuple[Range, Fragment]]:
        """Yield the joined state. `BackupRestore` must merge each range as it is yielded."""
        store = self._store
        store.abort_and_close_batch()
        self.provenance.record_imports()
        known = self._join.context(store.replica)
        for span, fragment, leaves in self._joined_ranges():
            entries = {leaf.key: leaf.merged for leaf in leaves if leaf.merged}
            yield span, Fragment(entries, known, self._key_contexts(fragment, leaves))
            # The range has been merged, so let its writes expire if their deadline has passed.
            saved = Fragment({leaf.key: leaf.saved for leaf in leaves if leaf.saved})
            self._expired_writes.on_merged(saved, self._saved_at)

    def _key_contexts(self, chunk: Fragment, leaves: list[LeafVersions]) -> dict[bytes, KeyContext]:
        """Return the dots that count as seen for single keys, beyond the joined context.

        Only a key that was saved with such dots needs them. A selective restore has renamed the
        saved dots, so it lists the dots of the key's writes instead. The store then accepts the
        merged writes, and drops the live writes that the join has removed.
        """
        contexts = {}
        for key, live, _, merged in leaves:
            if key in chunk.key_contexts and self.is_included(key, chunk.entries.get(key, ())):
                if self._options.only is None:
                    contexts[key] = chunk.key_contexts[key]
                else:
                    contexts[key] = KeyContext(beyond=dots(live + merged))
        return contexts

    # The rewrite.

    def rewrite(self) -> Iterator[None]:
        """Write the entries again that `undelete` and `overwrite` ask for."""
        if not (self._options.undelete or self._options.overwrite):
            return
        store = self._store
        previous_name = None
        for index, (key, saved) in enumerate(self._saved_entries()):
            if saved and not key.startswith(INTERNAL_KEY_PREFIX):
                store.before_access(name_of(key))
                leaf_keys = store.keys(key) if leaf_type(key) in COUNTER_TYPES else [key]
                live = {leaf_key: store.entries.get(leaf_key, ()) for leaf_key in leaf_keys}
                rewrite = self._plan_rewrite(key, live, saved)
                if rewrite.writes or rewrite.amount:
                    store.before_write(name_of(key))
                # Restore the deadline once for each name, before its first entry is written.
                if rewrite.content is not None and name_of(key) != previous_name:
                    previous_name = name_of(key)
                    self._rewrite_deadline(previous_name)
                rewrite.apply(store, key)
                self.undeleted += rewrite.undeleted
            if index % RESTORE_SLICE_ENTRIES == 0:
                yield

    def _saved_entries(self) -> Iterator[tuple[bytes, Leaves]]:
        """Yield the key of each entry in the backup, with the leaves that may be restored."""
        fragments = (fragment for _, fragment in ranges(self._chunks()))
        items = (item for fragment in fragments for item in sorted(fragment.entries.items()))
        for key, group in groupby(items, lambda item: entry_key(item[0])):
            saved = {
                leaf_key: writes for leaf_key, writes in group if self.is_included(leaf_key, writes)
            }
            yield key, self._expired_writes.unexpired(key, saved)

    def _plan_rewrite(self, key: bytes, current: Leaves, saved: Leaves) -> Rewrite:
        """Plan the writes that turn the `current` leaves of an entry back into the `saved` ones."""
        store, undelete, overwrite = self._store, self._options.undelete, self._options.overwrite
        has_expired = self._has_passed(self._saved_deadlines.get(name_of(key))) or (
            key in saved and all(is_expired(write[PAYLOAD], store.clock) for write in saved[key])
        )
        if has_expired:
            content = content_of(key, current, store.clock)
            is_wanted = undelete if content is None else overwrite
            return Rewrite(content, problem=EXPIRED if is_wanted else "")
        return plan_rewrite(store, key, current, saved, undelete=undelete, overwrite=overwrite)

    # The deadlines of names, in milliseconds.

    def _deadline_in(self, key: bytes, entry: Entry) -> int | None:
        (deadline,) = content_of(key, {key: entry}, self._store.clock) or (None,)
        return deadline if isinstance(deadline, int) else None

    def _live_deadline(self, name: str) -> int | None:
        key = deadline_key(name)
        return self._deadline_in(key, self._store.entries.get(key, ()))

    def _has_passed(self, deadline: int | None) -> bool:
        return deadline is not None and deadline * MILLISECOND <= self._store.clock.current_time()

    def _with_deadline(self, content: Content, deadline: int | None) -> Content:
        return None if content is None or self._has_passed(deadline) else (*content, deadline)

    def _is_deadline_advanced(self, name: str) -> bool:
        """Return whether the merge makes `name` expire earlier."""
        if (merged := self._merged_deadlines.get(name)) is None:
            return False
        live = self._live_deadline(name)
        return live is None or merged < live

    def _rewrites_deadline(self, name: str) -> bool:
        """Return whether `name` gets its saved deadline. A name with data needs `overwrite`."""
        return self._options.overwrite or (
            self._options.undelete and not self._store.has_name(name)
        )

    def _rewrite_deadline(self, name: str) -> None:
        saved = self._saved_deadlines.get(name)
        is_needed = saved != self._live_deadline(name) and not self._has_passed(saved)
        if is_needed and self._rewrites_deadline(name):
            Deadlines(self._store).set(name, None if saved is None else saved * MILLISECOND)
