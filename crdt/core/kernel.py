"""The dot kernel: the state of one replica, and the join that all CRDT types share.

If a write exists on one replica but not on another, the second replica either has not seen the
write yet or has already removed it. The causal context distinguishes the two cases. Two replicas
join leaf by leaf:

* A write that both sides have survives.
* A write that only one side has survives if the other side has not seen its dot.
* Otherwise the other side has overwritten or removed the write, and it is dropped.

A removal thus leaves nothing behind except its dot in the context. The join never inspects
payloads, which is what makes it associative. Each type decides which of several concurrent writes a
reader sees.

**A dot enters the context only together with its full effect**, meaning its leaf and the removal of
the writes it replaced. For each of its keys, a message therefore carries everything the sender has
seen of the key. The receiver adds only the dots that belong to the key to its own context. It
stores the remaining dots as an extra context of that leaf, until its context catches up. Without
this rule, reordered messages would lose or resurrect data (see `docs/explanation/replication.md`).

**Changes are atomic.** A change touches several tables: the live writes, the causal context and, in
a store, the log and the unsent and unsaved dots. An exception between two of these steps would
leave the tables inconsistent, and KeyboardInterrupt can be raised anywhere. The kernel therefore
computes a `Change` without modifying anything, records the change as pending, and only then applies
it. Every step is idempotent. After an exception all steps are repeated, and if the retry is
interrupted too, the next change completes the pending change first.

**Fields.** The literature calls this a causal δ-CRDT: a dot store with a causal context.

* `entries` is the dot store, and `context` is the causal context that all keys share.
* `extra_contexts` has the contexts of the keys that are ahead of `context`. A fragment carries such
  a context as `KeyContext.beyond`, and the sender's `context` as `known`.
* The dots that enter the receiver's context together with a leaf are the dots of its live writes,
  and the dead dots in `KeyContext.covered`.

The subclass `Store` fills in the empty methods, and its node installs the callbacks that `__init__`
sets to defaults.

References: Almeida, Shoker, Baquero (2018), causal δ-CRDTs; Bieniusa et al. (2012), optimized
OR-sets.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple, Self

from .clock import HybridClock
from .context import NO_BASELINE, CausalContext, Dot, Span
from .expiry import ExpiryIndex
from .fragment import (
    EMPTY_CONTEXT,
    NO_KEY_CONTEXT,
    PAYLOAD,
    TOMBSTONE_TYPES,
    BaseContext,
    Entry,
    Fragment,
    KeyContext,
    LocalUpdate,
    NewWrite,
    Payload,
    covered_dots,
    dots,
    join_entries,
    join_fragments,
    union,
    with_scoped_replicas,
)
from .key_index import KeyIndex
from .keys import after_prefix
from .lanes import LaneWriter
from .paths import walk
from .range_sync import RangeSyncProgress
from .schema import Kind

MAX_FAST_PATH_COUNTER = 2**62
"""Below this counter, which no replica reaches in practice, writes skip the overflow check."""

SingleWrite = tuple[bytes, Entry, int, BaseContext]
"""A pending local write on a store's fast path: (key, new live writes, counter, base context)."""


_MAX_CACHED_EXTENSIONS = 8


class Extension(NamedTuple):
    """The arguments and the result of `Kernel._extended`."""

    extra: CausalContext | None
    known: CausalContext
    merged: CausalContext | None


def check_replica(name: object) -> str:
    """Return `name` if it is a non-empty, UTF-8 encodable str. Raise `ValueError` otherwise."""
    if type(name) is not str or not name:
        raise ValueError(f"replica name must be a non-empty str, got {name!r}")
    # Reject lone surrogates now, instead of failing when the name is sent.
    name.encode()
    return name


def _ignore_name(_name: str) -> None:
    pass


