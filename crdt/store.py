"""The replicated data of a node: named values in one kernel, plus a log for anti-entropy.

All values share one causal context. Each key is a path that consists of a value's name, its type,
and a leaf within the value. The **log** maps every dot to its key, so finding what a peer is
missing needs neither a scan nor a Merkle tree. Subtracting the peer's context from ours gives the
dots, the log gives their keys, and each key is sent in its current state.

Together with the join in `kernel.py`, two rules make this correct under message loss, duplication
and reordering: a dot enters a context only together with its key, and a key is always sent in full.

**Removals are sent with their key.** The receiver of a key drops every write that the sender knows
to be removed. If the removal's own dot were not included, the receiver could end up with the same
context as other replicas but a different state, and comparing contexts would never reveal the
difference. When a removal is among the latest updates of a key, the store therefore retains it next
to the key's writes, merges it like a write, and sends it along. It is retained for as long as its
dot is in the log.

`store_records.py` builds the records that persist a store.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from hashlib import blake2b
from itertools import chain, filterfalse, islice, repeat
from typing import Self, TypeVar

from .batch import (
    MAX_BATCH_KEYS,
    MAX_MESSAGE_BYTES,
    BatchIndex,
    BlockToken,
    Missing,
    OpenBatch,
    required_dots,
)
from .clock import MAX_TIMESTAMP, HybridClock
from .codec import baseline_of, encode
from .context import NO_BASELINE, Baseline, CausalContext, Span
from .counter import BoundedCounter, PNCounter
from .errors import CrdtError
from .expiry import EXPIRY_UNIT_NS, non_expiring
from .fragment import (
    EMPTY_CONTEXT,
    NO_KEY_CONTEXT,
    BaseContext,
    Entry,
    Fragment,
    KeyContext,
    LocalUpdate,
    NewWrite,
    Payload,
    add_spans,
    append_span,
    covered_dots,
    dots,
    possible_tombstones,
    union,
)
from .kernel import Change, Kernel
from .key_index import KeyIndex
from .keys import after_prefix, decode_key, encode_component, encode_key, escape
from .lanes import lane_of
from .leaf_hashes import LeafHashes, RangeMerger
from .mutation_lock import REJECT_IF_REENTRANT, RUN_INLINE, MutationLock, mutator
from .paths import require_type, section, sections, walk
from .replicated import Replicated, stamps
from .schema import TYPES
from .store_format import (
    INTERNAL,
    INTERNAL_KEY_PREFIX,
    STORE,
    Record,
    StoreSchema,
    decode_message,
    parse_key,
)
from .store_records import StoreRecords, has_compact_record, leaf_record
from .values import REMOVED, Expired
from .write_limits import WriteLimits

__all__ = ["INTERNAL", "Store", "parse_key"]

T = TypeVar("T", bound=Replicated)

MAX_CONTEXT_WIDTH = 8
"""Maximum number of inactive replicas that a context lists outside its baseline. They add about 150
bytes to each message.
"""

DROP_SLICE_LEAVES = 1000
"""Number of leaves removed per slice when a large value is dropped. Takes about 20 ms."""

TRUNCATE_SLICE_DOTS = 500
"""Number of dots truncated from the log per slice. Takes a few milliseconds."""

MAX_HISTORY_DOTS = 4096
"""Number of truncated log entries retained so that a disconnected subscriber can resume. They take
about half a megabyte.
"""

MAX_BASELINES = 4
"""Number of recent baselines retained, because messages in flight may still refer to them."""


def counter_part(key: bytes) -> bytes:
    """Return the name of the part at `key`, or b"" if `key` does not belong to a `PNCounter`."""
    *_, last = walk(key, TYPES)
    return key[last.end :] if last.kind is PNCounter else b""


class UnknownBaseline(CrdtError):  # noqa: N818  # internal to coterie
    """A message is encoded relative to a baseline that this store does not have."""


class Store(Kernel):
    """The replicated state of one node."""

    def __init__(self, replica: str, clock: HybridClock) -> None:
        super().__init__(replica, clock, StoreSchema)
        self._lock: MutationLock | None = MutationLock()
        self.log: dict[str, dict[int, bytes]] = {}
        self.removals: dict[bytes, Entry] = {}
        self.on_write: Callable[[], None] = lambda: None
        """Called after each local change, and possibly again after an interrupt. Neither this
        callback nor `on_change` may modify the store.
        """
        self.on_change: Callable[[bytes], None] = lambda _: None
        """Called with each key that a local or remote update has changed."""
        self.ended: dict[bytes, None] = {}
        """The keys with expired writes, waiting for `drop_ended`."""
        self.unsent: dict[bytes, list[Span]] = {}
        """The pending result of `take_unsent`. A driver reads it to check for unsent updates."""
        self.unsaved: dict[bytes, list[Span]] = {}
        """The keys that `take_records` will save next, each with its new dots."""
        self.version = 0
        self.hashes = LeafHashes(self, self.removals, self.work)
        self.comparer = RangeMerger(self, self.hashes)
        self.batches = BatchIndex(self.log)
        self._open_batch: OpenBatch | None = None
        """The batch whose `with` block is running, if any."""
        self._records = StoreRecords(self)
        self._floor = CausalContext()
        """The log's low-water mark: the dots that have been seen but are not in the log."""
        self.unlogged: dict[bytes, None] = {}
        """The keys of tombstones and removals that came from a range sync or from disk. Their dots
        may not be in the log, so `cut` visits these keys separately.
        """
        self.history: deque[tuple[str, int, bytes]] = deque(maxlen=MAX_HISTORY_DOTS)
        """The most recently truncated dots with their keys, for `changed_since`."""
        self.baselines: dict[bytes, Baseline] = {}
        """The recent baselines by ID. The store can decode messages that refer to them."""
        self._summary = (-1, b"")
        self._beyond_cache = (-1, EMPTY_CONTEXT, EMPTY_CONTEXT)
        self.internal: dict[bytes, None] = {}
        """Changed keys under `INTERNAL` names that the node has not processed yet."""
        self.changed_rights: dict[bytes, None] | None = None
        """If not None, collects the prefixes of the bounded counters that merges have changed."""
        self.unchecked_keys: dict[bytes, None] | None = None
        """If not None, collects the keys that merges and local updates write, oldest first."""
        self.limits: WriteLimits | None = None
        """The limits on local writes."""
        self.frozen = False
        self.refusal: Callable[[str], Exception] = CrdtError
        """Creates the exception that a local write raises while the store is `frozen`."""
        self.guard: Callable[[], None] = lambda: None
        """Called before every read that uses the key index. It may raise to reject reads from other
        threads. Mutations are checked by the lock instead.
        """
        self.order = KeyIndex(self.shown, self._all_keys, self._path_steps, self.ends.hide)

    @property
    def door(self) -> MutationLock | None:
        """The lock that serializes mutations of the store and of the values that `open` returns.

        None if the caller serializes mutations itself. A signal handler may update values, but must
        not call the store's methods.
        """
        return self._lock

    @door.setter
    def door(self, lock: MutationLock | None) -> None:
        self._lock = lock

    # Named values.

    def open(self, name: str, kind: type[T]) -> T:
        """Return a live view of the value called `name`, which has the type `kind`.

        Raises:
            CrdtError: `name` already has a different type.
            TypeError: `name` is not a str.
        """
        if type(name) is not str:
            raise TypeError(f"name must be a str, not {type(name).__name__}; try: str(name)")
        prefix = section(b"", name, kind)
        require_type(self.order, prefix, TYPES)
        value = kind.over(self, prefix, (kind.KIND, len(prefix)))
        value._lock = self._lock
        return value

    def types(self, prefix: str = "") -> Iterator[tuple[str, type[Replicated]]]:
        """Yield `(name, type)` for each name that starts with `prefix`, sorted by name.

        A name that was created concurrently with two types is yielded twice. Names that start with
        `INTERNAL` are omitted.
        """
        for key, path in sections(self.order, b"", escape(encode_key(prefix))):
            name = str(decode_key(key))
            if not name.startswith(INTERNAL):
                yield name, TYPES[path[-1]]

    def every(self, kind: type[T]) -> Iterator[T | None]:
        """Yield all values of type `kind` in key order, including values nested in maps.

        None is yielded for each value of a different type, so that the caller can pause at regular
        intervals. The store may change between items.
        """
        cursor: bytes | None = b""
        while cursor is not None and (key := self.order.first(cursor)) is not None:
            (*_, last) = walk(key, TYPES)
            section = key[: last.end]
            matches = last.kind is kind
            yield kind.over(self, section, (kind.KIND, last.end)) if matches else None
            cursor = after_prefix(section)

    def drop(self, name: str) -> None:
        """Remove everything that this replica has seen under `name`, regardless of its type.

        Concurrent updates survive, without the older data around them. However, if another replica
        concurrently updates a `GCounter` or `BoundedCounter`, that replica's entire part survives.

        Raises:
            KeyError: `name` does not exist.
        """
        if not self.remove(list(self.keys(encode_component(encode_key(name))))):
            raise KeyError(name)

    def drop_some(self, name: str) -> bool:
        """Remove `DROP_SLICE_LEAVES` leaves under `name` if it has more than that.

        Returns:
            Whether any leaves were removed.
        """
        keys = list(islice(self.keys(encode_component(encode_key(name))), DROP_SLICE_LEAVES + 1))
        return len(keys) > DROP_SLICE_LEAVES and self.remove(keys[:-1])

    @mutator(if_reentrant=RUN_INLINE)
    def remove(self, keys: Sequence[bytes]) -> bool:
        """Remove the observed writes of `keys` in one change. Return whether there were any."""
        writes, removals = self.removal(key for key in dict.fromkeys(keys) if key in self.entries)
        if not writes and not removals:
            return False
        self.change(writes, removals, whole=len(writes) + len(removals) <= MAX_BATCH_KEYS)
        return True

    # Batches: see `batch.py`.

    @contextmanager
    def batch(self, caller: Callable[[], object] = lambda: None) -> Iterator[None]:
        """Apply the updates in a `with` block atomically, on this replica and on all others.

        If the block raises, all of its updates are rolled back. A nested batch becomes part of the
        enclosing batch. The deltas that mutators return inside a batch are not usable.

        The body of the `with` statement must not block or await. If it does and the node needs the
        store in the meantime, the batch is rolled back.

        Args:
            caller: Returns the identity of the current task. Updates from other tasks are rejected
                while the block runs.

        Raises:
            CrdtError: The batch was rolled back because its block waited.
            ValueError: The batch exceeds `MAX_BATCH_KEYS` keys or `MAX_BATCH_BYTES` bytes.
        """
        self._check_writable()
        if self._open_batch is not None:
            yield
            return
        # Only this frame holds a strong reference, so the token is freed when the block exits.
        block = BlockToken()
        open_batch = OpenBatch(block, caller)
        try:
            self._begin_batch(open_batch)
            yield
            self._end_batch(open_batch, commit=True)
        except BaseException:
            self._end_batch(open_batch, commit=False)
            raise

    @mutator(if_reentrant=REJECT_IF_REENTRANT)
    def _begin_batch(self, open_batch: OpenBatch) -> None:
        self.settle()
        open_batch.context = self.context
        open_batch.last = self.context._vector.get(self.replica, 0)
        self._open_batch = open_batch

    @mutator(if_reentrant=REJECT_IF_REENTRANT)
    def _end_batch(self, open_batch: OpenBatch, *, commit: bool) -> None:
        """Roll back the batch's updates and, if `commit` is true, reapply them as one change."""
        writes: list[NewWrite] = []
        removals: list[bytes] = []
        if commit:
            open_batch.check()
            writes, removals = open_batch.changes(self.entries)
        self._roll_back(open_batch)
        if writes or removals:
            self.change(writes, removals, whole=True)

    @property
    def in_batch(self) -> bool:
        """Whether the block of a batch is running."""
        return self._open_batch is not None

    def _roll_back(self, open_batch: OpenBatch, *, keep_open: bool = False) -> None:
        """Roll back the updates that a batch has made so far. Safe to repeat if interrupted.

        With `keep_open`, the batch stays open in an aborted state, so that later writes in its
        block fail.
        """
        if self._open_batch is not open_batch:
            return
        if not open_batch.aborted:
            change = Change(open_batch.context, open_batch.last)
            for key, (entry, removals) in open_batch.before.items():
                if entry:
                    change.leaves[key] = entry
                else:
                    change.removed_keys.append(key)
                if removals:
                    change.removals[key] = removals
            self._commit(change)
        open_batch.aborted = keep_open
        self._open_batch = open_batch if keep_open else None

    def abandon_batch(self) -> None:
        """Roll back a batch whose block is waiting, so that the member itself can write."""
        if self._open_batch is not None:
            open_batch = self._open_batch
            self._roll_back(open_batch)
            open_batch.aborted = True

    def work(self) -> None:
        """Prepare for the node to use the store, by rolling back any open batch.

        A batch can be open at this point only if its block has waited.
        """
        open_batch = self._open_batch
        if open_batch is not None:
            self._roll_back(open_batch, keep_open=open_batch.block() is not None)

    # Local updates, which are recorded for sending and saving.

    def write(self, key: bytes, payload: Payload, stamp: int = 0) -> LocalUpdate:
        """Write `payload` under a new dot, replacing all live writes of `key`."""
        base, replica, counter = self._base, self.replica, self._last + 1
        log = self.log.get(replica)
        if (
            base is None  # For example after a join.
            or log is None
            or self._pending_change is not None
            or self.frozen
            or self.limits is not None
            or key in self.extra
            or key in self.removals
            or key in self.ends.at
        ):
            return self._write(key, payload, stamp)
        entry = ((stamp, replica, counter, payload),)
        has_no_baseline = self.context._baseline is NO_BASELINE
        replaced = () if has_no_baseline else self.entries.get(key, ())
        span, order = (replica, counter, counter), self.order
        if self._open_batch is not None:
            self._check_writable()
            if self._open_batch is None:
                # The check above has just rolled the batch back.
                return self._write(key, payload, stamp)
            self._open_batch.before.setdefault(key, (self.entries.get(key, ()), ()))
            self.entries[key] = entry
            self.context._vector[replica] = self._last = counter
            self.hashes.changed[key] = None
            order.note(key)
            self.version += 1
            return entry, counter, base, replaced
        # This performs the same steps as a `Change`, but is three times faster.
        try:
            self._pending_change = key, entry, counter, base
            self.entries[key] = entry
            self.context._vector[replica] = self._last = counter
            log[counter] = key
            for pending in (self.unsaved, self.unsent):
                if spans := pending.get(key):
                    append_span(spans, span)
                else:
                    pending[key] = [span]
            self.hashes.changed[key] = None
            if key.startswith(INTERNAL_KEY_PREFIX):
                self.internal[key] = None
            if order.noted is not None:
                order.noted[key] = None
            self.version += 1
            self.on_write()
            self.on_change(key)
            self._pending_change = None
        except BaseException:
            self.settle()
            raise
        return entry, counter, base, replaced

    def _check_writes(self, writes: Sequence[NewWrite]) -> None:
        self._check_writable()
        if self.limits is not None:
            self.limits.check(self.entries, writes)

    @contextmanager
    def unlimited(self) -> Iterator[None]:
        """Suspend the write limits in a `with` block, for writes that the protocol requires."""
        limits, self.limits = self.limits, None
        try:
            yield
        finally:
            self.limits = limits

    def _all_keys(self) -> Collection[bytes]:
        self.guard()
        return self.entries.keys()

    def _check_writable(self) -> None:
        if self.frozen:
            raise self.refusal(
                "cannot write: this member has left the cluster, so the change would not replicate"
            )
        if self._open_batch is not None:
            # The block can be gone if a second interrupt hit the cleanup after the first.
            if self._open_batch.block() is None:
                self._roll_back(self._open_batch)
            else:
                self._open_batch.check()

    # Atomic changes: see `kernel.py`.

    def _commit(self, change: Change) -> None:
        if change.first:
            self._record_local_dots(change)
        super()._commit(change)

    def _record_local_dots(self, change: Change) -> None:
        """Fill in the log entries of a local change or, in a batch, save the state for rollback."""
        replica, new_dots = self.replica, change.new_dots
        for counter, key in enumerate(change.leaves, change.first):
            new_dots[key] = [(replica, counter, counter)]
        for counter, key in enumerate(change.removed_keys, change.first + len(new_dots)):
            new_dots[key] = [(replica, counter, counter)]
            change.removals[key] = ((0, replica, counter, REMOVED),)
        if self._open_batch is not None:
            for key in new_dots:
                original = self.entries.get(key, ()), self.removals.get(key, ())
                self._open_batch.before.setdefault(key, original)
            change.new_dots = {}
        elif change.whole and len(new_dots) > 1:
            change.batches = [(replica, change.first, change.first + len(new_dots) - 1)]

    def _apply(self, change: Change) -> None:
        super()._apply(change)
        changed = dict.fromkeys(change.leaves)
        changed.update(dict.fromkeys(change.removed_keys))
        if self.removals:
            for key in changed:
                self.removals.pop(key, None)
        self.removals.update(change.removals)
        changed.update(dict.fromkeys(change.new_dots))
        self.hashes.changed.update(changed)
        for key, spans in change.new_dots.items():
            if key.startswith(INTERNAL_KEY_PREFIX):
                self.internal[key] = None
            if not spans:
                # Sharing the empty list is safe, because it is replaced and never mutated.
                self.unsaved.setdefault(key, spans)
                continue
            add_spans(self.unsaved, key, spans)
            if change.first:
                add_spans(self.unsent, key, spans)
            self._append_to_log(key, spans)
        is_collecting = self.changed_rights is not None or self.unchecked_keys is not None
        if is_collecting and not change.first:
            self._collect_merged(change.leaves)
        for replica, first, last in change.batches:
            self.batches.add(replica, first, last)
            self._records.add_batch(replica, first, last)
        if change.range_sync is not None or change.floor is not None:
            dead = filterfalse(self.shown, possible_tombstones(change.leaves))
            self.unlogged.update(dict.fromkeys((*dead, *change.removals)))
        if change.range_sync is not None:
            self.comparer.progress = change.range_sync
        elif self.comparer.newcomer_keys is not None:
            self.comparer.newcomer_keys.update(changed)
            # Disable the fast path of `write`, which does not update `comparer.here`.
            self._base = None
        if change.floor is not None:
            self._floor = union(self._floor, change.floor)
            self._records.floor_changed = True
        self.version += 1

    def _collect_merged(self, keys: Iterable[bytes]) -> None:
        for key in keys:
            if self.changed_rights is not None and self.schema.leaf_type(key) is BoundedCounter:
                self.changed_rights[parse_key(key)[2]] = None
            if self.unchecked_keys is not None:
                self.unchecked_keys[key] = self.unchecked_keys.pop(key, None)

    def _notify(self, change: Change) -> None:
        if change.first and change.new_dots:
            self.on_write()
        for key in change.new_dots:
            self.on_change(key)

    def _as_change(self, key: bytes, entry: Entry, counter: int, base: BaseContext) -> Change:
        change = super()._as_change(key, entry, counter, base)
        change.new_dots = {key: [(self.replica, counter, counter)]}
        return change

    def _draft(self) -> Self:
        self.work()
        return super()._draft()

    def _record_dots(self, key: bytes, spans: list[Span]) -> None:
        add_spans(self._plan.new_dots, key, spans)

    def _append_to_log(self, key: bytes, spans: list[Span]) -> None:
        for replica, low, high in spans:
            log = self.log.setdefault(replica, {})
            for counter in range(low, high + 1):
                log[counter] = key

    def _writes_of(self, key: bytes) -> Entry:
        removals = self.removals.get(key)
        entry = self.entries.get(key, ())
        return tuple(sorted(entry + removals, reverse=True)) if removals else entry

    def _set_writes(self, key: bytes, entry: Entry) -> None:
        removals = tuple(write for write in entry if write[3] is REMOVED)
        if removals:
            self._plan.removals[key] = removals
            entry = tuple(write for write in entry if write[3] is not REMOVED)
        super()._set_writes(key, entry)

    @mutator(if_reentrant=RUN_INLINE)
    def join(self, fragment: Fragment) -> bool:
        """Merge a message from a peer, and return whether anything changed.

        `fragment` must not be a full state. It is ignored if `lacks_batches` is true for it.
        """
        assert not fragment.complete
        self.work()
        if self.lacks_batches(fragment):
            return False
        self.clock.observe(stamps(fragment))
        if self.comparer.progress is not None:
            self.comparer.check_late_writes(fragment)
        return super().join(fragment)

    def lacks_batches(self, fragment: Fragment) -> bool:
        """Return whether merging `fragment` would leave this replica with only part of a batch."""
        missing = CausalContext(required_dots(fragment.batches).beyond(self.context))
        if not missing:
            return False
        covered = CausalContext(span for _, spans in fragment.covered_by_key() for span in spans)
        return not covered.covers(missing)

    def _join_leaves(self, fragment: Fragment) -> bool:
        self._plan.batches = [
            (replica, first, last)
            for replica, first, last in fragment.batches
            if first < last and not self.context.holds(replica, first, last)
        ]
        return super()._join_leaves(fragment)

    def _drop_extra(self, key: bytes) -> None:
        if key not in self.extra or not has_compact_record(self, key):
            # The key's record on disk must be rewritten without the context, or deleted.
            add_spans(self.unsaved, key, [])
        super()._drop_extra(key)
        if key in self.hashes.hidden:
            self.hashes.changed[key] = None

    def take_unsent(self) -> dict[bytes, tuple[Span, ...]]:
        """Return the dots of the local updates since the previous call, by key."""
        self.work()
        self.settle()
        unsent, self.unsent = self.unsent, {}
        if self.unchecked_keys is not None:
            self.unchecked_keys.update(dict.fromkeys(unsent))
        return {key: tuple(spans) for key, spans in unsent.items()}

    # Log truncation. A replica that is missing truncated updates falls back to range sync.

    def cut(self, stable: CausalContext) -> bool:
        """Truncate up to `TRUNCATE_SLICE_DOTS` dots from the log, and collect the tombstones they
        leave.

        Args:
            stable: A causally stable context: every replica has seen these updates, and this
                replica has seen all updates that are concurrent with them.

        Returns:
            Whether there is more to truncate.
        """
        if self._open_batch is not None:
            self.work()
            # `stable` may contain uncommitted dots of the batch.
            return False
        self.settle()
        self.batches.settle(stable, self.context)
        budget = TRUNCATE_SLICE_DOTS
        for replica, low, high in CausalContext(stable.beyond(self._floor)).spans():
            if high > stable.seen(replica):
                # Only the dots before the first gap can be truncated.
                continue
            log, last = self.log.get(replica), min(high, low + budget - 1)
            for counter in range(low, last + 1):
                key = log.pop(counter, None) if log else None
                if key is not None:
                    self.history.append((replica, counter, key))
                    self._collect_key(key, stable)
                    if key in self.batches and (first := self.batches.cut(key, replica, counter)):
                        self._records.delete_batch(replica, first)
            if not log:
                self.log.pop(replica, None)
            self._floor.add_span(replica, low, last)
            self._records.delete_log_entries((replica, low, last))
            budget -= last - low + 1
            if not budget:
                return True
        baseline = self.context.baseline
        if self._floor.baseline is not baseline and stable.baseline is baseline:
            self._floor.stand_on(baseline)
        if not self.unlogged or self.comparer.progress is not None:
            return False
        if not stable.covers(self._floor):
            return False
        for _ in range(min(budget, len(self.unlogged))):
            self._collect_key(self.unlogged.popitem()[0], stable)
        return bool(self.unlogged)

    @property
    def stable(self) -> CausalContext:
        """A copy of the log's low-water mark: the truncated dots, which all replicas have seen."""
        return self._floor.copy()

    # Baselines.

    def learn_baseline(self, baseline: Baseline) -> None:
        """Remember `baseline`, so that messages encoded relative to it can be decoded."""
        self.baselines.pop(baseline.id, None)
        self.baselines[baseline.id] = baseline
        for old in list(self.baselines)[:-MAX_BASELINES]:
            if old != self.context.baseline.id:
                del self.baselines[old]

    def stand_on(self, baseline: Baseline) -> bool:
        """Rebase the context onto `baseline`. Return False if the context does not cover it."""
        draft = self._draft()
        if not draft.context.stand_on(baseline):
            return False
        self._commit_draft(draft)
        self.learn_baseline(baseline)
        return True

    def read(self, data: bytes) -> Fragment:
        """Decode an untrusted message from another store.

        Raises:
            LacksBaseline: The message refers to a baseline that must be fetched first.
            CrdtError: The message is malformed.
        """
        wanted = baseline_of(data)
        if wanted and wanted not in self.baselines:
            raise UnknownBaseline("cannot decode a message that refers to an unknown baseline")
        return decode_message(data, self.baselines[wanted] if wanted else NO_BASELINE)

    # Expiry (TTL): see `expiry.py`.

    def will_end(self, key: bytes, end: int) -> None:
        """Announce that the next local write to `key` expires at `end`."""
        self._check_writable()
        super().will_end(key, end)

    def _on_expiry_change(self, key: bytes) -> None:
        super()._on_expiry_change(key)
        self.hashes.changed[key] = self.ended[key] = None
        if key.startswith(INTERNAL_KEY_PREFIX):
            self.internal[key] = None
        self.on_change(key)

    def drop_ended(
        self,
        key: bytes,
        *,
        at_once: bool,
        certain: int = MAX_TIMESTAMP,
        doubted: CausalContext = EMPTY_CONTEXT,
    ) -> bool:
        """Drop the expired writes of `key`. This creates no dot, since every replica does the same.

        Args:
            key: The key to clean up.
            at_once: Also drop writes that some replica may not have seen. Such a replica would
                treat them as removed, even if they have not expired by its own clock.
            certain: The latest confirmed time, in nanoseconds. Writes that expire later are kept.
            doubted: The dots of writes that must be kept regardless.

        Returns:
            Whether the key has no expired writes left.
        """
        entry = self.entries.get(key, ())
        expired = [write for write in entry if type(write[3]) is Expired]
        dropped = [
            write
            for write in expired
            if (at_once or write[1:3] in self._floor)
            and write[3].end * EXPIRY_UNIT_NS <= certain
            and write[1:3] not in doubted
        ]
        if dropped:
            add_spans(self.unsaved, key, [])
            self.hashes.changed[key] = None
            remaining = tuple(write for write in entry if write not in dropped)
            if remaining:
                self.entries[key] = remaining
            else:
                del self.entries[key]
            self._collect_key(key, self._floor)
            if key not in self.entries:
                self.hashes.forget(key)
            if key.startswith(INTERNAL_KEY_PREFIX):
                self.internal[key] = None
        if len(dropped) < len(expired):
            return False
        self.ends.hidden.pop(key, None)
        return True

    def _collect_key(self, key: bytes, stable: CausalContext) -> None:
        """Garbage-collect the extra context, removals and tombstone of `key` if stable."""
        if key in self.extra:
            self.prune((key,))
        if key in self.removals:
            remaining = tuple(write for write in self.removals[key] if write[1:3] not in stable)
            if remaining:
                self.removals[key] = remaining
                return
            del self.removals[key]
            self.hashes.changed[key] = None
            add_spans(self.unsaved, key, [])
        entry = self.entries.get(key)
        if (
            entry
            and key not in self.extra
            and not self.shown(key)
            and non_expiring(entry) is entry  # Expired writes can reappear; see `drop_ended`.
            and stable.covers(dots(entry))
        ):
            if self.lanes is not None and self.schema.leaf_type(key) is PNCounter:
                # Only the owner of the lane knows that no later version of this part exists.
                self.lanes.tombstones.setdefault(lane_of(counter_part(key)), {})[key] = None
                return
            del self.entries[key]
            self.hashes.changed[key] = None
            add_spans(self.unsaved, key, [])

    def remove_tombstones(self, keys: Iterable[bytes]) -> None:
        """Remove the counter parts among `keys` that are fully reset."""
        reset = [key for key in keys if key in self.entries and not self.shown(key)]
        if reset:
            self.change((), reset)

    # Computing and encoding what a peer is missing.

    def missing(self, theirs: CausalContext) -> Missing:
        """Return the keys and dots that a peer with context `theirs` is missing, up to a limit."""
        self.work()
        return self.batches.missing(self.context, theirs)

    def position(self, seen: CausalContext) -> bytes:
        """Encode `seen` as a position token for this store's `changed_since`."""
        return encode(STORE, Fragment({}, seen), based=True)

    def changed_since(self, position: bytes, most: int) -> list[bytes] | None:
        """Return the keys that have changed since `position`.

        Args:
            position: A token from `position`.
            most: The maximum number of keys.

        Returns:
            The keys, ordered by their latest change for each replica. None if there are more than
            `most` keys, or if the history no longer reaches back to `position`.

        Raises:
            CrdtError: `position` is malformed.
        """
        try:
            seen = self.read(position).known
        except UnknownBaseline:
            return None
        changed: dict[bytes, None] = {}
        truncated = {(replica, counter): key for replica, counter, key in self.history}
        for replica, low, high in self.context.beyond(seen):
            log = self.log.get(replica, {})
            if high - low >= len(log) + len(truncated):
                return None
            for counter in range(low, high + 1):
                key = log.get(counter) or truncated.get((replica, counter))
                if key is None:
                    return None
                changed.pop(key, None)
                changed[key] = None
                if len(changed) > most:
                    return None
        return list(changed)

    def is_behind(self, theirs: CausalContext) -> bool:
        """Return whether a peer with context `theirs` is missing updates that have been truncated.

        If so, `missing` cannot be used, and the peer needs a range sync.
        """
        return bool(self._floor.common(CausalContext(self.context.beyond(theirs))))

    def leaf(self, key: bytes, spans: tuple[Span, ...]) -> tuple[Entry, KeyContext]:
        """Return the current state of `key`, to be sent as the effect of the dots `spans`."""
        entry = self._writes_of(key)
        if (
            len(entry) == len(spans) == 1
            and entry[0][1:3] == spans[0][:2]
            and (spans[0][1] == spans[0][2])
        ):
            # In the common case, the only requested dot is the only live write.
            spans = ()
        ahead = self.extra.get(key)
        if not spans and not ahead:
            return entry, NO_KEY_CONTEXT
        covered = tuple(CausalContext(spans).beyond(dots(entry))) if spans else ()
        return entry, KeyContext(covered, self._beyond_context(ahead) if ahead else EMPTY_CONTEXT)

    def _beyond_context(self, ahead: CausalContext) -> CausalContext:
        """Return the part of `ahead` that exceeds the main context.

        The last result is cached, because consecutive keys often share an extra context.
        """
        version, known, beyond = self._beyond_cache
        if version != self.version or known is not ahead:
            beyond = ahead.ahead_of(self.context)
            self._beyond_cache = self.version, ahead, beyond
        return beyond

    def fragments(
        self,
        keys: Mapping[bytes, tuple[Span, ...]],
        size: int,
        *,
        compared: bool = False,
        is_recent: bool = False,
    ) -> Iterator[tuple[list[bytes], bytes]]:
        """Encode `keys` into messages, and yield each message with the keys it contains.

        Args:
            keys: The keys to send, each with the dots that it covers.
            size: The target size of a message in bytes. The keys of a batch share a message even if
                that exceeds `size`.
            compared: The messages are for a range sync, so batches need not be kept together.
            is_recent: The keys have just been overwritten, so they cannot expose part of a batch
                that has been truncated from the log, and do not depend on such batches.
        """
        self.work()
        groups, listed = [[key] for key in keys], dict[bytes, list[Span]]()
        if not compared:
            touched = {
                key: covered_dots(*self.leaf(key, keys[key])) for key in keys if key in self.batches
            }
            if touched:
                groups = [[key] for key in keys if key not in touched]
                batch_groups, listed = self.batches.group_keys(touched)
                groups += batch_groups
        index = self.batches
        truncated = [] if is_recent or compared else index.global_dependencies(self.context)
        always = index.latest() if compared else truncated
        start, count = 0, 16
        while start < len(groups):
            selected = groups[start : start + count]
            message_keys = [*chain.from_iterable(selected)]
            entries, key_contexts = self._gather_leaves(message_keys, keys)
            required = (
                [batch for key in message_keys for batch in listed.get(key, ())] if listed else []
            )
            batches = sorted({*always, *required})
            fragment = Fragment(entries, self.context, key_contexts, batches=batches)
            data = encode(STORE, fragment, based=True)
            # Estimate how many groups would fill a message.
            capacity = max(1, len(selected) * size // len(data))
            if len(data) > size and len(selected) > 1:
                count = min(capacity, len(selected) - 1)
                continue
            if len(data) > MAX_MESSAGE_BYTES and len(message_keys) > 1:
                groups[start : start + 1] = [[key] for key in message_keys]
                listed = {key: batches for key, batches in listed.items() if key not in entries}
                continue
            yield message_keys, data
            # Aim slightly low, because a message that turns out too large must be encoded again.
            start, count = start + len(selected), max(1, capacity - capacity // 16)

    def _gather_leaves(
        self, keys: Sequence[bytes], dots_by_key: Mapping[bytes, tuple[Span, ...]]
    ) -> tuple[dict[bytes, Entry], dict[bytes, KeyContext]]:
        """Return the entries and per-key contexts of a message that contains `keys`."""
        entries = dict(zip(keys, map(self.entries.get, keys, repeat(())), strict=True))
        key_contexts: dict[bytes, KeyContext] = {}
        removals, extra = self.removals, self.extra
        for key in keys:
            if dots_by_key[key] or key in removals or key in extra or not entries[key]:
                entries[key], key_context = self.leaf(key, dots_by_key[key])
                if key_context != NO_KEY_CONTEXT or not entries[key]:
                    key_contexts[key] = key_context
                if not entries[key]:
                    del entries[key]
        return entries, key_contexts

    def summary(self) -> bytes:
        """Encode this replica's context as a message without leaves."""
        self.work()
        if self._summary[0] != self.version:
            seen = encode(STORE, Fragment({}, self.context), based=True)
            self._summary = self.version, seen
        return self._summary[1]

    def outline(self) -> bytes:
        """Encode the context and the latest batches, both of which a range sync client needs."""
        latest = self.batches.latest()
        if not latest:
            return self.summary()
        return encode(STORE, Fragment({}, self.context, batches=latest), based=True)

    def digest(self) -> str:
        """Return a hex digest of all visible leaves and the causal context.

        Extra contexts are excluded. When a replica is lost along with its last updates, some peers
        retain an extra context for those updates forever, while other peers never get one.
        """
        both = self.hashes.combined().to_bytes(16, "big") + self.context.fingerprint()
        return blake2b(both, digest_size=16).hexdigest()

    # Persistence: see `store_records.py`.

    @property
    def is_unsaved(self) -> bool:
        """Whether `take_records` would return any records."""
        return bool(self.unsaved) or self._records.floor_changed

    def take_records(self, prefix: bytes = b"") -> list[Record]:
        """Return the changes since the previous call as disk records, for use with `load`.

        The caller must save all the records in a single transaction.

        Args:
            prefix: Prepended to the key of every record.
        """
        self.work()
        self.settle()
        return self._records.take(prefix)

    # `StoreRecords` encodes leaves through this method, so tests can replace it to plant defects.
    _leaf_record = leaf_record

    @property
    def _to_delete(self) -> list[Span]:
        """The truncated dots whose records are not deleted yet. The simulator checks its size."""
        return self._records._to_delete

    def discard_records(self) -> None:
        """Drop the pending records without building them. For nodes that have no disk."""
        self._records.discard()

    @mutator(if_reentrant=RUN_INLINE)
    def load(self, records: Mapping[bytes, bytes], prefix: bytes = b"") -> None:
        """Restore the state that an earlier process saved.

        Args:
            records: The saved records by key.
            prefix: The prefix that was passed to `take_records`. Other records are ignored.

        Raises:
            CrdtError: The records are malformed. No data is loaded.
        """
        self._records.load(records, prefix)
        self.prune()
        if self.context.width > MAX_CONTEXT_WIDTH:
            self.stand_on(self.context.as_baseline())
