"""The replicated data of a node: named values in one kernel, and a log of what a peer lacks.

All values share one causal context. A key is a path: the name of a value, its type, and the leaf
within it. The **log** has the key of every event, so it answers directly what a peer lacks: our
context less that of the peer gives the events, the log gives their keys, and each key is sent as it
is now. That needs no scan and no tree of hashes.

Two rules keep this correct under loss, duplication and reordering, together with the join in
`kernel.py`: a dot enters a context only together with its key, and a key is always sent whole.

**A removal is sent with its key.** The receiver of a key removes every write that the sender knows
to be removed. If the dot of the removal did not come along, the receiver could later have seen the
same events as all others and still have another state, and no comparison of contexts would show it.
So a store keeps the removals that are the latest events of a key beside its writes, joins them like
writes, and sends them together. They stay as long as the log has their events.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from hashlib import blake2b
from itertools import chain, filterfalse, islice, repeat
from typing import Self, TypeVar

from .batch import EVENTS_MAX, MESSAGE_BYTES_MAX, Attempt, Batches, Block, Missing, needed
from .clock import MAX_TIMESTAMP, HybridClock
from .codec import baseline_of, encode
from .context import NO_BASELINE, Baseline, CausalContext, Span
from .counter import BoundedCounter, PNCounter
from .errors import CrdtError
from .expiry import TENTH, lasting
from .fragment import (
    NO_MARK,
    NOTHING,
    Base,
    Entry,
    Event,
    Fragment,
    Mark,
    NewWrite,
    Payload,
    add,
    append,
    closing,
    dots,
    maybe_dead,
    union,
)
from .kernel import Change, Kernel
from .key_index import KeyOrder
from .keys import after_prefix, close, decode_key, encode_key, escape
from .lanes import lane_of
from .leaf_hashes import Comparer, LeafHashes
from .mutation_lock import AT_ONCE, REFUSED, Door, changes
from .paths import require_type, section, sections, walk
from .replicated import Replicated, stamps
from .schema import TYPES
from .store_format import (
    INTERNAL,
    INTERNAL_KEY_PREFIX,
    STORE,
    Names,
    Record,
    decode_message,
    parse_key,
)
from .store_records import StoreRecords, has_compact_record, leaf_record
from .values import REMOVED, Ended
from .write_limits import Limits

__all__ = ["INTERNAL", "Store", "parse_key"]

T = TypeVar("T", bound=Replicated)

WIDE = 8
"""The most replicas that a context tells of one by one, beside those that write now: some 150 bytes
in each message."""

DROPPED = 1000
"""The leaves of a large value that are removed in one step: some 20 ms."""

CUT_AT_ONCE = 500
"""The events that the log forgets in one step: milliseconds."""

HISTORY_EVENTS_MAX = 4096
"""The events that are remembered after all replicas have seen them: half a megabyte. A reader that
was away goes on from there."""

BASELINES_MAX = 4
"""The baselines that a store keeps. Messages that are under way stand on the latest."""


class LacksBaseline(CrdtError):  # noqa: N818  # never leaves the package
    """A message stands on a baseline that this store does not have."""


class Store(Kernel):
    """The replicated state of one node."""

    def __init__(self, replica: str, clock: HybridClock) -> None:
        super().__init__(replica, clock, Names)
        self._door: Door | None = Door()
        self.log: dict[str, dict[int, bytes]] = {}
        self.removals: dict[bytes, Entry] = {}
        self.on_write: Callable[[], None] = lambda: None
        """Called after each local change, and perhaps again after an interrupt. Neither this nor
        `on_change` may change anything here."""
        self.on_change: Callable[[bytes], None] = lambda _: None
        """Called with each key that has changed, here or elsewhere."""
        self.ended: dict[bytes, None] = {}
        """The keys with writes that have ended, for `drop_ended`."""
        self.unsent: dict[bytes, list[Span]] = {}
        """The next result of `take_unsent`; a driver reads it to see whether there is any."""
        self.unsaved: dict[bytes, list[Span]] = {}
        """The events that `take_records` will save next, by key."""
        self.version = 0
        self.hashes = LeafHashes(self, self.removals, self.work)
        self.comparer = Comparer(self, self.hashes)
        self.batches = Batches(self.log)
        self._attempt: Attempt | None = None
        """The batch that is under way."""
        self._records = StoreRecords(self)
        self._floor = CausalContext()
        """The events that the log does not have any more."""
        self.unlogged: dict[bytes, None] = {}
        """The keys of tombstones and removals that a comparison or a disk has brought: the log may
        lack their events, so `cut` looks at them by themselves."""
        self.history: deque[tuple[str, int, bytes]] = deque(maxlen=HISTORY_EVENTS_MAX)
        """The last events that were cut, with their keys, for `changed_since`."""
        self.baselines: dict[bytes, Baseline] = {}
        """The latest baselines that this store can read messages of, by id."""
        self._summary = (-1, b"")
        self._ahead = (-1, NOTHING, NOTHING)
        self.internal: dict[bytes, None] = {}
        """The keys of `INTERNAL` names that have changed, until the node has taken them."""
        self.changed_rights: dict[bytes, None] | None = None
        """If not None, collects the prefixes of the bounded counters that merges have changed."""
        self.limits: Limits | None = None
        """What is refused of local writes."""
        self.frozen = False
        self.refusal: Callable[[str], Exception] = CrdtError
        """The error of a local change while it is frozen."""
        self.guard: Callable[[], None] = lambda: None
        """Called before every read that sorts keys: it can refuse those of other threads by an
        exception. The door refuses changes.
        """
        self.order = KeyOrder(self.shown, self._all_keys, self._steps, self.ends.hide)

    @property
    def door(self) -> Door | None:
        """What lets in one change at a time, also to the values that `open` gives. None if the
        caller does that. A signal handler may change values, but must not call the store.
        """
        return self._door

    @door.setter
    def door(self, door: Door | None) -> None:
        self._door = door

    # Named values.

    def open(self, name: str, kind: type[T]) -> T:
        """The value called `name`, live. `CrdtError` when the name has another type."""
        if type(name) is not str:
            raise TypeError(f"a name is a str, not {type(name).__name__}; try: str(name)")
        prefix = section(b"", name, kind)
        require_type(self.order, prefix, TYPES)
        value = kind.over(self, prefix, (kind.KIND, len(prefix)))
        value._door = self._door
        return value

    def types(self, prefix: str = "") -> Iterator[tuple[str, type[Replicated]]]:
        """The names that start with `prefix`, in order, each with its type.

        A name that was created concurrently with two types comes twice. Those that begin with
        `INTERNAL` are left out.
        """
        for key, path in sections(self.order, b"", escape(encode_key(prefix))):
            name = str(decode_key(key))
            if not name.startswith(INTERNAL):
                yield name, TYPES[path[-1]]

    def every(self, kind: type[T]) -> Iterator[T | None]:
        """All values of a type, also those within maps, in the order of their keys, and None for
        each other value on the way. Others may write meanwhile.
        """
        at: bytes | None = b""
        while at is not None and (key := self.order.first(at)) is not None:
            (*_, last) = walk(key, TYPES)
            section = key[: last.end]
            is_one = last.kind is kind
            yield kind.over(self, section, (kind.KIND, last.end)) if is_one else None
            at = after_prefix(section)

    def drop(self, name: str) -> None:
        """Remove everything under a name that this replica has seen, whatever its type; `KeyError`
        when there is nothing.

        Changes that this replica has not seen survive, with only their own part. A `GCounter` or a
        `BoundedCounter` that another replica changes at the same time keeps all of that replica's
        part.
        """
        if not self.remove(list(self.keys(close(encode_key(name))))):
            raise KeyError(name)

    def drop_some(self, name: str) -> bool:
        """Remove `DROPPED` leaves under a name if there are more than that; whether there were."""
        some = list(islice(self.keys(close(encode_key(name))), DROPPED + 1))
        return len(some) > DROPPED and self.remove(some[:-1])

    @changes(answer=AT_ONCE)
    def remove(self, keys: Sequence[bytes]) -> bool:
        """Remove what this replica has seen of these leaves, as one change; whether there was
        anything.
        """
        writes, removals = self.removal(key for key in keys if key in self.entries)
        if not writes and not removals:
            return False
        self.change(writes, removals, whole=len(writes) + len(removals) <= EVENTS_MAX)
        return True

    # Batches: see `batch.py`.

    @contextmanager
    def batch(self, caller: Callable[[], object] = lambda: None) -> Iterator[None]:
        """Let the changes in a `with` block happen as one, here and at every other replica. If the
        block ends with an exception, none of them happens.

        The block must not wait for anything. If it does, and the node has to work meanwhile,
        nothing in it happens, and a `CrdtError` says so. `ValueError`, and nothing happens, for a
        batch of more than `EVENTS_MAX` elements or `BYTES_MAX` bytes. A batch within another is
        a part of that. The deltas that the changes in it return are of no use.

        `caller` tells which task calls: changes of others are refused while the block lasts.
        """
        self._check_open()
        if self._attempt is not None:
            yield
            return
        block = Block()
        attempt = Attempt(block, caller)
        try:
            self._begin(attempt)
            yield
            self._end(attempt, keeps=True)
        except BaseException:
            self._end(attempt, keeps=False)
            raise

    @changes(answer=REFUSED)
    def _begin(self, attempt: Attempt) -> None:
        self.settle()
        attempt.context = self.context
        attempt.last = self.context._vector.get(self.replica, 0)
        self._attempt = attempt

    @changes(answer=REFUSED)
    def _end(self, attempt: Attempt, *, keeps: bool) -> None:
        """Undo the changes of a batch, and let them happen again, as one, if it `keeps` them."""
        writes: list[NewWrite] = []
        removals: list[bytes] = []
        if keeps:
            attempt.check()
            writes, removals = attempt.changes(self.entries)
        self._undo(attempt)
        if writes or removals:
            self.change(writes, removals, whole=True)

    @property
    def in_batch(self) -> bool:
        """Whether a batch is under way."""
        return self._attempt is not None

    def _undo(self, attempt: Attempt, *, goes_on: bool = False) -> None:
        """Undo what a batch has changed so far; to be called again if it is interrupted."""
        if self._attempt is not attempt:
            return
        if not attempt.waited:
            change = Change(attempt.context, attempt.last)
            for key, (entry, removals) in attempt.before.items():
                if entry:
                    change.leaves[key] = entry
                else:
                    change.gone.append(key)
                if removals:
                    change.removals[key] = removals
            self._make(change)
        attempt.waited = goes_on
        self._attempt = attempt if goes_on else None

    def abandon_batch(self) -> None:
        """Roll back a batch in which a program waits, so that the member can write."""
        if self._attempt is not None:
            attempt = self._attempt
            self._undo(attempt)
            attempt.waited = True

    def work(self) -> None:
        """The node works: a batch that is under way has waited."""
        attempt = self._attempt
        if attempt is not None:
            self._undo(attempt, goes_on=attempt.block() is not None)

    # Local events, which are noted for sending and for saving.

    def write(self, key: bytes, payload: Payload, stamp: int = 0) -> Event:
        """A local write."""
        base, replica, counter = self._base, self.replica, self._last + 1
        log = self.log.get(replica)
        if (
            base is None  # as after a join
            or log is None
            or self._unfinished is not None
            or self.frozen
            or self.limits is not None
            or key in self.extra
            or key in self.removals
            or key in self.ends.at
        ):
            return self._write(key, payload, stamp)
        entry = ((stamp, replica, counter, payload),)
        is_whole = self.context._baseline is NO_BASELINE
        replaced = () if is_whole else self.entries.get(key, ())
        event, order = (replica, counter, counter), self.order
        if self._attempt is not None:
            self._check_open()
            if self._attempt is None:  # it was undone just now
                return self._write(key, payload, stamp)
            self._attempt.before.setdefault(key, (self.entries.get(key, ()), ()))
            self.entries[key] = entry
            self.context._vector[replica] = self._last = counter
            self.hashes.changed[key] = None
            order.note(key)
            self.version += 1
            return entry, counter, base, replaced
        try:  # the same steps as those of a `Change`, in a third of the time
            self._unfinished = key, entry, counter, base
            self.entries[key] = entry
            self.context._vector[replica] = self._last = counter
            log[counter] = key
            for events in (self.unsaved, self.unsent):
                if spans := events.get(key):
                    append(spans, event)
                else:
                    events[key] = [event]
            self.hashes.changed[key] = None
            if key.startswith(INTERNAL_KEY_PREFIX):
                self.internal[key] = None
            if order.noted is not None:
                order.noted[key] = None
            self.version += 1
            self.on_write()
            self.on_change(key)
            self._unfinished = None
        except BaseException:
            self.settle()
            raise
        return entry, counter, base, replaced

    def _admit(self, writes: Sequence[NewWrite]) -> None:
        self._check_open()
        if self.limits is not None:
            self.limits.check(self.entries, writes)

    @contextmanager
    def unlimited(self) -> Iterator[None]:
        """Lift the write limits for a block, in which the member writes what the protocol needs."""
        limits, self.limits = self.limits, None
        try:
            yield
        finally:
            self.limits = limits

    def _all_keys(self) -> Collection[bytes]:
        self.guard()
        return self.entries.keys()

    def _check_open(self) -> None:
        if self.frozen:
            raise self.refusal(
                "this member has left the cluster: the change would reach no other member"
            )
        if self._attempt is not None:
            if self._attempt.block() is None:  # an interrupt came when its end was interrupted
                self._undo(self._attempt)
            else:
                self._attempt.check()

    # Changes happen as a whole: see `kernel.py`.

    def _make(self, change: Change) -> None:
        if change.first:
            self._note_events(change)
        super()._make(change)

    def _note_events(self, change: Change) -> None:
        """Note what a change with local events is for the log, or for the batch under way."""
        replica, events = self.replica, change.events
        for key, ((_, _, counter, _),) in change.leaves.items():
            events[key] = [(replica, counter, counter)]
        for counter, key in enumerate(change.gone, change.first + len(events)):
            events[key] = [(replica, counter, counter)]
            change.removals[key] = ((0, replica, counter, REMOVED),)
        if self._attempt is not None:
            for key in events:
                held = self.entries.get(key, ()), self.removals.get(key, ())
                self._attempt.before.setdefault(key, held)
            change.events = {}
        elif change.whole and len(events) > 1:
            change.batches = [(replica, change.first, change.first + len(events) - 1)]

    def _apply(self, change: Change) -> None:
        super()._apply(change)
        changed = dict.fromkeys(change.leaves)
        changed.update(dict.fromkeys(change.gone))
        if self.removals:
            for key in changed:
                self.removals.pop(key, None)
        self.removals.update(change.removals)
        changed.update(dict.fromkeys(change.events))
        self.hashes.changed.update(changed)
        for key, spans in change.events.items():
            if key.startswith(INTERNAL_KEY_PREFIX):
                self.internal[key] = None
            if not spans:
                self.unsaved.setdefault(key, spans)  # an empty one is replaced, and never changed
                continue
            add(self.unsaved, key, spans)
            if change.first:
                add(self.unsent, key, spans)
            self._log(key, spans)
        if self.changed_rights is not None and not change.first:
            for key in change.leaves:
                if self.schema.leaf_type(key) is BoundedCounter:
                    self.changed_rights[parse_key(key)[2]] = None
        for replica, first, last in change.batches:
            self.batches.add(replica, first, last)
            self._records.add_batch(replica, first, last)
        if change.comparison is not None or change.floor is not None:
            dead = filterfalse(self.shown, maybe_dead(change.leaves))
            self.unlogged.update(dict.fromkeys((*dead, *change.removals)))
        if change.comparison is not None:
            self.comparer.progress = change.comparison
        elif self.comparer.here is not None:
            self.comparer.here.update(changed)
            self._base = None  # so that each write is noted there
        if change.floor is not None:
            self._floor = union(self._floor, change.floor)
            self._records.floor_changed = True
        self.version += 1

    def _tell(self, change: Change) -> None:
        if change.first and change.events:
            self.on_write()
        for key in change.events:
            self.on_change(key)

    def _as_change(self, key: bytes, entry: Entry, counter: int, base: Base) -> Change:
        change = super()._as_change(key, entry, counter, base)
        change.events = {key: [(self.replica, counter, counter)]}
        return change

    def _draft(self) -> Self:
        self.work()
        return super()._draft()

    def _closed(self, key: bytes, spans: list[Span]) -> None:
        add(self._plan.events, key, spans)

    def _log(self, key: bytes, spans: list[Span]) -> None:
        for replica, low, high in spans:
            log = self.log.setdefault(replica, {})
            for counter in range(low, high + 1):
                log[counter] = key

    def _held(self, key: bytes) -> Entry:
        removals = self.removals.get(key)
        entry = self.entries.get(key, ())
        return tuple(sorted(entry + removals, reverse=True)) if removals else entry

    def _hold(self, key: bytes, entry: Entry) -> None:
        removals = tuple(write for write in entry if write[3] is REMOVED)
        if removals:
            self._plan.removals[key] = removals
            entry = tuple(write for write in entry if write[3] is not REMOVED)
        super()._hold(key, entry)

    @changes(answer=AT_ONCE)
    def join(self, fragment: Fragment) -> bool:
        """Join a message of a peer, which is never a whole state, unless it `lacks_batches`."""
        assert not fragment.complete
        self.work()
        if self.lacks_batches(fragment):
            return False
        self.clock.observe(stamps(fragment))
        if self.comparer.progress is not None:
            self.comparer.doubt_news(fragment)
        return super().join(fragment)

    def lacks_batches(self, fragment: Fragment) -> bool:
        """Whether a message needs a batch of which this replica would lack a part."""
        lacking = CausalContext(needed(fragment.batches).beyond(self.context))
        if not lacking:
            return False
        closed = CausalContext(span for _, spans in fragment.events() for span in spans)
        return not closed.covers(lacking)

    def _join_leaves(self, fragment: Fragment) -> bool:
        self._plan.batches = [
            (replica, first, last)
            for replica, first, last in fragment.batches
            if first < last and not self.context.holds(replica, first, last)
        ]
        return super()._join_leaves(fragment)

    def _forget(self, key: bytes) -> None:
        if key not in self.extra or not has_compact_record(self, key):
            add(self.unsaved, key, [])  # its record on disk has to shrink, or to go
        super()._forget(key)
        if key in self.hashes.hidden:
            self.hashes.changed[key] = None

    def take_unsent(self) -> dict[bytes, tuple[Span, ...]]:
        """The local events since the last call, by key."""
        self.work()
        self.settle()
        unsent, self.unsent = self.unsent, {}
        return {key: tuple(spans) for key, spans in unsent.items()}

    # The log is cut, and a replica that lacks what was cut compares all keys.

    def cut(self, stable: CausalContext) -> bool:
        """Forget `CUT_AT_ONCE` events that every replica has seen, with the tombstones that they
        leave; whether there are more.

        `stable` has to be causally stable: every replica has seen these events, and this one has
        every event that another made before it had seen them.
        """
        if self._attempt is not None:
            self.work()
            return False  # `stable` may have events that have not happened
        self.settle()
        self.batches.settle(stable)
        room = CUT_AT_ONCE
        for replica, low, high in CausalContext(stable.beyond(self._floor)).spans():
            if high > stable.seen(replica):
                continue  # beyond a gap
            log, last = self.log.get(replica), min(high, low + room - 1)
            for counter in range(low, last + 1):
                key = log.pop(counter, None) if log else None
                if key is not None:
                    self.history.append((replica, counter, key))
                    self._tidy(key, stable)
                    if key in self.batches and (first := self.batches.cut(key, replica, counter)):
                        self._records.delete_batch(replica, first)
            if not log:
                self.log.pop(replica, None)
            self._floor.add_span(replica, low, last)
            self._records.delete_log_entries((replica, low, last))
            room -= last - low + 1
            if not room:
                return True
        baseline = self.context.baseline
        if self._floor.baseline is not baseline and stable.baseline is baseline:
            self._floor.stand_on(baseline)
        if not self.unlogged or self.comparer.progress is not None:
            return False
        if not stable.covers(self._floor):
            return False
        for _ in range(min(room, len(self.unlogged))):
            self._tidy(self.unlogged.popitem()[0], stable)
        return bool(self.unlogged)

    @property
    def stable(self) -> CausalContext:
        """The events that all replicas have seen, as far as the log was cut. Never changed."""
        return self._floor.copy()

    # Baselines.

    def learn_baseline(self, baseline: Baseline) -> None:
        """Read messages that stand on this baseline from now on."""
        self.baselines.pop(baseline.id, None)
        self.baselines[baseline.id] = baseline
        for old in list(self.baselines)[:-BASELINES_MAX]:
            if old != self.context.baseline.id:
                del self.baselines[old]

    def stand_on(self, baseline: Baseline) -> bool:
        """Let the context stand on this baseline; False when it lacks some of its events."""
        draft = self._draft()
        if not draft.context.stand_on(baseline):
            return False
        self._accept(draft)
        self.learn_baseline(baseline)
        return True

    def read(self, data: bytes) -> Fragment:
        """A message of another store; `LacksBaseline` when its baseline is needed before, and
        `CrdtError` when it is malformed.
        """
        wanted = baseline_of(data)
        if wanted and wanted not in self.baselines:
            raise LacksBaseline("a message that stands on an unknown baseline")
        return decode_message(data, self.baselines[wanted] if wanted else NO_BASELINE)

    # Writes with a time to live: see `expiry.py`.

    def will_end(self, key: bytes, end: int) -> None:
        """The next local write of this key ends then."""
        self._check_open()
        super().will_end(key, end)

    def _hidden_by_time(self, key: bytes) -> None:
        super()._hidden_by_time(key)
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
        doubted: CausalContext = NOTHING,
    ) -> bool:
        """Drop the writes of a key that have ended, without an event, because every replica does so
        by itself; whether none is left. Unless `at_once`, those stay that some replica may not have
        seen: it would take them for removed, even if they have not ended by its clock. Also those
        that end after the time that it is for `certain`, and those that are `doubted`.
        """
        entry = self.entries.get(key, ())
        ended = [write for write in entry if type(write[3]) is Ended]
        dropped = [
            write
            for write in ended
            if (at_once or write[1:3] in self._floor)
            and write[3].end * TENTH <= certain
            and write[1:3] not in doubted
        ]
        if dropped:
            add(self.unsaved, key, [])
            self.hashes.changed[key] = None
            left = tuple(write for write in entry if write not in dropped)
            if left:
                self.entries[key] = left
            else:
                del self.entries[key]
            self._tidy(key, self._floor)
            if key not in self.entries:
                self.hashes.forget(key)
            if key.startswith(INTERNAL_KEY_PREFIX):
                self.internal[key] = None
        if len(dropped) < len(ended):
            return False
        self.ends.hidden.pop(key, None)
        return True

    def _tidy(self, key: bytes, stable: CausalContext) -> None:
        """Drop what is left of the dead writes of a key, if all of it is stable."""
        if key in self.extra:
            self.prune((key,))
        if key in self.removals:
            left = tuple(write for write in self.removals[key] if write[1:3] not in stable)
            if left:
                self.removals[key] = left
                return
            del self.removals[key]
            self.hashes.changed[key] = None
            add(self.unsaved, key, [])
        entry = self.entries.get(key)
        if (
            entry
            and key not in self.extra
            and not self.shown(key)
            and lasting(entry) is entry  # what has ended may be shown again: see `drop_ended`
            and stable.covers(dots(entry))
        ):
            if self.lanes is not None and self.schema.leaf_type(key) is PNCounter:
                # Only the owner of the lane knows that no later version of this part exists.
                *_, counter = walk(key, TYPES)
                self.lanes.tombstones.setdefault(lane_of(key[counter.end :]), {})[key] = None
                return
            del self.entries[key]
            self.hashes.changed[key] = None
            add(self.unsaved, key, [])

    def remove_tombstones(self, keys: Iterable[bytes]) -> None:
        """Remove those of these counter parts that are reset completely."""
        reset = [key for key in keys if key in self.entries and not self.shown(key)]
        if reset:
            self.change((), reset)

    # What a peer lacks.

    def missing(self, theirs: CausalContext) -> Missing:
        """The keys and events that a peer with the context `theirs` lacks, or the first of them."""
        self.work()
        return self.batches.missing(self.context, theirs)

    def position(self, seen: CausalContext) -> bytes:
        """What was seen until now, for `changed_since` of this store."""
        return encode(STORE, Fragment({}, seen), based=True)

    def changed_since(self, position: bytes, most: int) -> list[bytes] | None:
        """The keys that have changed since a position, in the order of their last changes by the
        same replica; None if they are more than `most`, or not known any more. `CrdtError` for
        bytes that are not a position.
        """
        try:
            seen = self.read(position).known
        except LacksBaseline:
            return None
        changed: dict[bytes, None] = {}
        cut = {(replica, counter): key for replica, counter, key in self.history}
        for replica, low, high in self.context.beyond(seen):
            log = self.log.get(replica, {})
            if high - low >= len(log) + len(cut):
                return None
            for counter in range(low, high + 1):
                key = log.get(counter) or cut.get((replica, counter))
                if key is None:
                    return None
                changed.pop(key, None)
                changed[key] = None
                if len(changed) > most:
                    return None
        return list(changed)

    def is_behind(self, theirs: CausalContext) -> bool:
        """Whether a peer with the context `theirs` lacks events that are not in the log any more.
        Then `missing` cannot help, and the peer has to compare all keys.
        """
        return bool(self._floor.common(CausalContext(self.context.beyond(theirs))))

    def leaf(self, key: bytes, spans: tuple[Span, ...]) -> tuple[Entry, Mark]:
        """A key as it is now, to be sent as the whole effect of these of its events."""
        entry = self._held(key)
        if (
            len(entry) == len(spans) == 1
            and entry[0][1:3] == spans[0][:2]
            and (spans[0][1] == spans[0][2])
        ):  # the usual case: the one event is the one write
            spans = ()
        ahead = self.extra.get(key)
        if not spans and not ahead:
            return entry, NO_MARK
        slots = tuple(CausalContext(spans).beyond(dots(entry))) if spans else ()
        return entry, Mark(slots, self._beyond(ahead) if ahead else NOTHING)

    def _beyond(self, ahead: CausalContext) -> CausalContext:
        """What an extra context has beyond that of all keys: many keys in a row share it."""
        version, known, beyond = self._ahead
        if version != self.version or known is not ahead:
            beyond = ahead.ahead_of(self.context)
            self._ahead = self.version, ahead, beyond
        return beyond

    def fragments(
        self, keys: Mapping[bytes, tuple[Span, ...]], size: int, *, compared: bool = False
    ) -> Iterator[tuple[list[bytes], bytes]]:
        """Messages of about `size` bytes with these keys, each with the events that it closes; and
        the keys that are in each. Those of a batch are in one, however large, unless the messages
        are for a replica that compares all keys.
        """
        self.work()
        groups, listed = [[key] for key in keys], dict[bytes, list[Span]]()
        if not compared:
            touched = {
                key: closing(*self.leaf(key, keys[key])) for key in keys if key in self.batches
            }
            if touched:
                groups = [[key] for key in keys if key not in touched]
                together, listed = self.batches.arrange(touched)
                groups += together
        always = self.batches.latest() if compared else self.batches.unclear()
        at, number = 0, 16
        while at < len(groups):
            part = groups[at : at + number]
            some = [*chain.from_iterable(part)]
            entries, marks = self._leaves(some, keys)
            needed = [batch for key in some for batch in listed.get(key, ())] if listed else []
            batches = sorted({*always, *needed})
            fragment = Fragment(entries, self.context, marks, batches=batches)
            data = encode(STORE, fragment, based=True)
            fitting = max(1, len(part) * size // len(data))  # as many would fill it
            if len(data) > size and len(part) > 1:
                number = min(fitting, len(part) - 1)
                continue
            if len(data) > MESSAGE_BYTES_MAX and len(some) > 1:
                groups[at : at + 1] = [[key] for key in some]
                listed = {key: batches for key, batches in listed.items() if key not in entries}
                continue
            yield some, data
            # A little less than would fill the next one: if it is too large, it is made again.
            at, number = at + len(part), max(1, fitting - fitting // 16)

    def _leaves(
        self, keys: Sequence[bytes], events: Mapping[bytes, tuple[Span, ...]]
    ) -> tuple[dict[bytes, Entry], dict[bytes, Mark]]:
        """The entries and the marks of a message with these keys."""
        entries = dict(zip(keys, map(self.entries.get, keys, repeat(())), strict=True))
        marks: dict[bytes, Mark] = {}
        removals, extra = self.removals, self.extra
        for key in keys:
            if events[key] or key in removals or key in extra or not entries[key]:
                entries[key], mark = self.leaf(key, events[key])
                if mark != NO_MARK or not entries[key]:
                    marks[key] = mark
                if not entries[key]:
                    del entries[key]
        return entries, marks

    def summary(self) -> bytes:
        """A message without leaves: this replica's context."""
        self.work()
        if self._summary[0] != self.version:
            seen = encode(STORE, Fragment({}, self.context), based=True)
            self._summary = self.version, seen
        return self._summary[1]

    def outline(self) -> bytes:
        """The same for a replica that compares all keys: it has to learn of the latest batches."""
        latest = self.batches.latest()
        if not latest:
            return self.summary()
        return encode(STORE, Fragment({}, self.context, batches=latest), based=True)

    def digest(self) -> str:
        """A hash, in hex, of all visible leaves and the context: equal exactly when these are.

        Extra contexts do not count: when a replica is lost with its last events, some peers keep an
        extra context of them for ever, and others never get one.
        """
        both = self.hashes.combined().to_bytes(16, "big") + self.context.fingerprint()
        return blake2b(both, digest_size=16).hexdigest()

    # Durability.

    @property
    def is_unsaved(self) -> bool:
        """Whether `take_records` would give any."""
        return bool(self.unsaved) or self._records.floor_changed

    def take_records(self, prefix: bytes = b"") -> list[Record]:
        """The changes since the last call, as records for `load` whose keys have this prefix. The
        caller has to save them in one transaction.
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
        """Drop the records that `take_records` would give, for a node without a disk."""
        self._records.discard()

    @changes(answer=AT_ONCE)
    def load(self, records: Mapping[bytes, bytes], prefix: bytes = b"") -> None:
        """Load the state that an earlier run saved, in the records whose keys have this prefix.
        `CrdtError`, and nothing changes, when they are malformed.
        """
        self._records.load(records, prefix)
        self.prune()
        if self.context.width > WIDE:
            self.stand_on(self.context.as_baseline())