class Change:
    """A planned update to the tables of a kernel, which is applied atomically."""

    is_local = False
    """Whether this change consists of new local updates, as opposed to a join or a rollback."""
    first_counter = 0
    """The counter of the first local update. The leaves get consecutive dots, then the removals."""
    is_batch = False
    base: BaseContext | None = None
    """The base context that the next local update can reuse. None after a join."""
    extensions: tuple[Extension, ...] = ()
    """The latest results of `Kernel._extended` during a join, newest first."""
    batches: Sequence[Span] = ()
    """Store only: the batches that this change adds."""
    range_sync: RangeSyncProgress | None = None
    """Store only: the progress of the range sync after this change."""
    truncated: CausalContext | None = None
    """Store only: dots that enter the context without log entries."""

    def __init__(self, context: CausalContext, last_counter: int | None = None) -> None:
        self.context = context
        """The causal context after the change."""
        self.last_counter = last_counter
        """The local replica's counter after the change, or None if `context` is up to date."""
        self.leaves: dict[bytes, Entry] = {}
        self.extra_contexts: dict[bytes, CausalContext] = {}
        self.removed_keys: list[bytes] = []
        """The keys that have no live writes after the change."""
        self.removals: dict[bytes, Entry] = {}
        """Store only: the removals to retain next to the live writes."""
        self.new_dots: dict[bytes, Sequence[Span]] = {}
        """Store only: the changed keys, each with its new dots."""


