"""The replicated data of one member: named CRDTs, and the log that anti-entropy reads.

**Data model.** Every update has a unique ID, its *dot*: `(replica, counter)`. The store's *causal
context* is the set of dots that it has seen. All values share that context and one table,
`entries`, which maps each key to its live writes. A key with its writes is a *leaf*: a set element,
a map entry, or one writer's part of a counter. The key starts with the name and type of its value.
The base class, `Kernel`, owns the table and the context, and merges them. It applies every update
as a `Change`, which is atomic even if an exception interrupts it. A key that arrived ahead of other
updates also has an *extra context*: the dots that count as seen for this key alone.

**Replication.** The store does no I/O. It produces and consumes messages, whose decoded form is a
`Fragment`: some leaves with the sender's context. Updates reach a peer in three ways:

1. *Push.* `take_unsent` returns the keys of the latest local updates. A push can have a short
   context instead of the full context (`short_context.py`).
2. *Pull.* The `log` maps every dot to its key. Subtracting a peer's context from the local context
   gives the dots that the peer is missing, and the log gives their keys, without any scan.
3. *Range sync.* The log is truncated at the dots that all replicas have seen. A peer that is
   missing a truncated dot, such as a new member, compares hashes of key ranges instead.

Two rules make this correct under message loss, duplication and reordering: a dot enters a context
only together with its key, and a message carries the entire state of each of its keys.

**Removals are sent with their key.** The receiver of a key drops every write that the sender knows
to be removed. Without the removal's own dot, the receiver could end up with the same context as
other replicas but a different state, and comparing contexts would never reveal the difference. The
store therefore retains a removal while its dot is in the log, and merges and sends it like a write.

**Garbage collection.** An update is *stable* once every replica has seen it and this replica has
seen all concurrent updates. Its log entry, and any tombstone that it left, can then be dropped.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from hashlib import blake2b
from itertools import chain, filterfalse, islice, repeat
from typing import Self, TypeVar

from coterie.crdt.core.clock import MAX_TIMESTAMP, HybridClock
from coterie.crdt.core.codec import baseline_of, encode
from coterie.crdt.core.context import NO_BASELINE, Baseline, CausalContext, Span
from coterie.crdt.core.errors import CrdtError
from coterie.crdt.core.expiry import EXPIRY_UNIT_NS, non_expiring
from coterie.crdt.core.fragment import (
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
    add_spans,
    append_span,
    covered_dots,
    dot_of,
    dots,
    possible_tombstones,
    span_end,
    union,
)
from coterie.crdt.core.kernel import MAX_FAST_PATH_COUNTER, Change, Kernel
from coterie.crdt.core.key_index import KeyIndex
from coterie.crdt.core.keys import (
    after_prefix,
    decode_key,
    encode_component,
    encode_key,
    escape,
    first_component,
)
from coterie.crdt.core.lanes import lane_of
from coterie.crdt.core.mutation_lock import REJECT_IF_REENTRANT, RUN_INLINE, MutationLock, mutator
from coterie.crdt.core.paths import require_type, section, sections, walk
from coterie.crdt.core.schema import TYPES
from coterie.crdt.core.values import REMOVED, Expired, expiry_of
from coterie.crdt.types.bounded_counter import BoundedCounter
from coterie.crdt.types.pncounter import PNCounter
from coterie.crdt.types.replicated import Replicated, stamps
from coterie.old_names import with_old_names

from .batch import (
    MAX_BATCH_KEYS,
    MAX_MESSAGE_BYTES,
    BatchIndex,
    BlockToken,
    Missing,
    OpenBatch,
    required_dots,
)
from .compaction import CompactedLog
from .evicted_log import EvictedLog, LogEntry
from .formats import (
    INTERNAL,
    INTERNAL_KEY_PREFIX,
    STORE,
    Record,
    StoreSchema,
    decode_message,
    parse_key,
)
from .hidden_writes import HiddenWrites, Removal
from .leaf_hashes import LeafHashes, RangeMerger
from .records import StoreRecords, has_compact_record, leaf_record
from .short_context import ShortContexts
from .write_limits import WriteLimits

__all__ = ["INTERNAL", "Store", "parse_key"]

T = TypeVar("T", bound=Replicated)

MAX_CONTEXT_WIDTH = 8
"""Maximum number of inactive replicas outside the baseline. They add about 150 bytes a message."""

DROP_SLICE_LEAVES = 1000
"""Number of leaves removed per slice when a large value is dropped. Takes about 20 ms."""

TRUNCATE_SLICE_DOTS = 500
"""Number of dots truncated from the log per slice. Takes a few milliseconds."""

MAX_EXTRA_STALE_KEYS = 4096
"""By how much the backlog of an index may exceed the number of keys in the store."""

MIN_BULK_JOIN_LEAVES = 4
"""A message with fewer leaves gains nothing from the fast path of the merge."""

MAX_HISTORY_DOTS = 4096
"""Number of truncated log entries retained so that a subscriber can resume. About 500 kB."""

MAX_BASELINES = 4
"""Number of recent baselines retained, because messages in flight may still refer to them."""


class UnknownBaseline(CrdtError):  # noqa: N818  # internal to coterie
    """A message is encoded relative to a baseline that this store does not have."""


@with_old_names
class Store(Kernel):
    """A collection of named CRDTs that can be updated together atomically.

    Applications use `open`, `types`, `batch` and `drop`. The other methods are for the node that
    replicates and saves the store. A signal handler may update values, but must not call the store.

    Args:
        replica: The name of this replica. Must be non-empty and unique among all replicas.
        clock: The source of timestamps, and of the time at which writes expire.
    """

    def __init__(self, replica: str, clock: HybridClock) -> None:
        super().__init__(replica, clock, StoreSchema)
        self._lock: MutationLock | None = MutationLock()

        # Replicated state. Outside a batch, each dot of the context is in `log` or in `_truncated`.
        self.log: dict[str, dict[int, bytes]] = {}
        """The key that each update changed, by replica and counter."""
        self._truncated = CausalContext()
        """The dots that were truncated from the log, or adopted without their keys. Only grows."""
        self._evicted = EvictedLog()
        self._known_stable = EMPTY_CONTEXT
        """The latest argument of `truncate_log`. Adopted dots are truncated but may be unstable."""
        self.removals: dict[bytes, Entry] = {}
        """The removals that are not yet stable. Their payload, `REMOVED`, is never in `entries`.
        This table also has the hidden writes of expired names; see `hidden_writes.py`.
        """
        self.baselines: dict[bytes, Baseline] = {}
        """The recent baselines by ID, oldest first. The context's own baseline is never evicted."""
        self.has_batch_exited = False
        """Set by a wrapper of `batch` when its block ends, in case an interrupt skips the exit."""
        self._open_batch: OpenBatch | None = None
        """The batch whose block is running. Its updates are not logged, queued or announced."""

        # Data derived from the state.
        self.version = 0
        """Increases with every local update and every merge."""
        self._merged_updates = 0
        """The approximate number of updates that merges have logged or compacted."""
        self.expiries.defers_hiding = True
        self.key_index = KeyIndex(self.is_visible, self._all_keys, self._path_steps, self.expiries)
        self.hashes = LeafHashes(self, self.removals, self.abort_open_batch)
        """The hashes for range sync. Code that modifies a leaf must add it to `hashes.changed`."""
        self.range_merger = RangeMerger(self, self.hashes)
        self._hidden = HiddenWrites(self, self._place_writes)
        self.batches = BatchIndex(self.log)
        self.short_contexts = ShortContexts(self.replica)
        self.history: deque[LogEntry] = deque(maxlen=MAX_HISTORY_DOTS)
        """The most recently truncated log entries, oldest first."""
        self._records = StoreRecords(self)
        # Each cache starts with the `version` for which it is valid.
        self._summary_cache = (-1, b"")
        self._beyond_cache = (-1, EMPTY_CONTEXT, EMPTY_CONTEXT)

        # Queues of work for the node. A dict whose values are None is an ordered set.
        self.unsent: dict[bytes, list[Span]] = {}
        """The dots of the local updates since the last `take_unsent`, by key."""
        self.has_unsent_internal = False
        """Whether `unsent` has a key of one of the node's own values."""
        self.unsaved: dict[bytes, list[Span]] = {}
        """Every key whose disk record is out of date, with its dots that the saved log lacks."""
        self.newly_expired: dict[bytes, None] = {}
        """The keys with expired writes, waiting for `drop_expired`."""
        self.unlogged_keys: dict[bytes, None] = {}
        """The keys of the tombstones and removals whose dots may not be in the log."""
        self.changed_internal_keys: dict[bytes, None] = {}
        """The changed keys of the node's own values, whose names start with `INTERNAL`."""
        self.changed_rights: dict[bytes, None] | None = None
        """If not None, collects the prefixes of the bounded counters that merges have changed."""
        self.unchecked_keys: dict[bytes, None] | None = None
        """If not None, collects the keys that merges and local updates write, oldest first."""

        self.compacted_log = CompactedLog(
            self, self.log, self.batches, self.range_merger, self.unlogged_keys
        )

        # Settings and callbacks, which the node assigns. No callback may modify the store.
        self.limits: WriteLimits | None = None
        """The size limits of local writes. Merges are never limited."""
        self.limited_prefixes: tuple[bytes, ...] = ()
        """The node's own values that `limits` applies to, because they hold application data. A
        full node needs its other values, such as deadlines and invalidations, to clean up.
        """
        self.frozen = False
        """Whether the member has left, so that every local write raises `frozen_error(message)`."""
        self.frozen_error: Callable[[str], Exception] = CrdtError
        self.check_reader: Callable[[], None] = lambda: None
        """Called before every read of the key index. It may raise to reject other threads."""
        self.on_write: Callable[[], None] = lambda: None
        """Called after each local change, and possibly again after an interrupt."""
        self.on_change: Callable[[bytes], None] = lambda _: None
        """Called with each key that a local update, a merge or an expiry has changed."""
        self._before_merge: Callable[[str], None] = lambda _: None
        """Called before a merge changes a name in `_timed_names`."""

    # The interface for applications.

    def open(self, name: str, kind: type[T]) -> T:
        """Return a live view of the value called `name`, which has the type `kind`.

        Raises:
            CrdtError: `name` already has a different type.
            TypeError: `name` is not a str.
        """
        if not isinstance(name, str):
            raise TypeError(f"name must be a str, not {type(name).__name__}; try: str(name)")
        prefix = section(b"", name, kind)
        if prefix[:-1] in self._timed_names:
            self._before_access(name)
        require_type(self.key_index, prefix, TYPES)
        value = kind.view_of(self, prefix, (kind.KIND, len(prefix)))
        value._lock = self._lock
        return value

    def types(self, prefix: str = "") -> Iterator[tuple[str, type[Replicated]]]:
        """Yield `(name, type)` for each name that starts with `prefix`, sorted by name.

        A name that was created concurrently with two types is yielded twice. The node's internal
        names are omitted.
        """
        for encoded_name, path in sections(self.key_index, b"", escape(encode_key(prefix))):
            name = str(decode_key(encoded_name))
            if path[:-1] in self._timed_names:
                self._before_access(name)
                if path[:-1] in self._hidden.names and not self.count(path):
                    continue
            if not name.startswith(INTERNAL):
                yield name, TYPES[path[-1]]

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
        token = BlockToken()
        open_batch = OpenBatch(token, caller)
        try:
            self._begin_batch(open_batch)
            yield
            self._end_batch(open_batch, commit=True)
        except BaseException:
            # If a second interrupt stops the rollback, its traceback retains this frame.
            del token
            self._end_batch(open_batch, commit=False)
            raise

    def drop(self, name: str) -> None:
        """Remove everything that this replica has seen under `name`, regardless of its type.

        Concurrent updates survive, without the older data around them. However, if another replica
        concurrently updates a `GCounter` or `BoundedCounter`, that replica's entire part survives.

        Raises:
            KeyError: `name` does not exist.
        """
        if not self.remove(list(self.keys(encode_component(encode_key(name))))):
            raise KeyError(name)

    # Local access for the node.

    @property
    def lock(self) -> MutationLock | None:
        """The lock of the store and its values, or None if the node serializes all mutations."""
        return self._lock

    @lock.setter
    def lock(self, lock: MutationLock | None) -> None:
        self._lock = lock

    def has_name(self, name: str) -> bool:
        """Return whether `types` includes `name`."""
        prefix = encode_component(encode_key(name))
        if prefix.startswith(INTERNAL_KEY_PREFIX):
            return False
        # Updating the index costs more than a write, so first try the key that was written last,
        # and a key from the stale index.
        key = self.log.get(self.replica, {}).get(self._last_counter, b"")
        if not key.startswith(prefix):
            key = self.key_index.guess_first(prefix)
        if key.startswith(prefix) and key not in self.expiries.deadlines and self.is_visible(key):
            return True
        return self.count(prefix) > 0

    def values_of_type(self, kind: type[T]) -> Iterator[T | None]:
        """Yield all values of type `kind` in key order, including values nested in maps.

        None is yielded for each value of a different type, so that the caller can pause at regular
        intervals. The store may change between items.
        """
        cursor: bytes | None = b""
        while cursor is not None and (key := self.key_index.first(cursor)) is not None:
            *_, innermost = walk(key, TYPES)
            prefix = key[: innermost.end]
            is_match = innermost.kind is kind
            yield kind.view_of(self, prefix, (kind.KIND, len(prefix))) if is_match else None
            cursor = after_prefix(prefix)

    def write(self, key: bytes, payload: Payload, stamp: int = 0) -> LocalUpdate:
        """Write `payload` under a new dot, replacing all live writes of `key`.

        This is the hot path. In the common case it updates the tables directly, which is three
        times faster than applying a `Change`, and must have the same effect.
        """
        base, replica = self._base_context or self._renew_base_context(), self.replica
        log = self.log.get(replica)
        if (
            base is None
            or log is None
            or self._pending_change is not None
            or self.frozen
            or key in self.extra_contexts
            or key in self.removals
            or key in self.expiries.deadlines
            or (self.limits is not None and not self.limits.admits(key, payload))
        ):
            return self._write_slowly(key, payload, stamp)
        counter = self._last_counter + 1
        entry = ((stamp, replica, counter, payload),)
        previous = self.entries.get(key, ())
        for _, writer, _, _ in previous:
            if writer != replica:
                self.short_contexts.before_write(key, previous)
                break
        # A delta's context omits the baseline, so the delta must then name the writes it replaces.
        replaced = () if self.context._baseline is NO_BASELINE else previous
        if self._open_batch is not None:
            self._check_writable()
            if self._open_batch is None:
                # The check above has just rolled the batch back.
                return self._write_slowly(key, payload, stamp)
            self._open_batch.originals.setdefault(key, (previous, ()))
            self.entries[key] = entry
            self.context._vector[replica] = self._last_counter = counter
            self.hashes.changed[key] = None
            self.key_index.mark_changed(key)
            self.version += 1
            return entry, counter, base, replaced
        span = replica, counter, counter
        try:
            self._pending_change = key, entry, counter, base
            self.entries[key] = entry
            self.context._vector[replica] = self._last_counter = counter
            log[counter] = key
            for queue in (self.unsaved, self.unsent):
                if spans := queue.get(key):
                    append_span(spans, span)
                else:
                    queue[key] = [span]
            self.hashes.changed[key] = None
            if key.startswith(INTERNAL_KEY_PREFIX):
                self.changed_internal_keys[key] = None
                self.has_unsent_internal = True
            if (changed_keys := self.key_index.changed_keys) is not None:
                changed_keys[key] = None
            self.version += 1
            self.on_write()
            self.on_change(key)
            self._pending_change = None
        except BaseException:
            self.complete_pending_change()
            raise
        return entry, counter, base, replaced

    def _renew_base_context(self) -> BaseContext | None:
        """Enable the fast path of `write` again after a merge, if the store's state allows it."""
        if (
            self._pending_change is None
            and self._open_batch is None
            and self.range_merger.newcomer_keys is None
            and 0 < self.context.last(self.replica) == self._last_counter < MAX_FAST_PATH_COUNTER
        ):
            self._base_context = BaseContext(self.replica, self.context.without_baseline())
        return self._base_context

    @mutator(if_reentrant=RUN_INLINE)
    def remove(self, keys: Sequence[bytes]) -> bool:
        """Remove the observed writes of `keys` in one change. Return whether there were any."""
        existing = [
            key for key in dict.fromkeys(keys) if key in self.entries or key in self._hidden
        ]
        if existing:
            self.write_many(*self.plan_removal(existing), as_batch=len(existing) <= MAX_BATCH_KEYS)
        return bool(existing)

    def drop_slice(self, name: str) -> bool:
        """Remove `DROP_SLICE_LEAVES` leaves under `name` if it has more. Return whether it did."""
        keys = list(islice(self.keys(encode_component(encode_key(name))), DROP_SLICE_LEAVES + 1))
        return len(keys) > DROP_SLICE_LEAVES and self.remove(keys[:-1])

    @contextmanager
    def unlimited(self) -> Iterator[None]:
        """Suspend the write limits in a `with` block, for writes that the protocol requires."""
        limits, self.limits = self.limits, None
        try:
            yield
        finally:
            self.limits = limits

    def _check_writable(self) -> None:
        """Raise if the store is frozen, or if an open batch does not accept the caller's writes."""
        if self.frozen:
            raise self.frozen_error(
                "cannot write: this member has left the cluster, so the change would not replicate"
            )
        if self._open_batch is not None:
            # The block has exited without cleanup if a second interrupt followed the first.
            if self._has_exited(self._open_batch):
                self._roll_back(self._open_batch)
            else:
                self._open_batch.check()

    def _all_keys(self) -> Collection[bytes]:
        self.check_reader()
        return self.entries.keys()

    def _stored_keys(self, prefix: bytes) -> list[bytes]:
        """Find the keys through the indexes, so that the cost does not depend on other values."""
        high = after_prefix(prefix)
        keys = [*self.key_index.range_with_overdue(prefix, high)]
        keys += self.hashes.hidden.irange(prefix, high, (True, False))
        keys += [key for key in self.hashes.changed if key.startswith(prefix)]
        return [key for key in dict.fromkeys(keys) if key in self.entries]

    # Batches. The block writes to the tables directly, so that it can read its own writes. At the
    # end, the store rolls the writes back, and reapplies their net effect as a single change.

    @property
    def in_batch(self) -> bool:
        """Whether the block of a batch is running."""
        return self._open_batch is not None

    def abort_open_batch(self) -> None:
        """Roll back any open batch, so that its writes are not sent or saved.

        The node can find a batch open only if the block is waiting. The batch stays open in an
        aborted state, so that the remaining writes of the block fail.
        """
        open_batch = self._open_batch
        if open_batch is not None:
            self._roll_back(open_batch, keep_open=not self._has_exited(open_batch))

    def _has_exited(self, open_batch: OpenBatch) -> bool:
        return self.has_batch_exited or open_batch.token() is None

    def abandon_batch(self) -> None:
        """Roll back and close any open batch, so that the node itself can write."""
        open_batch = self._open_batch
        if open_batch is not None:
            self._roll_back(open_batch)
            open_batch.is_aborted = True

    @mutator(if_reentrant=REJECT_IF_REENTRANT)
    def _begin_batch(self, open_batch: OpenBatch) -> None:
        self.complete_pending_change()
        open_batch.context = self.context
        open_batch.last_counter = self.context._vector.get(self.replica, 0)
        # No signal handler may run between the two assignments.
        self.has_batch_exited, self._open_batch = False, open_batch

    @mutator(if_reentrant=REJECT_IF_REENTRANT)
    def _end_batch(self, open_batch: OpenBatch, *, commit: bool) -> None:
        if commit:
            open_batch.check()
        writes, removals = open_batch.net_changes(self.entries) if commit else ([], [])
        self._roll_back(open_batch)
        if writes or removals:
            self.write_many(writes, removals, as_batch=True)

    def _roll_back(self, open_batch: OpenBatch, *, keep_open: bool = False) -> None:
        """Undo the updates that a batch has made so far. Safe to repeat if interrupted."""
        if self._open_batch is not open_batch:
            return
        if not open_batch.is_aborted:
            change = Change(open_batch.context, open_batch.last_counter)
            for key, (entry, removals) in open_batch.originals.items():
                if entry:
                    change.leaves[key] = entry
                else:
                    change.removed_keys.append(key)
                if removals:
                    change.removals[key] = removals
            self._commit(change)
        open_batch.is_aborted = keep_open
        self._open_batch = open_batch if keep_open else None

    # Sending: choosing the keys that a peer needs, and encoding them.

    def take_unsent(self) -> dict[bytes, tuple[Span, ...]]:
        """Return the dots of the local updates since the previous call, by key."""
        self.abort_open_batch()
        self.complete_pending_change()
        unsent, self.unsent = self.unsent, {}
        self.has_unsent_internal = False
        if self.unchecked_keys is not None:
            self.unchecked_keys.update(dict.fromkeys(unsent))
        if self.lanes is not None and self.lanes.archived_lanes:
            self.lanes.on_keys_changed(unsent)
        return {key: tuple(spans) for key, spans in unsent.items()}

    def needs_range_sync(self, peer_context: CausalContext) -> bool:
        """Return whether a peer is missing updates that are no longer in the log."""
        return bool(self._truncated.common(CausalContext(self.context.beyond(peer_context))))

    def missing_updates(self, peer_context: CausalContext) -> Missing:
        """Return the next keys and dots that a peer is missing. They must all be in the log."""
        self.abort_open_batch()
        return self.batches.missing(self.context, peer_context)

    def encode_messages(
        self,
        keys: Mapping[bytes, tuple[Span, ...]],
        size: int,
        *,
        for_range_sync: bool = False,
        is_recent: bool = False,
    ) -> Iterator[tuple[list[bytes], bytes]]:
        """Encode `keys` into messages, and yield the keys and the bytes of each message.

        Each message lists the batches that it depends on, so that the receiver can reject a message
        that would expose part of a batch.

        Args:
            keys: The keys to send, each with the dots that the receiver may add to its context.
            size: The target size of a message in bytes. The keys of a batch share a message even if
                that exceeds `size`.
            for_range_sync: The messages are for a range sync, so they may split batches.
            is_recent: The keys have just been overwritten, so they cannot expose part of a batch
                that has been truncated from the log, and do not depend on such batches.
        """
        self.abort_open_batch()
        batches_by_key: dict[bytes, list[Span]] = {}
        if for_range_sync:
            groups = [[key] for key in keys]
            shared_batches = self.batches.latest()
        else:
            groups, batches_by_key = self._group_by_batch(keys)
            is_recent = is_recent and not (self.compacted_log.has_batches or self._evicted.dots)
            shared_batches = [] if is_recent else self.batches.global_dependencies(self.context)
        # Only encoding reveals a message's size, so each attempt corrects the estimate of the next.
        start, group_count = 0, 16 if size < MAX_MESSAGE_BYTES else len(groups)
        while start < len(groups):
            selected = groups[start : start + group_count]
            message_keys = [*chain.from_iterable(selected)]
            entries, key_contexts = self._gather_leaves(message_keys, keys)
            batches = {*shared_batches}
            if batches_by_key:
                batches.update(*map(batches_by_key.get, message_keys, repeat(())))
            fragment = Fragment(entries, self.context, key_contexts, batches=sorted(batches))
            data = encode(STORE, fragment, relative=True)
            groups_that_fit = max(1, len(selected) * size // len(data))
            if len(data) > size and len(selected) > 1:
                group_count = min(groups_that_fit, len(selected) - 1)
            elif len(data) > MAX_MESSAGE_BYTES and len(message_keys) > 1:
                # The group is too large for any message, so its keys lose their atomicity.
                groups[start : start + 1] = [[key] for key in message_keys]
                for key in entries:
                    batches_by_key.pop(key, None)
            else:
                yield message_keys, data
                start += len(selected)
                # Aim slightly low, because a message that is too large must be encoded again.
                group_count = groups_that_fit - groups_that_fit // 16

    def fragment_of(self, keys: Mapping[bytes, tuple[Span, ...]]) -> Fragment:
        """Return unsent `keys` as one message, which is valid until the next change.

        Updates that have become stable in the meantime are omitted, because garbage collection may
        have dropped their effect.
        """
        self.abort_open_batch()
        log = self.log.get(self.replica, {})
        keys = {key: spans for key, spans in keys.items() if span_end(spans[-1]) in log}
        entries, key_contexts = self._gather_leaves([*keys], keys)
        batches = {*self.batches_of(keys), *self.batches.global_dependencies(self.context)}
        return Fragment(entries, self.context, key_contexts, batches=sorted(batches))

    def batches_of(self, keys: Mapping[bytes, tuple[Span, ...]]) -> list[Span]:
        """Return the logged batches on which a message with `keys` depends."""
        if not self.batches:
            return []
        _, batches_by_key = self._group_by_batch(keys)
        return sorted({*chain.from_iterable(batches_by_key.values())})

    def leaf(self, key: bytes, spans: tuple[Span, ...]) -> tuple[Entry, KeyContext]:
        """Return the current state of `key`, to be sent as the effect of the dots `spans`."""
        entry = self._writes_of(key)
        if len(entry) == 1:
            _, replica, counter, _ = entry[0]
            if spans == ((replica, counter, counter),):
                # In the common case, the only requested dot is the dot of the only live write.
                spans = ()
        extra = self.extra_contexts.get(key)
        if not spans and not extra:
            return entry, NO_KEY_CONTEXT
        dead_dots = tuple(CausalContext(spans).beyond(dots(entry))) if spans else ()
        return entry, KeyContext(dead_dots, self._beyond_context(extra) if extra else EMPTY_CONTEXT)

    def summary(self) -> bytes:
        """Encode this replica's context as a message without leaves."""
        self.abort_open_batch()
        version, data = self._summary_cache
        if version != self.version:
            data = encode(STORE, Fragment({}, self.context), relative=True)
            self._summary_cache = self.version, data
        return data

    def range_sync_summary(self) -> bytes:
        """Encode the context and the latest batches, both of which a range sync client needs."""
        if latest := self.batches.latest():
            return encode(STORE, Fragment({}, self.context, batches=latest), relative=True)
        return self.summary()

    def digest(self) -> str:
        """Return a hex digest of all visible leaves and the causal context.

        Extra contexts are excluded. When a replica is lost along with its last updates, some peers
        retain an extra context for those updates forever, while other peers never get one.
        """
        state = self.hashes.combined().to_bytes(16, "big") + self.context.fingerprint()
        return blake2b(state, digest_size=16).hexdigest()

    def _group_by_batch(
        self, keys: Mapping[bytes, tuple[Span, ...]]
    ) -> tuple[list[list[bytes]], dict[bytes, list[Span]]]:
        """Return the groups of keys that must share a message, and the batches of each key."""
        batched = {
            key: covered_dots(*self.leaf(key, keys[key])) for key in keys if key in self.batches
        }
        groups, batches_by_key = self.batches.group_keys(batched) if batched else ([], {})
        return [[key] for key in keys if key not in batched] + groups, batches_by_key

    def _gather_leaves(
        self, keys: Sequence[bytes], dots_by_key: Mapping[bytes, tuple[Span, ...]]
    ) -> tuple[dict[bytes, Entry], dict[bytes, KeyContext]]:
        """Return the entries and per-key contexts of a message that contains `keys`."""
        # In a range sync, most leaves are sent exactly as they are stored, so copy them in bulk.
        entries = dict(zip(keys, map(self.entries.get, keys, repeat(())), strict=True))
        key_contexts: dict[bytes, KeyContext] = {}
        removals, extra = self.removals, self.extra_contexts
        for key in keys:
            if dots_by_key[key] or key in removals or key in extra or not entries[key]:
                entries[key], key_context = self.leaf(key, dots_by_key[key])
                if key_context != NO_KEY_CONTEXT or not entries[key]:
                    key_contexts[key] = key_context
                if not entries[key]:
                    del entries[key]
        return entries, key_contexts

    def _beyond_context(self, extra: CausalContext) -> CausalContext:
        """Return the part of `extra` beyond the main context. Consecutive keys often share it."""
        version, cached_extra, beyond = self._beyond_cache
        if version != self.version or cached_extra is not extra:
            beyond = extra.ahead_of(self.context)
            self._beyond_cache = self.version, extra, beyond
        return beyond

    # Receiving.

    def decode(self, data: bytes) -> Fragment:
        """Decode an untrusted message from another store.

        Raises:
            UnknownBaseline: The message refers to a baseline that must be fetched first.
            CrdtError: The message is malformed.
        """
        baseline_id = baseline_of(data)
        if baseline_id and baseline_id not in self.baselines:
            raise UnknownBaseline("cannot decode a message that refers to an unknown baseline")
        return decode_message(data, self.baselines[baseline_id] if baseline_id else NO_BASELINE)

    @mutator(if_reentrant=RUN_INLINE)
    def join(self, fragment: Fragment) -> bool:
        """Merge a message from a peer, and return whether anything changed.

        `fragment` must not be a full state. It is ignored if `is_missing_batches` is true for it.
        """
        assert not fragment.complete
        self.abort_open_batch()
        if self.is_missing_batches(fragment):
            return False
        self.clock.observe(stamps(fragment))
        if self.range_merger.progress is not None:
            self.range_merger.check_late_writes(fragment)
        return super().join(fragment)

    def is_missing_batches(self, fragment: Fragment) -> bool:
        """Return whether merging `fragment` would leave this replica with only part of a batch."""
        if not fragment.batches:
            return False
        missing = CausalContext(required_dots(fragment.batches).beyond(self.context))
        if not missing:
            return False
        covered = CausalContext(span for _, spans in fragment.covered_by_key() for span in spans)
        return not covered.covers(missing)

    # Baselines. A baseline is a version vector that the members share, so that a message needs only
    # the ID of the baseline and the dots beyond it, instead of a counter for every past replica.

    def learn_baseline(self, baseline: Baseline) -> None:
        """Remember `baseline`, so that messages encoded relative to it can be decoded."""
        self.baselines.pop(baseline.id, None)
        self.baselines[baseline.id] = baseline
        for old_id in list(self.baselines)[:-MAX_BASELINES]:
            if old_id != self.context.baseline.id:
                del self.baselines[old_id]

    def use_baseline(self, baseline: Baseline) -> bool:
        """Rebase the context onto `baseline`. Return False if the context does not cover it."""
        draft = self._draft()
        if not draft.context.use_baseline(baseline):
            return False
        self._commit_draft(draft)
        self.learn_baseline(baseline)
        return True

    # Log truncation and garbage collection.

    @property
    def stable(self) -> CausalContext:
        """A copy of the truncated dots, which all known replicas have seen."""
        if self.compacted_log.segments or self._evicted.dots:
            unstable = union(self.compacted_log.dots, self._evicted.dots)
            return CausalContext(self._truncated.beyond(unstable))
        return self._truncated.copy()

    def truncate_log(self, stable: CausalContext) -> bool:
        """Truncate one slice of the log, collect its tombstones, and return whether more remain.

        Args:
            stable: A causally stable context: every replica has seen these updates, and this
                replica has seen all updates that are concurrent with them.
        """
        if self._open_batch is not None:
            self.abort_open_batch()
            # `stable` may contain uncommitted dots of the batch.
            return False
        self.complete_pending_change()
        self._known_stable = stable.copy()
        self.batches.mark_stable(stable, self.context)
        if self._truncate_compacted_log(stable) or self._collect_evicted(stable):
            return True
        budget = TRUNCATE_SLICE_DOTS
        for replica, low, high in CausalContext(stable.beyond(self._truncated)).spans():
            # Only the dots before a replica's first gap can be truncated.
            if high <= stable.seen(replica):
                count = min(high - low + 1, budget)
                self._collect_updates(self._remove_from_log(replica, low, low + count - 1), stable)
                budget -= count
                if not budget:
                    return True
        baseline = self.context.baseline
        if self._truncated.baseline is not baseline and stable.baseline is baseline:
            self._truncated.use_baseline(baseline)
        # Tombstones from a range sync or from disk can be collected once their dots are stable too.
        is_syncing = self.range_merger.progress is not None
        if not self.unlogged_keys or is_syncing or not stable.covers(self._truncated):
            return False
        for _ in range(min(budget, len(self.unlogged_keys))):
            key, _ = self.unlogged_keys.popitem()
            self._collect_key(key, stable)
        return bool(self.unlogged_keys)

    def remove_tombstones(self, keys: Iterable[bytes]) -> None:
        """Remove the counter parts among `keys` that are fully reset."""
        if reset := [key for key in keys if key in self.entries and not self.is_visible(key)]:
            self.write_many((), reset)

    def _truncate_compacted_log(self, stable: CausalContext) -> bool:
        """Collect one slice of the stable compacted keys, and return whether more remain."""
        self.compacted_log.truncate(stable)
        keys = self.compacted_log.stable_keys
        for key in keys[-TRUNCATE_SLICE_DOTS:]:
            self._collect_key(key, stable)
            if key not in self.entries and key not in self.removals:
                self.unlogged_keys.pop(key, None)
        del keys[-TRUNCATE_SLICE_DOTS:]
        return bool(keys)

    def _collect_evicted(self, stable: CausalContext) -> bool:
        """Collect one slice of the stable evicted dots, and return whether more may remain."""
        if not self._evicted.dots:
            return False
        updates = self._evicted.take_stable(stable, TRUNCATE_SLICE_DOTS)
        self._collect_updates(updates, stable)
        return len(updates) == TRUNCATE_SLICE_DOTS

    def _evict_log(self, max_dots: int) -> bool:
        """Evict a slice of the oldest dots in the longest log. Return whether there were any."""
        if self._open_batch is not None:
            return False
        self.complete_pending_change()
        spans = [*self.context.beyond(self._truncated)]
        spans = [(name, low, high) for name, low, high in spans if high <= self.context.seen(name)]
        if not spans:
            return False
        replica, low, high = max(spans, key=lambda span: len(self.log.get(span[0], ())))
        high = min(high, low + min(max_dots, TRUNCATE_SLICE_DOTS) - 1)
        keys = map(self.log[replica].__getitem__, range(low, high + 1))
        if self.batches and any(map(self.batches.__contains__, keys)):
            # The keys of these batches are about to be forgotten, so every message must list them.
            last = self.batches.end_of(replica, high)
            self.batches.learn([(replica, last, last)])
        self._evicted.dots.add_span(replica, low, high)
        for _, counter, key in self._remove_from_log(replica, low, high):
            if (
                key in self.removals
                or key in self.extra_contexts
                or key in self.short_contexts.replaced
                or (key in self.entries and not self.is_visible(key))
            ):
                self._evicted.add_garbage(key, replica, counter)
        return True

    def _remove_from_log(self, replica: str, low: int, high: int) -> list[LogEntry]:
        """Remove and return the oldest log entries of `replica`, from `low` to `high`."""
        log = self.log.get(replica, {})
        removed = [(replica, each, log.pop(each)) for each in range(low, high + 1) if each in log]
        self.history.extend(removed)
        for _, counter, key in removed if self.batches else ():
            if key in self.batches and (first := self.batches.truncate(key, replica, counter)):
                self._records.delete_batch(replica, first)
        if not log:
            self.log.pop(replica, None)
        self._truncated.add_span(replica, low, high)
        self._records.delete_log_entries((replica, low, high))
        return removed

    def _collect_updates(self, updates: list[LogEntry], stable: CausalContext) -> None:
        for replica, counter, key in updates:
            if key in self.short_contexts.replaced and replica == self.replica:
                self.short_contexts.on_truncated(key, self._writes_of(key), counter)
            self._collect_key(key, stable)

    def _collect_key(self, key: bytes, stable: CausalContext) -> None:
        """Garbage-collect the extra context, removals and tombstone of `key` if they are stable."""
        if key in self.extra_contexts:
            self.prune((key,))
        if key in self.removals:
            if unstable := tuple(
                write
                for write in self.removals[key]
                if write[PAYLOAD] is not REMOVED or dot_of(write) not in stable
            ):
                self.removals[key] = unstable
                return
            self.short_contexts.on_collected(key, map(dot_of, self.removals.pop(key)))
            self._mark_dirty(key)
        entry = self.entries.get(key)
        if not entry and self.lanes is not None and self.lanes.tombstones:
            self.lanes.on_key_removed(key)
        if (
            entry
            and type(entry[0][PAYLOAD]) in TOMBSTONE_TYPES
            and key not in self.extra_contexts
            and not self.is_visible(key)
            and non_expiring(entry) is entry  # Expired writes reappear if the clock moves back.
            and stable.covers(dots(entry))
        ):
            if self.lanes is not None and self.schema.leaf_type(key) is PNCounter:
                # Only the part's writer knows that no later version exists. The owner of the part's
                # lane calls `remove_tombstones`. Without an owner, the tombstone is archived.
                self.lanes.tombstones.setdefault(lane_of(counter_part(key)), {})[key] = None
                return
            self.short_contexts.on_collected(key, map(dot_of, self.entries.pop(key)))
            self._mark_dirty(key)

    def _trim_indexes(self, slices: int) -> None:
        """Update up to `slices` slices of each index whose backlog has outgrown the store.

        A smaller backlog can wait for a read or for idle time.
        """
        limit = len(self.entries) + MAX_EXTRA_STALE_KEYS
        for _ in range(slices):
            has_hashed = len(self.hashes.changed) > limit and self.hashes.advance()
            has_sorted = self.key_index.count_stale() > limit and self.key_index.advance()
            if not (has_hashed or has_sorted):
                return

    def _mark_dirty(self, key: bytes) -> None:
        """Schedule `key` to be hashed and saved again, for a modification that has no dot."""
        self.hashes.changed[key] = None
        add_spans(self.unsaved, key, [])

    # Expiry (TTL). An expired write is hidden at first, and dropped when the node decides so.

    def schedule_expiry(self, key: bytes, expires_at: int) -> None:
        """Announce the expiry time of the next local write to `key`, in `EXPIRY_UNIT_NS`."""
        self._check_writable()
        super().schedule_expiry(key, expires_at)

    def drop_expired(
        self,
        key: bytes,
        *,
        include_unstable: bool,
        confirmed_ns: int = MAX_TIMESTAMP,
        exempt: CausalContext = EMPTY_CONTEXT,
    ) -> bool:
        """Drop the expired writes of `key`, and return whether all of them were dropped.

        This creates no dot, because every replica drops the writes on its own.

        Args:
            key: The key to clean up.
            include_unstable: Also drop writes that some replica may not have seen. Such a replica
                would treat them as removed, even if they have not expired by its own clock.
            confirmed_ns: The latest confirmed time. Writes that expire later are kept.
            exempt: The dots of writes that must be kept regardless.
        """
        entry = self.entries.get(key, ())
        expired = [write for write in entry if type(write[PAYLOAD]) is Expired]
        dropped = [
            write
            for write in expired
            if (include_unstable or dot_of(write) in self._truncated)
            and (include_unstable or dot_of(write) not in self.compacted_log.dots)
            and (include_unstable or dot_of(write) not in self._evicted.dots)
            and expiry_of(write[PAYLOAD]) * EXPIRY_UNIT_NS <= confirmed_ns
            and dot_of(write) not in exempt
        ]
        if dropped:
            self.short_contexts.on_collected(key, map(dot_of, dropped))
            self._mark_dirty(key)
            if remaining := tuple(write for write in entry if write not in dropped):
                self.entries[key] = remaining
            else:
                del self.entries[key]
            self._collect_key(key, self._known_stable)
            if key not in self.entries:
                self.hashes.discard(key)
            elif not self.is_visible(key):
                self.unlogged_keys[key] = None
            if key.startswith(INTERNAL_KEY_PREFIX):
                self.changed_internal_keys[key] = None
        if len(dropped) < len(expired):
            return False
        self.expiries.hidden.pop(key, None)
        return True

    # The hidden writes of expired names.

    def _live_writes(self, key: bytes) -> Entry:
        if key not in self.removals:
            return self.entries.get(key, ())
        return tuple([write for write in self._writes_of(key) if write[PAYLOAD] is not REMOVED])

    def _place_writes(self, key: bytes, shown: Entry, hidden: Entry) -> None:
        """Divide the live writes of `key` between the two tables. Safe to repeat if interrupted."""
        hidden += tuple([w for w in self.removals.get(key, ()) if w[PAYLOAD] is REMOVED])
        if hidden:
            self.removals[key] = hidden
        else:
            self.removals.pop(key, None)
        leaves, emptied = ({key: shown}, ()) if shown else ({}, (key,))
        self.key_index.change(self.entries, leaves, emptied)
        self.expiries.update(leaves, emptied)
        self.hashes.changed[key] = None
        if shown:
            # The checks that follow a merge have skipped the writes while they were hidden.
            self.join_count += 1
            self._queue_checks(leaves)
            if self.lanes is not None:
                self.lanes.on_keys_changed(leaves)
        if self._pending_change is None:
            self.on_change(key)

    def _remove_hidden(self, removal: Removal) -> None:
        """Apply `removal`. Unlike other updates, it replaces only some writes of its keys."""
        self._check_writable()
        self.complete_pending_change()
        change, _ = self._reserve_dots(len(removal.kept), self._base_context)
        for counter, (key, payload, stamp) in enumerate(removal.resets, change.first_counter):
            change.leaves[key] = ((stamp, self.replica, counter, payload),)
        change.removed_keys = removal.keys
        self._record_local_dots(change)
        change.removed_keys = [key for key in removal.keys if not removal.kept[key]]
        for key, kept in removal.kept.items():
            if kept:
                change.leaves[key] = tuple(sorted(kept + change.leaves.get(key, ()), reverse=True))
        super()._commit(change)

    # Resumable subscriptions.

    def position(self, seen: CausalContext) -> bytes:
        """Encode `seen` as a position token for `keys_changed_since`."""
        return encode(STORE, Fragment({}, seen), relative=True)

    def keys_changed_since(self, position: bytes, max_keys: int) -> list[bytes] | None:
        """Return the keys that have changed since the token `position`.

        Returns:
            The keys, ordered by their latest change for each replica. None if there are more than
            `max_keys` keys, or if the history no longer reaches back to `position`.

        Raises:
            CrdtError: `position` is malformed.
        """
        try:
            seen = self.decode(position).known
        except UnknownBaseline:
            return None
        changed: dict[bytes, None] = {}
        history = {(replica, counter): key for replica, counter, key in self.history}
        for replica, low, high in self.context.beyond(seen):
            log = self.log.get(replica, {})
            if high - low >= len(log) + len(history):
                return None
            for counter in range(low, high + 1):
                key = log.get(counter) or history.get((replica, counter))
                if key is None:
                    return None
                # Move the key to the end.
                changed[key] = changed.pop(key, None)
                if len(changed) > max_keys:
                    return None
        # Hiding has no dot, so the subscriber may have missed it.
        changed.update(dict.fromkeys(islice(self._hidden.all_keys(), max_keys + 1)))
        return list(changed) if len(changed) <= max_keys else None

    # Persistence. The node saves key-value records, which `StoreRecords` builds.

    @property
    def is_unsaved(self) -> bool:
        """Whether `take_records` would return any records."""
        return bool(self.unsaved) or self._records.has_truncated

    def take_records(self, prefix: bytes = b"") -> list[Record]:
        """Return the changes since the previous call as records whose keys start with `prefix`.

        The caller must save all the records in a single transaction.
        """
        self.abort_open_batch()
        self.complete_pending_change()
        return self._records.take(prefix)

    def discard_records(self) -> None:
        """Drop the pending records without building them. For nodes that have no disk."""
        self._records.discard()

    @mutator(if_reentrant=RUN_INLINE)
    def load(self, records: Mapping[bytes, bytes], prefix: bytes = b"") -> None:
        """Restore the state from those of the saved `records` whose keys start with `prefix`.

        Raises:
            CrdtError: The records are malformed. No data is loaded.
        """
        self._records.load(records, prefix)
        self.prune()
        if self.context.width > MAX_CONTEXT_WIDTH:
            self.use_baseline(self.context.as_baseline())

    # `StoreRecords` encodes leaves through this method, so tests can replace it to plant defects.
    _leaf_record = leaf_record

    # Extensions of the kernel's atomic changes. `_commit` calls `_apply` and then `_notify`, and
    # repeats both after an exception, so each of their steps must be idempotent.

    def _check_writes(self, writes: Sequence[NewWrite]) -> None:
        self._check_writable()
        if self.limits is not None:
            self.limits.check(self.entries, filter(self._is_limited, writes))

    def _is_limited(self, write: NewWrite) -> bool:
        key, _, _ = write
        return not key.startswith(INTERNAL_KEY_PREFIX) or key.startswith(self.limited_prefixes)

    def _commit(self, change: Change) -> None:
        if change.is_local:
            self._record_local_dots(change)
        elif self._timed_names:
            for prefix in dict.fromkeys(map(first_component, change.new_dots)):
                if prefix in self._timed_names:
                    self._before_merge(self._timed_names[prefix])
            if self._hidden.names:
                self._hidden.before_merge(change.new_dots)
        super()._commit(change)

    def _record_local_dots(self, change: Change) -> None:
        """Fill in the log entries of a local change or, in a batch, save the state for rollback."""
        replica, first, new_dots = self.replica, change.first_counter, change.new_dots
        for counter, key in enumerate(change.leaves, first):
            new_dots[key] = [(replica, counter, counter)]
        for counter, key in enumerate(change.removed_keys, first + len(new_dots)):
            new_dots[key] = [(replica, counter, counter)]
            change.removals[key] = ((0, replica, counter, REMOVED),)
        for key in new_dots:
            if key in self.entries or key in self.removals:
                self.short_contexts.before_write(key, self._writes_of(key))
        if self._open_batch is not None:
            for key in new_dots:
                original = self.entries.get(key, ()), self.removals.get(key, ())
                self._open_batch.originals.setdefault(key, original)
            change.new_dots = {}
        elif change.is_batch and len(new_dots) > 1:
            change.batches = [(replica, first, first + len(new_dots) - 1)]

    def _apply(self, change: Change) -> None:
        super()._apply(change)
        changed = dict.fromkeys((*change.leaves, *change.removed_keys))
        # A change replaces the entire state of its keys, which includes their removals.
        if self.removals:
            for key in changed:
                self.removals.pop(key, None)
        self.removals.update(change.removals)
        if self._hidden.names:
            self._hidden.on_changed(changed)
        changed.update(dict.fromkeys(change.new_dots))
        self.hashes.changed.update(changed)
        if self.limits is not None:
            self.limits.count_leaves(change.leaves)
        if self.lanes is not None and self.lanes.archived_lanes:
            self.lanes.on_keys_changed(changed)
        self._log_and_queue(change)
        if change.range_sync is not None or change.truncated is not None:
            tombstones = filterfalse(self.is_visible, possible_tombstones(change.leaves))
            self.unlogged_keys.update(dict.fromkeys((*tombstones, *change.removals)))
        if change.range_sync is not None:
            self.range_merger.progress = change.range_sync
        elif self.range_merger.newcomer_keys is not None:
            self.range_merger.newcomer_keys.update(changed)
            # Disable the fast path of `write`, which does not update `newcomer_keys`.
            self._base_context = None
        if change.truncated is not None:
            self._truncated = union(self._truncated, change.truncated)
            self._records.has_truncated = True
            self._merged_updates += len(change.new_dots)
        self.version += 1

    def _log_and_queue(self, change: Change) -> None:
        """Add the dots and batches of `change` to the log, and its keys to the node's queues."""
        for key, spans in change.new_dots.items():
            if key.startswith(INTERNAL_KEY_PREFIX):
                self.changed_internal_keys[key] = None
                self.has_unsent_internal |= change.is_local
            if not spans:
                # Sharing the empty list is safe, because it is replaced and never mutated.
                self.unsaved.setdefault(key, spans)
                continue
            add_spans(self.unsaved, key, spans)
            if change.is_local:
                add_spans(self.unsent, key, spans)
            for replica, low, high in spans:
                log = self.log.get(replica) or self.log.setdefault(replica, {})
                log[low] = key
                if not change.is_local:
                    self._merged_updates += high - low + 1
                if low < high:
                    log.update(dict.fromkeys(range(low, high + 1), key))
        if not change.is_local:
            self._queue_checks(change.leaves)
        for batch in change.batches:
            self.batches.add(*batch)
            self._records.add_batch(*batch)

    def _queue_checks(self, keys: Collection[bytes]) -> None:
        """Queue the merged `keys` for the node's checks of counters."""
        if self.changed_rights is not None:
            for key in keys:
                if BoundedCounter.KIND in key and self.schema.leaf_type(key) is BoundedCounter:
                    _, _, prefix = parse_key(key)
                    self.changed_rights[prefix] = None
        if self.unchecked_keys is not None:
            for key in keys:
                self.unchecked_keys[key] = self.unchecked_keys.pop(key, None)

    def _notify(self, change: Change) -> None:
        if change.is_local and change.new_dots:
            self.on_write()
        for key in change.new_dots:
            self.on_change(key)

    def _on_expiry_change(self, key: bytes) -> None:
        super()._on_expiry_change(key)
        self.hashes.changed[key] = self.newly_expired[key] = None
        if key.startswith(INTERNAL_KEY_PREFIX):
            self.changed_internal_keys[key] = None
        self.on_change(key)

    # Extensions of the kernel's merge. A merge runs on a *draft*: a shallow copy of the store that
    # records a `Change` in `_plan` instead of modifying the tables.

    def _draft(self) -> Self:
        self.abort_open_batch()
        return super()._draft()

    def _join_leaves(self, fragment: Fragment) -> bool:
        # A span of a single dot is only a dependency, not a batch.
        self._plan.batches = [
            (replica, first, last)
            for replica, first, last in fragment.batches
            if first < last and not self.context.holds(replica, first, last)
        ]
        return super()._join_leaves(fragment)

    def _join_leaf(
        self, key: bytes, remote: Entry, key_context: KeyContext, known: CausalContext
    ) -> bool:
        if not remote:
            latest = {replica: high for replica, _, high in key_context.covered}
            self.short_contexts.on_collected(key, latest.items())
        return super()._join_leaf(key, remote, key_context, known)

    def _join_in_bulk(self, fragment: Fragment) -> Fragment:
        """Join each leaf that is one new write, and that replaces at most one local write."""
        if len(fragment.entries) < MIN_BULK_JOIN_LEAVES:
            return fragment
        known, key_contexts, plan = fragment.known, fragment.key_contexts, self._plan
        entries, extra_contexts, removals = self.entries, self.extra_contexts, self.removals
        remaining: dict[bytes, Entry] = {}
        # The run of consecutive new dots that has not been added to the context yet.
        writer, first, last = "", 1, 0
        is_new = False
        for key, entry in fragment.entries.items():
            _, replica, counter, payload = entry[0]
            if replica != writer or counter != last + 1:
                if first <= last:
                    self.context.add_span(writer, first, last)
                writer, first, last = replica, counter, counter - 1
                is_new = counter > self.context.last(replica)
            local = entries.get(key)
            if (
                not is_new
                or len(entry) > 1
                or payload is REMOVED
                or key in key_contexts
                or key in extra_contexts
                or key in removals
                or (local and (len(local) > 1 or dot_of(local[0]) not in known))
            ):
                remaining[key] = entry
            else:
                plan.leaves[key] = entry
                plan.new_dots[key] = [(replica, counter, counter)]
                last = counter
        if first <= last:
            self.context.add_span(writer, first, last)
        return Fragment(remaining, known, key_contexts)

    def _record_dots(self, key: bytes, spans: list[Span]) -> None:
        add_spans(self._plan.new_dots, key, spans)

    def _writes_of(self, key: bytes) -> Entry:
        removals = self.removals.get(key)
        entry = self.entries.get(key, ())
        return tuple(sorted(entry + removals, reverse=True)) if removals else entry

    def _set_writes(self, key: bytes, entry: Entry) -> None:
        if removals := tuple(write for write in entry if write[PAYLOAD] is REMOVED):
            self._plan.removals[key] = removals
            entry = tuple(write for write in entry if write[PAYLOAD] is not REMOVED)
        super()._set_writes(key, entry)

    def _drop_extra(self, key: bytes) -> None:
        if key not in self.extra_contexts or not has_compact_record(self, key):
            # The key's record on disk must be rewritten without the context, or deleted.
            add_spans(self.unsaved, key, [])
        super()._drop_extra(key)
        if key in self.hashes.hidden:
            self.hashes.changed[key] = None


def counter_part(key: bytes) -> bytes:
    """Return the name of the part at `key`, or b"" if `key` does not belong to a `PNCounter`."""
    *_, innermost = walk(key, TYPES)
    return key[innermost.end :] if innermost.kind is PNCounter else b""
