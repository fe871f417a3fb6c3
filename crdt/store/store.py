"""The replicated data of one member: named CRDTs, and the log that anti-entropy reads.

**Data model.** Every update has a unique ID, its *dot*: `(replica, counter)`. The store's *causal
context* is the set of dots that it has seen. All values share that context and one table,
`entries`, which maps each key to its live writes. A key with its writes is a *leaf*: a set element,
a map entry, or one writer's *part* of a counter. The key starts with the encoded name of its value
and one byte for the type.

The base class, `Kernel`, owns the table and the context, and merges them. It applies every update
as a `Change`, which is atomic even if an exception interrupts it. A key that arrived ahead of other
updates also has an *extra context*: the dots that count as seen for this key alone. `prune` drops
the extra contexts that the store's context has caught up with.

A write is `(stamp, replica, counter, payload)`, and a *span* of dots is `(replica, first, last)`. A
write is *live* until an update replaces or removes it, and its dot is *dead* afterwards.

**Replication.** The store does no I/O. It produces and consumes messages, whose decoded form is a
`Fragment`: some leaves with the sender's context. Updates reach a peer in three ways:

1. *Push.* `take_unsent` returns the keys of the latest local updates. A push can have a short
   context instead of the full context (`short_context.py`).
2. *Pull.* The `log` maps every dot to its key. Subtracting a peer's context from the local context
   gives the dots that the peer is missing, and the log gives their keys, without any scan.
3. *Range sync.* The log is truncated at the dots that all replicas have seen. A peer that is
   missing a truncated dot, such as a new member, compares hashes of key ranges instead.

Two rules make this correct under message loss, duplication and reordering: a dot enters a context
only together with its effect, and a message carries the entire state of each of its keys.

**Removals are sent with their key.** The receiver of a key drops every write that the sender knows
to be removed. Without the removal's own dot, the receiver could end up with the same context as
other replicas but a different state, and comparing contexts would never reveal the difference. The
store therefore retains a removal while its dot is in the log, and merges and sends it like a write.

**Baselines.** A *baseline* is a version vector that the members share. A context stores and sends
only the dots beyond its baseline, so it does not grow with every past replica.

**Garbage collection.** An update is *stable* once every replica has committed it and this replica
has all concurrent updates. Its log entry, and any tombstone that it left, can then be dropped. Some
dots are missing from the log although they are not stable: *evicted* dots, when a slow peer has
made the log too long, and *compacted* dots, which arrived without their keys because later updates
had overwritten them.

**Batches.** A *batch* is a span of dots that every replica must merge as a whole. A later write to
one of its keys may reveal the batch's effect, so a message lists the batches that it *depends* on,
and a replica that would be left with part of one rejects the message (`batch.py`).

**What readers do not see.** A key is *invisible* if it holds nothing to read, for example only the
tombstone of a delete. Two kinds of expiry also *hide* writes, which still replicate and can return:

* A write with a TTL is marked as expired, and stays in `entries`. Its key is *overdue* from the
  expiry time until the node has got around to marking it.
* When the deadline of a whole name passes (`Node.expire`), `hidden` moves the name's writes from
  `entries` to `removals`, where no reader looks. These are the only live writes outside `entries`.

**Ownership.** `Store` applies changes, and reports each change to its parts, which the constructor
lists. Some parts have an inbox for these reports, such as `hashes.changed` and the `queues`: the
store adds keys, and the code that does the work removes them. Code outside `crdt` may read the
store and empty its queues, but assigns no attribute.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from hashlib import blake2b
from itertools import filterfalse, islice
from typing import Self, TypeVar

from coterie.crdt.core.clock import MAX_TIMESTAMP, HybridClock
from coterie.crdt.core.codec import baseline_of, encode
from coterie.crdt.core.context import NO_BASELINE, Baseline, CausalContext, Span
from coterie.crdt.core.errors import CrdtError
from coterie.crdt.core.fragment import (
    EMPTY_CONTEXT,
    NO_KEY_CONTEXT,
    PAYLOAD,
    BaseContext,
    Entry,
    Fragment,
    KeyContext,
    LocalUpdate,
    NewWrite,
    Payload,
    add_spans,
    append_span,
    dots,
    possible_tombstones,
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
from coterie.crdt.core.lanes import LaneWriter
from coterie.crdt.core.mutation_lock import REJECT_IF_REENTRANT, RUN_INLINE, MutationLock, mutator
from coterie.crdt.core.paths import require_type, section, sections, walk
from coterie.crdt.core.schema import TYPES
from coterie.crdt.core.values import REMOVED
from coterie.crdt.types.replicated import Replicated, stamps
from coterie.old_names import with_old_names

from .batch import (
    MAX_BATCH_KEYS,
    Block,
    BlockToken,
    Missing,
    OpenBatch,
    required_dots,
)
from .bulk_join import join_simple_leaves
from .formats import (
    INTERNAL,
    INTERNAL_KEY_PREFIX,
    STORE,
    Record,
    StoreSchema,
    decode_message,
    parse_key,
)
from .garbage_collector import GarbageCollector
from .hidden_writes import HiddenWrites, Removal
from .leaf_hashes import LeafHashes
from .message_builder import KeysToSend, MessageBuilder
from .queues import WorkQueues
from .range_merger import RangeMerger
from .records import StoreRecords, has_compact_record, leaf_record
from .short_context import ShortContexts
from .update_log import UpdateLog
from .write_limits import WriteLimits

__all__ = ["INTERNAL", "Store", "parse_key"]

T = TypeVar("T", bound=Replicated)

MAX_CONTEXT_WIDTH = 8
"""Maximum number of inactive replicas outside the baseline. They add about 150 bytes a message."""

DROP_SLICE_LEAVES = 1000
"""Number of leaves removed per slice when a large value is dropped. Takes about 20 ms."""

MAX_EXTRA_STALE_KEYS = 4096
"""By how much the backlog of an index may exceed the number of keys in the store."""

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
        # Besides `entries`, `context` and `extra_contexts`, these fields are inherited:
        #
        #     expiries          The index of the writes that have a TTL.
        #     timed_names       The names that have a deadline, by the key prefix before the type.
        #     lanes             Names the counter parts that this replica writes, if set.
        #     join_count        Counts merges, so that counters know when to recompute their caches.
        #     _pending_change   The update that is being applied, which an interrupt must complete.
        #     _base_context     The snapshot for the fast path of `write`, or None if outdated.
        #
        # The data types also call the callbacks `before_access`, `before_write`, `confirm_absence`
        # and `replica_of` on the kernel. The methods under "Setup" describe them.
        super().__init__(replica, clock, StoreSchema)
        self._lock: MutationLock | None = MutationLock()

        self.removals: dict[bytes, Entry] = {}
        """The writes that are merged, sent and saved with their key, but that no reader may find:
        the removals that are not stable yet, and the writes that `hidden` has put here.
        """
        self.baselines: dict[bytes, Baseline] = {}
        """The recent baselines by ID, oldest first. The context's own baseline is never evicted."""
        self.open_batch: OpenBatch | None = None
        """The batch whose block is running. Its updates are not logged, queued or announced."""
        self.version = 0
        """Increases with every local update and every merge."""
        # Each cache starts with the `version` for which it is valid.
        self._summary_cache = (-1, b"")
        self._beyond_cache = (-1, EMPTY_CONTEXT, EMPTY_CONTEXT)

        # The parts of the store.
        self.queues = WorkQueues()
        """The changed keys that the node has yet to send, save or examine."""
        # The node hides expired entries in the background, so a read need not hide all of them.
        self.expiries.defers_hiding = True
        self.key_index = KeyIndex(self.is_visible, self._all_keys, self._path_steps, self.expiries)
        self.hashes = LeafHashes(self, self.removals, self.abort_open_batch)
        """The hashes for range sync. Code that modifies a leaf must add it to `hashes.changed`."""
        self.range_merger = RangeMerger(self, self.hashes)
        """Merges the key ranges that arrive in a range sync. Its `progress` is None outside a range
        sync, and its `newcomer_keys` is None except in the first range sync of a new member.
        """
        self.update_log = UpdateLog(self, self.range_merger, self.queues)
        self.log = self.update_log.keys
        """The key that each logged update has changed, by replica and counter."""
        self.batches = self.update_log.batches
        """The batches among the logged updates."""
        self.hidden = HiddenWrites(self, self._place_writes)
        """The writes of the names whose deadline (`Node.expire`) has passed."""
        self.short_contexts = ShortContexts(self.replica)
        """Remembers what each local write has replaced, so that its push can be small."""
        self._messages = MessageBuilder(self, self.removals, self.update_log, self.leaf)
        self.records = StoreRecords(self)
        self.collector = GarbageCollector(
            self,
            self.removals,
            self.update_log,
            self.queues,
            self.hashes,
            self.short_contexts,
            self.records,
        )

        # The node changes these settings and callbacks with the methods under "Setup".
        self.limits: WriteLimits | None = None
        self.limited_prefixes: tuple[bytes, ...] = ()
        self.frozen = False
        self.frozen_error: Callable[[str], Exception] = CrdtError
        self.check_reader: Callable[[], None] = lambda: None
        self.on_write: Callable[[], None] = lambda: None
        self.on_change: Callable[[bytes], None] = lambda _: None
        self._before_merge: Callable[[str], None] = lambda _: None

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
        if prefix[:-1] in self.timed_names:
            self.before_access(name)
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
            if path[:-1] in self.timed_names:
                self.before_access(name)
                if path[:-1] in self.hidden.names and not self.count(path):
                    continue
            if not name.startswith(INTERNAL):
                yield name, TYPES[path[-1]]

    def batch(self, caller: Callable[[], object] = lambda: None) -> AbstractContextManager[None]:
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
        return self.run_batch(Block(caller))

    def drop(self, name: str) -> None:
        """Remove everything that this replica has seen under `name`, regardless of its type.

        Concurrent updates survive, without the older data around them. However, if another replica
        concurrently updates a `GCounter` or `BoundedCounter`, that replica's entire part survives.

        Raises:
            KeyError: `name` does not exist.
        """
        if not self.remove(list(self.keys(encode_component(encode_key(name))))):
            raise KeyError(name)

    # Setup by the node.

    def set_callbacks(
        self,
        *,
        on_write: Callable[[], None] | None = None,
        on_change: Callable[[bytes], None] | None = None,
        check_reader: Callable[[], None] | None = None,
        confirm_absence: Callable[[str | bytes], None] | None = None,
        replica_of: Callable[[str], str] | None = None,
        frozen_error: Callable[[str], Exception] | None = None,
    ) -> None:
        """Replace the given callbacks, and keep the others. No callback may modify the store.

        Args:
            on_write: Called after each local change, and possibly again after an interrupt.
            on_change: Called with each key that a local update, a merge or an expiry has changed.
            check_reader: Called before a read of the key index. It may raise to reject a thread.
            confirm_absence: Called with a missing key before `setdefault` writes. It may raise.
            replica_of: Returns the replica ID for a member's name, for `BoundedCounter.transfer`.
            frozen_error: Builds the exception for a write after `freeze`, from its message.
        """
        self.on_write = on_write or self.on_write
        self.on_change = on_change or self.on_change
        self.check_reader = check_reader or self.check_reader
        self.confirm_absence = confirm_absence or self.confirm_absence
        self.replica_of = replica_of or self.replica_of
        self.frozen_error = frozen_error or self.frozen_error

    def enable_deadlines(
        self,
        before_access: Callable[[str], None],
        before_write: Callable[[str], None],
        before_merge: Callable[[str], None],
    ) -> None:
        """Let the node hide a name that has just expired, before anything uses its old writes.

        The store calls the callbacks only for `timed_names`, the names that have a deadline.
        """
        self.before_access, self.before_write = before_access, before_write
        self._before_merge = before_merge

    def watch_name(self, prefix: bytes, name: str) -> None:
        """Add `name`, whose keys start with `prefix`, to `timed_names`."""
        self.timed_names[prefix] = name

    def unwatch_name(self, prefix: bytes) -> None:
        """Remove the name whose keys start with `prefix` from `timed_names`, if it is there."""
        self.timed_names.pop(prefix, None)

    def enable_lanes(self) -> LaneWriter:
        """Make counters use lanes, so that a new process can continue the parts of an old one.

        A *lane* is the exclusive right to write one part of every counter. The store reports
        changed keys to `lanes`, in case they revive a part that was removed from an unowned lane.
        """
        self.lanes = LaneWriter(self.replica)
        return self.lanes

    def disable_lock(self) -> None:
        """Stop locking the store and its values, because the node serializes all mutations."""
        self._lock = None

    def set_limits(self, limits: WriteLimits | None) -> None:
        """Limit the size of the application's writes. Merges are never limited."""
        self.limits = limits

    def limit_internal_value(self, prefix: bytes) -> None:
        """Apply the limits to one of the node's own values, because it holds application data.

        The node's other values, such as deadlines, are exempt. A full node needs them to clean up.
        """
        self.limited_prefixes += (prefix,)

    def freeze(self) -> None:
        """Reject all further local writes, because the member has left and cannot send them."""
        self.frozen = True

    # Local access for the node.

    def has_name(self, name: str) -> bool:
        """Return whether `types` includes `name`."""
        prefix = encode_component(encode_key(name))
        if prefix.startswith(INTERNAL_KEY_PREFIX):
            return False
        # Updating the index costs more than a write, so first try the key that was written last,
        # and a key from the stale index.
        key = self.log.get(self.replica, {}).get(self.last_counter, b"")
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

        This is the hot path. In the common case it performs the steps of `_apply` and `_notify`
        inline, which is three times faster than building a `Change`. A test compares both paths.

        Returns:
            The key's new writes, the dot's counter, the previous context and the replaced writes.
            From these, the caller can build the write's *delta*: a small CRDT with only this write.
        """
        base, replica = self._base_context or self._renew_base_context(), self.replica
        log = self.log.get(replica)
        # The fast path handles only an accepted write to a key that has no state besides its leaf.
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
        counter = self.last_counter + 1
        entry = ((stamp, replica, counter, payload),)
        previous = self.entries.get(key, ())
        for _, writer, _, _ in previous:
            if writer != replica:
                self.short_contexts.before_write(key, previous)
                break
        # A delta's context normally covers the replaced writes. But it omits the baseline, so with
        # a baseline the delta must name those writes.
        replaced = () if self.context._baseline is NO_BASELINE else previous
        if self.open_batch is not None:
            self._check_writable()
            if self.open_batch is None:
                # The check above has just rolled the batch back.
                return self._write_slowly(key, payload, stamp)
            # Only readers see this write. The end of the batch logs and queues the net effect.
            self.open_batch.originals.setdefault(key, (previous, ()))
            self.entries[key] = entry
            self.context._vector[replica] = self.last_counter = counter
            self.hashes.changed[key] = None
            self.key_index.mark_changed(key)
            self.version += 1
            return entry, counter, base, replaced
        span, queues = (replica, counter, counter), self.queues
        try:
            # After an interrupt, `complete_pending_change` repeats the write from this tuple, which
            # stands in for a `Change`.
            self._pending_change = key, entry, counter, base
            self.entries[key] = entry
            self.context._vector[replica] = self.last_counter = counter
            log[counter] = key
            for queue in (queues.unsaved, queues.unsent):
                if spans := queue.get(key):
                    append_span(spans, span)
                else:
                    queue[key] = [span]
            self.hashes.changed[key] = None
            if key.startswith(INTERNAL_KEY_PREFIX):
                queues.changed_internal_keys[key] = None
                queues.has_unsent_internal = True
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
        """Return a new snapshot of the context, or None if `write` cannot use its fast path.

        A delta needs the context at the time of its write. To avoid a copy for each write, all
        writes between two merges share this snapshot, and add only their own counter.

        The fast path increments `last_counter` unchecked, so that counter must be current and far
        from overflow. It also skips `newcomer_keys`, which a new member's range sync relies on.
        """
        if (
            self._pending_change is None
            and self.open_batch is None
            and self.range_merger.newcomer_keys is None
            and 0 < self.context.last(self.replica) == self.last_counter < MAX_FAST_PATH_COUNTER
        ):
            self._base_context = BaseContext(self.replica, self.context.without_baseline())
        return self._base_context

    @mutator(if_reentrant=RUN_INLINE)
    def remove(self, keys: Sequence[bytes]) -> bool:
        """Remove the observed writes of `keys` in one change. Return whether there were any.

        Other replicas see the removal atomically only if it fits in a batch.
        """
        existing = [key for key in dict.fromkeys(keys) if key in self.entries or key in self.hidden]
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
        if self.open_batch is not None:
            # The block has exited without cleanup if a second interrupt followed the first.
            if self.open_batch.is_abandoned:
                self._roll_back(self.open_batch)
            else:
                self.open_batch.check()

    def _all_keys(self) -> Collection[bytes]:
        self.check_reader()
        return self.entries.keys()

    def _stored_keys(self, prefix: bytes) -> list[bytes]:
        """Find the keys through the indexes, so that the cost does not depend on other values."""
        high = after_prefix(prefix)
        keys = [*self.key_index.range_with_overdue(prefix, high)]
        keys += self.hashes.invisible.irange(prefix, high, (True, False))
        keys += [key for key in self.hashes.changed if key.startswith(prefix)]
        return [key for key in dict.fromkeys(keys) if key in self.entries]

    # Batches. The block writes to the tables directly, so that it can read its own writes. At the
    # end, the store rolls the writes back, and reapplies their net effect as a single change.
    #
    #     open_batch    is_aborted    Meaning
    #     set           False         The block is running.
    #     set           True          The writes were rolled back, and further local writes fail.
    #     None          True          The node had to write. The block fails when it ends.
    #     None          False         The batch has ended, or was rolled back at its end.
    #
    # An interrupt can skip the exit of the `with` statement, and leave the batch open. The store
    # notices that the batch is *abandoned* if the block's frame is gone, or if the node's wrapper
    # of `batch` has set `Block.has_exited`.

    @contextmanager
    def run_batch(self, block: Block) -> Iterator[None]:
        """Run `block` as a batch. A wrapper of `batch` uses `block` to report the block's end."""
        self._check_writable()
        if self.open_batch is not None:
            yield
            return
        # Only this frame holds a strong reference, so the token is freed when the block exits.
        token = BlockToken()
        open_batch = OpenBatch(token, block)
        try:
            self._begin_batch(open_batch)
            yield
            self._end_batch(open_batch, commit=True)
        except BaseException:
            # If a second interrupt stops the rollback, its traceback retains this frame.
            del token
            self._end_batch(open_batch, commit=False)
            raise

    @property
    def in_batch(self) -> bool:
        """Whether a batch is open."""
        return self.open_batch is not None

    @property
    def has_batch_exited(self) -> bool:
        """Whether a batch is still open although its wrapper has reported the end of the block."""
        return self.open_batch is not None and self.open_batch.block.has_exited

    @has_batch_exited.setter
    def has_batch_exited(self, has_exited: bool) -> None:
        if self.open_batch is not None:
            self.open_batch.block.has_exited = has_exited

    def abort_open_batch(self) -> None:
        """Roll back any open batch before the node reads, so that no part of it is sent or saved.

        The node can find a batch open only if the block is waiting. The batch stays open in an
        aborted state, so that all local writes fail until the block has ended.
        """
        open_batch = self.open_batch
        if open_batch is not None:
            self._roll_back(open_batch, keep_open=not open_batch.is_abandoned)

    def abort_and_close_batch(self) -> None:
        """Abort any open batch, but accept writes again at once, because the node has to write."""
        open_batch = self.open_batch
        if open_batch is not None:
            self._roll_back(open_batch)
            open_batch.is_aborted = True

    @mutator(if_reentrant=REJECT_IF_REENTRANT)
    def _begin_batch(self, open_batch: OpenBatch) -> None:
        self.complete_pending_change()
        open_batch.context = self.context
        open_batch.last_counter = self.context._vector.get(self.replica, 0)
        self.open_batch = open_batch

    @mutator(if_reentrant=REJECT_IF_REENTRANT)
    def _end_batch(self, open_batch: OpenBatch, *, commit: bool) -> None:
        if commit:
            open_batch.check()
        writes, removals = open_batch.net_changes(self.entries) if commit else ([], [])
        self._roll_back(open_batch)
        if writes or removals:
            self.write_many(writes, removals, as_batch=True)

    def _roll_back(self, open_batch: OpenBatch, *, keep_open: bool = False) -> None:
        """Undo the updates that a batch has made so far. Safe to repeat if interrupted.

        The batch then stays open as aborted if `keep_open` is true, and otherwise has ended.
        """
        if self.open_batch is not open_batch:
            return
        if not open_batch.is_aborted:
            self._commit(open_batch.rollback())
        if keep_open:
            open_batch.is_aborted = True
        else:
            open_batch.is_aborted = False
            self.open_batch = None

    # Sending: choosing the keys that a peer needs, and encoding them.

    def take_unsent(self) -> dict[bytes, tuple[Span, ...]]:
        """Return the dots of the local updates since the previous call, by key."""
        self.abort_open_batch()
        self.complete_pending_change()
        unsent = self.queues.take_unsent()
        if self.lanes is not None:
            self.lanes.on_keys_changed(unsent)
        return {key: tuple(spans) for key, spans in unsent.items()}

    def needs_range_sync(self, peer_context: CausalContext) -> bool:
        """Return whether a peer is missing updates that are no longer in the log."""
        missing = CausalContext(self.context.beyond(peer_context))
        return bool(self.update_log.truncated.common(missing))

    def missing_updates(self, peer_context: CausalContext) -> Missing:
        """Return the next keys and dots that a peer is missing. They must all be in the log."""
        self.abort_open_batch()
        return self.batches.missing(self.context, peer_context)

    def encode_messages(
        self,
        keys: KeysToSend,
        size: int,
        *,
        for_range_sync: bool = False,
        is_recent: bool = False,
    ) -> Iterator[tuple[list[bytes], bytes]]:
        """Encode `keys` into messages, and yield the keys and the bytes of each message.

        Args:
            keys: The keys to send, each with the dots that the receiver may add to its context.
            size: The target size of a message in bytes. The keys of a batch share a message even if
                that exceeds `size`.
            for_range_sync: The messages are for a range sync, so they may split batches.
            is_recent: The keys have just been overwritten, so they cannot expose part of a batch
                that has been truncated from the log, and do not depend on such batches.
        """
        self.abort_open_batch()
        yield from self._messages.encode(
            keys, size, for_range_sync=for_range_sync, is_recent=is_recent
        )

    def fragment_of(self, keys: KeysToSend) -> Fragment:
        """Return unsent `keys` as one message, which is valid until the next change."""
        self.abort_open_batch()
        return self._messages.fragment_of(keys)

    def batches_of(self, keys: KeysToSend) -> list[Span]:
        """Return the logged batches on which a message with `keys` depends."""
        return self._messages.batches_of(keys)

    def leaf(self, key: bytes, spans: tuple[Span, ...]) -> tuple[Entry, KeyContext]:
        """Return the current state of `key`, to be sent as the effect of the dots `spans`."""
        entry = self.writes_of(key)
        if len(entry) == 1:
            _, replica, counter, _ = entry[0]
            if spans == ((replica, counter, counter),):
                # In the common case, the only requested dot is the dot of the only live write.
                spans = ()
        extra = self.extra_contexts.get(key)
        if not spans and not extra:
            return entry, NO_KEY_CONTEXT
        # The receiver must also add the dots whose writes have been replaced or removed since.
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
        """Encode the context and each replica's latest batch, for the client of a range sync.

        Key ranges do not reveal batches, so the client's own messages will depend on these.
        """
        if latest := self.batches.latest():
            return encode(STORE, Fragment({}, self.context, batches=latest), relative=True)
        return self.summary()

    def digest(self) -> str:
        """Return a hex digest of the causal context and of the visible writes that have no TTL.

        Extra contexts are excluded. When a replica is lost along with its last updates, some peers
        retain an extra context for those updates forever, while other peers never get one.
        """
        state = self.hashes.combined().to_bytes(16, "big") + self.context.fingerprint()
        return blake2b(state, digest_size=16).hexdigest()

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
            # A delayed message must not bring back what the range sync has already removed.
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

    # Baselines. A message refers to its baseline by ID.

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
        """A copy of the dots that have left the log, except the compacted and the evicted ones.

        These dots are stable, unless they arrived in a recent range sync, which logs nothing.
        """
        return self.update_log.stable_dots()

    def truncate_log(self, stable: CausalContext) -> bool:
        """Truncate one slice of the log, collect its tombstones, and return whether more remain.

        Args:
            stable: A causally stable context: every replica has committed these updates, and this
                replica has seen all updates that are concurrent with them.
        """
        if self.open_batch is not None:
            self.abort_open_batch()
            # `stable` may contain uncommitted dots of the batch.
            return False
        self.complete_pending_change()
        return self.collector.truncate(
            stable, is_range_syncing=self.range_merger.progress is not None
        )

    def remove_tombstones(self, keys: Iterable[bytes]) -> None:
        """Remove those `keys` that are only tombstones: counter parts that a reset has emptied."""
        if reset := [key for key in keys if key in self.entries and not self.is_visible(key)]:
            self.write_many((), reset)

    def evict_log(self, max_dots: int) -> bool:
        """Shorten the log by a slice of dots that are not stable. Return whether there were any."""
        if self.open_batch is not None:
            return False
        self.complete_pending_change()
        return self.collector.evict(max_dots)

    def trim_indexes(self, slices: int) -> None:
        """Update up to `slices` slices of each index whose backlog has outgrown the store.

        A smaller backlog can wait for a read or for idle time.
        """
        limit = len(self.entries) + MAX_EXTRA_STALE_KEYS
        for _ in range(slices):
            has_hashed = len(self.hashes.changed) > limit and self.hashes.advance()
            has_sorted = self.key_index.count_stale() > limit and self.key_index.advance()
            if not (has_hashed or has_sorted):
                return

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
            confirmed_ns: A time that the node knows to have passed, even if the local clock is
                wrong. Writes that expire later are kept.
            exempt: The dots of writes that must be kept regardless.
        """
        return self.collector.drop_expired(key, include_unstable, confirmed_ns, exempt)

    # Expired names. `hidden` decides which writes to hide, and the node removes them later.

    def live_writes(self, key: bytes) -> Entry:
        """Return the live writes of `key`, including hidden writes."""
        if key not in self.removals:
            return self.entries.get(key, ())
        return tuple([write for write in self.writes_of(key) if write[PAYLOAD] is not REMOVED])

    def _place_writes(self, key: bytes, shown: Entry, hidden: Entry) -> None:
        """Divide the live writes of `key` between `entries` and `removals`. Safe to repeat."""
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
            # Revealed writes count as a merge. Counters then recompute what they have cached, and
            # the checks that follow a merge see the writes that they skipped while hidden.
            self.join_count += 1
            self.queues.add_merged(leaves)
            if self.lanes is not None:
                self.lanes.on_keys_changed(leaves)
        # While a change is being applied, its own `_notify` reports the key afterwards.
        if self._pending_change is None:
            self.on_change(key)

    def remove_hidden(self, removal: Removal) -> None:
        """Remove the hidden writes in `removal`, and keep the other writes of their keys.

        `removal.resets` has the tombstones for counter parts, and `removal.keys` has all other
        keys. `removal.kept` maps every key of both lists to the writes that stay.

        An ordinary local change replaces all writes of its keys. This method therefore records the
        dots itself, adds the kept writes to the change, and passes the result to the kernel.
        """
        self._check_writable()
        self.complete_pending_change()
        # Each key gets one consecutive dot: first the resets, and then the removed keys.
        change, _ = self._reserve_dots(len(removal.kept), self._base_context)
        for counter, (key, payload, stamp) in enumerate(removal.resets, change.first_counter):
            change.leaves[key] = ((stamp, self.replica, counter, payload),)
        self._record_local_dots(change, removal.keys)
        # Every key has a dot, but only the keys without kept writes leave the table.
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
        changed = self.update_log.keys_since(seen, max_keys)
        if changed is None:
            return None
        # Hiding has no dot, so the subscriber may have missed it.
        changed.update(dict.fromkeys(islice(self.hidden.all_keys(), max_keys + 1)))
        return list(changed) if len(changed) <= max_keys else None

    # Persistence. The node saves key-value records, which `StoreRecords` builds.

    @property
    def is_unsaved(self) -> bool:
        """Whether `take_records` would return any records."""
        return bool(self.queues.unsaved) or self.records.has_truncated

    def take_records(self, prefix: bytes = b"") -> list[Record]:
        """Return the changes since the previous call as records whose keys start with `prefix`.

        The caller must save all the records in a single transaction.
        """
        self.abort_open_batch()
        self.complete_pending_change()
        return self.records.take(prefix)

    def discard_records(self) -> None:
        """Drop the pending records without building them. For nodes that have no disk."""
        self.records.discard()

    @mutator(if_reentrant=RUN_INLINE)
    def load(self, records: Mapping[bytes, bytes], prefix: bytes = b"") -> None:
        """Restore the state from those of the saved `records` whose keys start with `prefix`.

        Raises:
            CrdtError: The records are malformed. No data is loaded.
        """
        self.records.load(records, prefix)
        self.prune()
        # Any member may create a baseline, because its peers fetch an unknown baseline by its ID.
        if self.context.width > MAX_CONTEXT_WIDTH:
            self.use_baseline(self.context.as_baseline())

    # `StoreRecords` encodes leaves through this method, so tests can replace it to plant defects.
    _leaf_record = leaf_record

    # Extensions of the kernel's atomic changes. A `Change` has the new state of some keys, in
    # `leaves`, `removed_keys` and `removals`, and the dots to log for each key, in `new_dots`. Its
    # `truncated` has the dots that arrive without log entries, and its `range_sync` is set if the
    # change merges a key range.
    #
    # `_commit` keeps the change in `_pending_change` while it calls `_apply` and then `_notify`. It
    # repeats both after an exception, so each of their steps must be idempotent.

    def check_writes(self, writes: Sequence[NewWrite]) -> None:
        """Raise if the store accepts no local writes now, or if `writes` exceed a limit."""
        self._check_writable()
        if self.limits is not None:
            self.limits.check(self.entries, filter(self._is_limited, writes))

    def _is_limited(self, write: NewWrite) -> bool:
        key, _, _ = write
        return not key.startswith(INTERNAL_KEY_PREFIX) or key.startswith(self.limited_prefixes)

    def _commit(self, change: Change) -> None:
        if change.is_local:
            self._record_local_dots(change, change.removed_keys)
        elif self.timed_names:
            for prefix in dict.fromkeys(map(first_component, change.new_dots)):
                if prefix in self.timed_names:
                    self._before_merge(self.timed_names[prefix])
            if self.hidden.names:
                self.hidden.before_merge(change.new_dots)
        super()._commit(change)

    def _record_local_dots(self, change: Change, removed_keys: Sequence[bytes]) -> None:
        """Give a dot to each written key of a local change, and to each of `removed_keys`.

        In a batch, nothing is logged yet, so save the state of the keys for the rollback instead.
        """
        replica, first, new_dots = self.replica, change.first_counter, change.new_dots
        for counter, key in enumerate(change.leaves, first):
            new_dots[key] = [(replica, counter, counter)]
        for counter, key in enumerate(removed_keys, first + len(new_dots)):
            new_dots[key] = [(replica, counter, counter)]
            change.removals[key] = ((0, replica, counter, REMOVED),)
        for key in new_dots:
            if key in self.entries or key in self.removals:
                self.short_contexts.before_write(key, self.writes_of(key))
        if self.open_batch is not None:
            for key in new_dots:
                original = self.entries.get(key, ()), self.removals.get(key, ())
                self.open_batch.originals.setdefault(key, original)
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
        if self.hidden.names:
            self.hidden.on_changed(changed)
        changed.update(dict.fromkeys(change.new_dots))
        self.hashes.changed.update(changed)
        if self.limits is not None:
            self.limits.count_leaves(change.leaves)
        if self.lanes is not None:
            self.lanes.on_keys_changed(changed)
        self.update_log.add_change(change)
        self.queues.add_change(change)
        if change.batches or change.truncated is not None:
            self.records.add_change(change)
        if change.range_sync is not None or change.truncated is not None:
            # These leaves came without log entries, so no truncation would find their garbage.
            tombstones = filterfalse(self.is_visible, possible_tombstones(change.leaves))
            self.queues.unlogged_keys.update(dict.fromkeys((*tombstones, *change.removals)))
        if change.range_sync is not None:
            self.range_merger.progress = change.range_sync
        elif self.range_merger.newcomer_keys is not None:
            # A new member's first range sync must know every key that did not come from the sync.
            # The fast path of `write` does not report its keys, so it stays disabled.
            self.range_merger.newcomer_keys.update(changed)
            self._base_context = None
        self.version += 1

    def _notify(self, change: Change) -> None:
        if change.is_local and change.new_dots:
            self.on_write()
        for key in change.new_dots:
            self.on_change(key)

    def _on_expiry_change(self, key: bytes) -> None:
        super()._on_expiry_change(key)
        self.hashes.changed[key] = None
        self.queues.add_expired(key)
        self.on_change(key)

    # Extensions of the kernel's merge. A merge runs on a *draft*: a shallow copy of the store that
    # records a `Change` in `_plan` instead of modifying the tables.

    def _draft(self) -> Self:
        self.abort_open_batch()
        return super()._draft()

    def _join_leaves(self, fragment: Fragment) -> bool:
        # Log the new batches that this message delivers. A batch has at least two dots, so a span
        # of a single dot only says that the message depends on its replica's dots up to that dot.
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
            # The sender has already collected the garbage of this key, so only dead dots arrive. A
            # later push of the key must name them, because its receiver may still have the writes.
            dead_dots = key_context.covered
            latest = {replica: last for replica, _, last in dead_dots}
            self.short_contexts.on_collected(key, latest.items())
        return super()._join_leaf(key, remote, key_context, known)

    def _join_in_bulk(self, fragment: Fragment) -> Fragment:
        return join_simple_leaves(self, self.removals, fragment)

    def _record_dots(self, key: bytes, spans: list[Span]) -> None:
        add_spans(self._plan.new_dots, key, spans)

    def writes_of(self, key: bytes) -> Entry:
        """Return all that a merge needs of `key`: its live writes and its removals."""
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
            # The key's record on disk may include an extra context. Only a key that still has its
            # extra context, and is saved in the short form for a single write, certainly omits it.
            # Queue the key without a new dot, to rewrite or delete that record.
            add_spans(self.queues.unsaved, key, [])
        super()._drop_extra(key)
        if key in self.hashes.invisible:
            self.hashes.changed[key] = None