class Kernel:
    """The state of one replica: leaves and their causal context."""

    def __init__(self, replica: str, clock: HybridClock, schema: Kind) -> None:
        self.replica = check_replica(replica)
        self.clock = clock
        self.schema = schema
        self.context = CausalContext()
        self.entries: dict[bytes, Entry] = {}
        """No entry is empty. Each dot belongs to one key, and is in that key's `context_of`."""
        self.extra_contexts: dict[bytes, CausalContext] = {}
        """The dots seen only for one key. Keys share these objects, so they are never mutated."""
        self.expiries = ExpiryIndex(self.entries, clock, self._on_expiry_change)
        self.key_index = KeyIndex(
            self.is_visible, self.entries.keys, self._path_steps, self.expiries
        )
        self.replica_of: Callable[[str], str] = lambda name: name
        """Resolves a name to a replica. In a cluster, applications refer to members by name."""
        self.last_replica_of: Callable[[str], str] = lambda name: name
        """Resolves a name for a read, so it accepts a stopped member and never raises."""
        self.confirm_absence: Callable[[str | bytes], None] = lambda _: None
        """Called with a missing key before a default is written. A starting node raises."""
        self.lanes: LaneWriter | None = None
        """In a cluster, the lane of this replica (see `lanes.py`)."""
        self.timed_names: dict[bytes, str] = {}
        """In a cluster, the names of the values that have a deadline, at which the whole value
        expires, or that have just expired. The keys are the values' key prefixes.
        """
        self.before_access: Callable[[str], None] = _ignore_name
        """Hides the writes of a name in `timed_names` from readers if its deadline has passed."""
        self.before_write: Callable[[str], None] = _ignore_name
        """Called before the application updates a name in `timed_names`."""
        self.join_count = 0
        """Increases with every join. The leaves of other replicas can grow only through a join."""
        self._joins_since_prune = 0
        self._base_context: BaseContext | None = None
        """A snapshot of the context since the last join. None disables the fast path of `write`."""
        self.last_counter = 0
        """The local replica's latest counter. Valid only while `_base_context` is set."""
        self._pending_change: Change | SingleWrite | None = None
        """The change that is being applied, which may be only partly done."""
        self._plan: Change
        """Draft only: the change that the join has computed so far."""

    # Local updates.

    def write(self, key: bytes, payload: Payload, stamp: int = 0) -> LocalUpdate:
        """Write `payload` under a new dot, replacing all live writes of `key`."""
        base = self._base_context
        if base is None or self._pending_change is not None or key in self.extra_contexts:
            return self._write_slowly(key, payload, stamp)
        counter = self.last_counter + 1
        entry = ((stamp, self.replica, counter, payload),)
        try:
            # An exception at any line leaves a consistent state, because a dot without a write is
            # equivalent to a removal of nothing.
            self.context._vector[self.replica] = self.last_counter = counter
            self.entries[key] = entry
            if (changed_keys := self.key_index.changed_keys) is not None:
                changed_keys[key] = None
        except BaseException:
            self.key_index.mark_changed(key)
            raise
        return entry, counter, base, ()

    def _write_slowly(self, key: bytes, payload: Payload, stamp: int) -> LocalUpdate:
        """Perform `write` as a `Change`, which works in any state of the kernel."""
        self.check_writes([(key, payload, stamp)])
        self.complete_pending_change()
        replaced = self.entries.get(key, ())
        base = self._base_context or BaseContext(self.replica, self.context.without_baseline())
        change, _ = self._reserve_dots(1, base)
        if extra := self.extra_context_of(key):
            base = BaseContext(self.replica, union(base.context, extra))
        entry = ((stamp, self.replica, change.first_counter, payload),)
        change.leaves[key] = entry
        self._commit(change)
        return entry, change.first_counter, base, replaced

    def write_many(
        self,
        writes: Sequence[NewWrite],
        removals: Sequence[bytes],
        *,
        as_batch: bool = False,
        concurrent: bool = False,
    ) -> Fragment:
        """Apply several local writes and removals atomically. Each key may appear only once.

        Args:
            writes: The writes, as `(key, payload, timestamp)`.
            removals: The keys to remove.
            as_batch: Make the updates a batch, which other replicas also see atomically.
            concurrent: Keep the live writes of the written keys, instead of replacing them.

        Returns:
            The fragment that other replicas must join.

        Raises:
            OutOfRange: A counter would exceed `MAX_COUNTER`. Nothing is changed.
        """
        self.check_writes(writes)
        self.complete_pending_change()
        replica = self.replica
        change, known = self._reserve_dots(len(writes) + len(removals), self._base_context)
        written = change.leaves
        for counter, (key, payload, stamp) in enumerate(writes, change.first_counter):
            written[key] = ((stamp, replica, counter, payload),)
        if concurrent:
            for key in written:
                written[key] = tuple(sorted(written[key] + self.entries.get(key, ()), reverse=True))
        if known.baseline is not NO_BASELINE:
            # The delta omits the baseline, so it must name the writes that it replaces.
            known = known.without_baseline()
            for key in (*written, *removals):
                known.merge(dots(self.entries.get(key, ())))
        removed: dict[bytes, KeyContext] = {}
        for counter, key in enumerate(removals, change.first_counter + len(writes)):
            removed[key] = KeyContext(((replica, counter, counter),))
        change.removed_keys = list(removed)
        change.is_batch = as_batch
        self._commit(change)
        fragment = Fragment(written, known, removed)
        if self.extra_contexts:
            key_contexts = {
                key: KeyContext(
                    key_context.covered, self.extra_context_of(key).ahead_of(self.context)
                )
                for key, _, key_context in fragment.leaves()
            }
            fragment = join_fragments((fragment._replace(key_contexts=key_contexts),))
        return fragment

    def plan_removal(self, keys: Iterable[bytes]) -> tuple[list[NewWrite], list[bytes]]:
        """Return the writes and removals that `write_many` needs in order to clear `keys`."""
        writes: list[NewWrite] = []
        removals: list[bytes] = []
        for key in keys:
            tombstone = self.schema.leaf_type(key).tombstone_for(self.live_writes(key))
            if tombstone is None:
                removals.append(key)
            else:
                writes.append((key, tombstone, 0))
        return writes, removals

    def check_writes(self, writes: Sequence[NewWrite]) -> None:
        """Raise if `writes` are not allowed. Only a store rejects writes."""

    def _reserve_dots(self, count: int, base: BaseContext | None) -> tuple[Change, CausalContext]:
        """Start a change of `count` local updates. Also return the context after the updates."""
        known = self.context.copy()
        first = known.advance(self.replica, count)
        last = known._vector.get(self.replica, 0)
        change = Change(self.context, last)
        change.is_local = True
        change.first_counter = first
        if self.replica not in known._early and last < MAX_FAST_PATH_COUNTER:
            change.base = base
        else:
            change.context = known.copy()
        return change, known

    # Atomic changes.

    def complete_pending_change(self) -> None:
        """Complete the pending change, if an exception interrupted it."""
        pending = self._pending_change
        if pending is not None:
            change = pending if isinstance(pending, Change) else self._as_change(*pending)
            self._apply(change)
            self._pending_change = None
            self._notify(change)

    def _as_change(self, key: bytes, entry: Entry, counter: int, base: BaseContext) -> Change:
        """Convert a pending `SingleWrite` to a `Change`."""
        change = Change(self.context, counter)
        change.is_local = True
        change.base = base
        change.leaves[key] = entry
        change.new_dots[key] = ((self.replica, counter, counter),)
        return change

    def _commit(self, change: Change) -> None:
        """Apply `change` atomically. It must have been computed from the current state."""
        try:
            self._pending_change = change
            self._apply(change)
            self._notify(change)
            self._pending_change = None
        except BaseException:
            self.complete_pending_change()
            raise

    def _apply(self, change: Change) -> None:
        """Update the tables. Every step must be idempotent, because an exception repeats them."""
        vector = change.context._vector
        self.key_index.change(self.entries, change.leaves, change.removed_keys)
        self.extra_contexts.update(change.extra_contexts)
        if change.last_counter:
            vector[self.replica] = change.last_counter
        elif change.last_counter == 0:
            # A rollback has undone this replica's very first updates.
            vector.pop(self.replica, None)
        self.context = change.context
        self.expiries.update(change.leaves, change.removed_keys)
        if not change.is_local:
            self.join_count += 1
        self.last_counter = vector.get(self.replica, 0)
        self._base_context = change.base

    def _notify(self, change: Change) -> None:
        """Notify listeners that `change` has been applied. Only a store has listeners."""

    # Joining fragments from other replicas.

    def join(self, fragment: Fragment) -> bool:
        """Join `fragment`, and return whether anything changed."""
        draft = self._draft()
        if not fragment.complete:
            changed = draft._join_leaves(fragment)
        elif self.context or self.extra_contexts:
            changed = draft._join_complete(fragment)
        else:
            changed = draft._adopt(fragment)
        self._commit_draft(draft)
        self._joins_since_prune += 1
        # Amortize the scan of the extra contexts over many joins.
        if self._joins_since_prune >= len(self.extra_contexts):
            self.prune()
        return changed

    def _draft(self) -> Self:
        """Return a shallow copy of this kernel in which a join can be computed.

        The draft shares the tables but has its own context. It records all other changes in `_plan`
        instead of applying them.
        """
        self.complete_pending_change()
        draft = object.__new__(type(self))
        vars(draft).update(vars(self))
        draft.context = self.context.copy()
        draft._plan = Change(draft.context)
        return draft

    def _commit_draft(self, draft: Self) -> None:
        """Apply the change that `draft` has computed."""
        draft._plan.context = draft.context
        self._commit(draft._plan)

    def _record_dots(self, key: bytes, spans: list[Span]) -> None:
        """Record in a draft that `key` changed and covers `spans`. A store logs these dots."""

    def _join_leaves(self, fragment: Fragment) -> bool:
        """Join a partial state, of whose context only the covered dots enter the main context."""
        remaining = self._join_in_bulk(fragment)
        changed = bool(self._plan.leaves)
        add_span = self.context.add_span
        for key, entry, key_context in remaining.leaves():
            has_new_writes = self._join_leaf(key, entry, key_context, fragment.known)
            new_dots = [span for span in covered_dots(entry, key_context) if add_span(*span)]
            if has_new_writes or new_dots:
                self._record_dots(key, new_dots)
                changed = True
        # The sender's remaining dots count as seen only for the keys of this fragment.
        is_ahead = not fragment.is_exhaustive and not self.context.covers(fragment.known)
        known = fragment.known if is_ahead else EMPTY_CONTEXT
        for key, _, (_, beyond) in fragment.leaves() if is_ahead else remaining.leaves():
            extra = union(known, beyond) if beyond else known
            if extra is not EMPTY_CONTEXT and self._add_extra_context(key, extra):
                self._record_dots(key, [])
                changed = True
        return changed

    def _join_in_bulk(self, fragment: Fragment) -> Fragment:
        """Join the leaves for which a store has a fast path, and return the remaining leaves."""
        return fragment

    def _join_complete(self, fragment: Fragment) -> bool:
        changed = False
        entries = fragment.entries
        key_contexts = fragment.key_contexts
        for key in [key for key in self.entries if key not in entries]:
            key_context = key_contexts.get(key, NO_KEY_CONTEXT)
            changed |= self._join_leaf(key, (), key_context, fragment.known)
        for key, entry in entries.items():
            if self.entries.get(key) != entry:
                key_context = key_contexts.get(key, NO_KEY_CONTEXT)
                changed |= self._join_leaf(key, entry, key_context, fragment.known)
        changed |= self.context.merge(fragment.known)
        for key, key_context in key_contexts.items():
            changed |= self._add_extra_context(key, key_context.beyond)
        return changed

    def _adopt(self, fragment: Fragment) -> bool:
        """Join a full state into an empty kernel by copying it."""
        self.context = fragment.known.copy()
        self._plan.leaves = dict(fragment.entries)
        for key, (_, beyond) in fragment.key_contexts.items():
            if not self.context.covers(beyond):
                self._plan.extra_contexts[key] = beyond
        return bool(self.context or self._plan.extra_contexts)

    def _join_leaf(
        self, key: bytes, remote: Entry, key_context: KeyContext, known: CausalContext
    ) -> bool:
        """Join the live writes of one key, and return whether they changed."""
        local = self.writes_of(key)
        if key_context.beyond:
            known = union(known, key_context.beyond)
        entry = join_entries(local, self.context, self.extra_context_of(key), remote, known)
        if entry is local or not (entry or local):
            return False
        self._set_writes(key, entry)
        return True

    def writes_of(self, key: bytes) -> Entry:
        """Return the writes of `key` that take part in a join. A store includes its removals."""
        return self.entries.get(key, ())

    def live_writes(self, key: bytes) -> Entry:
        """Return the live writes of `key`. A store includes those hidden after a deadline."""
        return self.entries.get(key, ())

    def _set_writes(self, key: bytes, entry: Entry) -> None:
        """Record in a draft that `entry` replaces the writes of `key`."""
        if entry:
            self._plan.leaves[key] = entry
        else:
            self._plan.removed_keys.append(key)

    def _add_extra_context(self, key: bytes, known: CausalContext) -> bool:
        """Store `known` as extra context for `key` if it has new dots, and return whether it did.

        The stored context may overlap the kernel's context. Subtracting the overlap would cost one
        range per gap for every key, whereas now many keys share a single object.
        """
        merged = self._extended(self.extra_contexts.get(key), known)
        if merged is not None:
            self._plan.extra_contexts[key] = merged
        return merged is not None

    def _extended(self, extra: CausalContext | None, known: CausalContext) -> CausalContext | None:
        """Return the union of a key's `extra` context and `known`, or None if nothing is new."""
        # Most keys of a fragment have the same two contexts, which may have thousands of gaps.
        cached = self._plan.extensions
        for extension in cached:
            if extension.extra is extra and extension.known is known:
                return extension.merged
        merged = None
        if not self.context.covers(known if extra is None else CausalContext(known.beyond(extra))):
            merged = known if extra is None or known.covers(extra) else union(extra, known)
        self._plan.extensions = (Extension(extra, known, merged), *cached)[:_MAX_CACHED_EXTENSIONS]
        return merged

    def prune(self, keys: Iterable[bytes] | None = None) -> None:
        """Drop the extra contexts that the main context now covers, for `keys` or for all keys."""
        if keys is None:
            self._joins_since_prune = 0
            keys = list(self.extra_contexts)
        tested = None
        is_covered = False
        for key in keys:
            extra = self.extra_contexts.get(key)
            if extra is None:
                continue
            # Keys from the same message share a context object, so test each object only once.
            if extra is not tested:
                tested = extra
                is_covered = self.context.covers(extra)
            if is_covered:
                self._drop_extra(key)
        if not self.extra_contexts:
            # A dict does not shrink when it is emptied, so replace it.
            self.extra_contexts = {}

    def _drop_extra(self, key: bytes) -> None:
        self.extra_contexts.pop(key, None)

    # Reading.

    def keys(self, prefix: bytes = b"") -> Iterator[bytes]:
        """Return a sorted iterator over the visible keys that start with `prefix`."""
        return self.key_index.range(prefix, after_prefix(prefix))

    def count(self, prefix: bytes = b"") -> int:
        """Count the visible keys that start with `prefix`, in logarithmic time."""
        return self.key_index.count(prefix)

    def is_visible(self, key: bytes) -> bool:
        """Return whether the leaf at `key` is visible to readers."""
        entry = self.entries.get(key)
        if entry is None:
            return False
        # Looking up the leaf's type is slow, and a plain value is visible in every type.
        if not isinstance(entry[0][PAYLOAD], TOMBSTONE_TYPES):
            return True
        return self.schema.leaf_type(key).is_visible(entry)

    def schedule_expiry(self, key: bytes, expires_at: int) -> None:
        """Announce the expiry time of the next write to `key`. Harmless if no write follows."""
        self.expiries.schedule(key, expires_at)

    def _on_expiry_change(self, key: bytes) -> None:
        """Handle a change in the visibility of `key` that expiry has caused."""
        self.key_index.mark_changed(key)

    def _path_steps(self, key: bytes) -> Iterator[tuple[int, int, int]]:
        start = 0
        for step in walk(key, self.schema.INSIDE):
            yield start, step.end - 1, step.end
            start = step.end

    def extra_context_of(self, key: bytes) -> CausalContext:
        """Return the dots seen for `key` in addition to the main context."""
        return self.extra_contexts.get(key, EMPTY_CONTEXT)

    def context_of(self, key: bytes) -> CausalContext:
        """Return a copy of the full causal context of `key`."""
        return union(self.context, self.extra_context_of(key))

    def state(self, prefix: bytes = b"") -> Fragment:
        """Return the full state of the keys under `prefix`, with the prefix removed.

        The result shares data with this kernel and is valid only until the next change.

        A nested value that is exported on its own gets new replica names. It carries the context of
        the entire kernel, which under the original names would cover the dots of sibling values. A
        join with a sibling would then treat the sibling's writes as removed.
        """
        start = len(prefix)
        entries = self.entries
        if prefix:
            entries = {key[start:]: entries[key] for key in self._stored_keys(prefix)}
        key_contexts = {}
        for key, extra in self.extra_contexts.items():
            if key.startswith(prefix) and (beyond := extra.ahead_of(self.context)):
                key_contexts[key[start:]] = KeyContext(beyond=beyond)
        state = Fragment(entries, self.context, key_contexts, complete=True)
        return with_scoped_replicas(state, prefix) if prefix else state

    def _stored_keys(self, prefix: bytes) -> list[bytes]:
        """Return the keys of all leaves under `prefix`, including tombstones."""
        return [key for key in self.entries if key.startswith(prefix)]

    # Tombstones: invisible leaves that the join still needs.

    def tombstone_keys(self, prefix: bytes = b"") -> list[bytes]:
        """Return the keys of the tombstones under `prefix`.

        Tombstones are deleted entries, counter parts that were reset or deleted, and keys that have
        only an extra context because their removal arrived before earlier updates.
        """
        self.expiries.hide()
        keys = list(self.entries) + [
            key
            for key, extra in self.extra_contexts.items()
            if key not in self.entries and not self.context.covers(extra)
        ]
        return [key for key in keys if key.startswith(prefix) and not self.is_visible(key)]

    def collect(self, stable: CausalContext) -> int:
        """Drop the tombstones whose dots are all in `stable`, and return how many were dropped."""
        self.complete_pending_change()
        self.prune()
        dropped = [
            key
            for key in self.tombstone_keys()
            if stable.covers(union(dots(self.entries.get(key, ())), self.extra_context_of(key)))
        ]
        for key in dropped:
            self._drop_extra(key)
            self.entries.pop(key, None)
            self.expiries.hidden.pop(key, None)
        return len(dropped)

    def check(self) -> None:
        """Assert the invariants of `entries`, and that all contexts are canonical."""
        self.context.check()
        key_by_dot: dict[Dot, bytes] = {}
        for key, entry in self.entries.items():
            assert entry, f"empty leaf at {key!r}"
            assert list(entry) == sorted(entry, reverse=True), f"writes out of order at {key!r}"
            for _, replica, counter, _ in entry:
                dot = replica, counter
                assert dot in self.context or dot in self.extra_context_of(key), (
                    f"{dot} at {key!r} was never seen"
                )
                assert key_by_dot.setdefault(dot, key) == key, (
                    f"{dot} is live at both {key_by_dot[dot]!r} and {key!r}"
                )
        for extra in self.extra_contexts.values():
            extra.check()
            assert extra, "empty extra context"
