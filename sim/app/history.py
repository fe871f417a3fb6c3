"""Records what an application wrote in a simulated run, so that a failure can be explained.

The recorder wraps callbacks of each simulated node, and only reads the node's tables. It therefore
adds no task step and no trace event, and a real node has no code for it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import count
from operator import itemgetter
from threading import get_ident
from typing import Any

from coterie.crdt import CausalContext
from coterie.crdt.core.context import Dot
from coterie.crdt.core.expiry import EXPIRY_UNIT_NS, latest_value
from coterie.crdt.core.fragment import PAYLOAD, STAMP, Entry, Payload, dot_of
from coterie.crdt.core.kernel import Change, Kernel
from coterie.crdt.core.keys import after_prefix, decode_key
from coterie.crdt.core.paths import walk
from coterie.crdt.core.schema import TYPES
from coterie.crdt.core.values import DELETED, REMOVED, expiry_of, key_to_element, value_of
from coterie.crdt.store.formats import INTERNAL_KEY_PREFIX
from coterie.gossip import Peer
from coterie.gossip.coordination.presence import PresenceEntry
from coterie.gossip.sharding.names import MAP_PREFIX_BYTES
from coterie.gossip.sharding.operations import Operation
from coterie.gossip.sharding.reads import ShardKey, ShardReadResult
from coterie.gossip.sharding.shard_numbers import shard_of
from coterie.sim.app.reads import Reads
from coterie.sim.app.retention import EventLog, hash_value, remember, shorten
from coterie.sim.app.wording import abbreviate
from coterie.sim.app.writes import (
    COUNTERS,
    NO_KEY,
    AppWrite,
    Note,
    Path,
    Place,
    mark_lost_writes,
    prefixes,
)
from coterie.sim.environment.trace import NO_INDEX, Kind, Record, Trace

ROUTINE_EVENTS = (Kind.DELIVER, Kind.LOSE, Kind.REFUSE, Kind.BOUNCE, Kind.PERSIST, Kind.MEMBER)

MAX_WRITES = 10_000
MAX_NOTES = 2000
MAX_REMOVED_KEYS = 16


@dataclass(slots=True)
class Process:
    """A running node."""

    peer: Peer
    name: str
    recorded: int = 0
    """The counter of the latest update that has been recorded."""
    seen: tuple[int, CausalContext] = field(default_factory=lambda: (-1, CausalContext()))
    """The store's `join_count`, and a copy of its context from that time."""
    read_stamps: dict[bytes, int] = field(default_factory=dict)
    """The timestamps of the sharded entries that it has read, and not written since."""
    replaced: dict[bytes, Entry] = field(default_factory=dict)
    """What the keys of the current update held before."""
    removals: list[Place] = field(default_factory=list)
    """What the current call or batch resets or deletes as a whole."""
    is_committing_batch: bool = False
    is_applying_membership: bool = False

    @contextmanager
    def removing(self, place: Place) -> Iterator[None]:
        """Record the keys that the block removes from `place` as one operation."""
        self.removals.append(place)
        try:
            yield
        except BaseException:
            self.removals.pop()
            raise
        if not self.peer.store.in_batch:
            self.removals.clear()


@dataclass(slots=True)
class Exit:
    """What remains of a process that has ended."""

    name: str
    how: str
    at: int
    saved: CausalContext
    """The updates that were on its disk."""
    has_disk: bool = True
    """Whether that disk still exists."""


@dataclass(eq=False, slots=True)
class ShardCall:
    """A call that writes to a sharded map. Another member may execute the write."""

    node: str
    read_stamp: int | None
    write: AppWrite | None = None
    has_failed: bool = False


class History(Trace):
    """The trace of a run, together with its faults, its writes and its final values."""

    def __init__(self, clock: Callable[[], int], *, keep: bool) -> None:
        super().__init__(keep=keep)
        self._clock = clock
        self.events: list[tuple[int, Record]] = []
        """The faults and starts, each with its position in the trace."""
        self.write_log = EventLog[AppWrite](MAX_WRITES)
        self.notes = EventLog[Note](MAX_NOTES)
        self.reads = Reads()
        self.ended_at: int | None = None
        """When `finish` was first called. Nothing is recorded afterwards."""
        self.values: dict[str, dict[Place, Any]] = {}
        """The written values of each running node at that time."""
        self.exits: dict[str, Exit] = {}
        """The processes that ended before that time, by replica."""
        self.on_next_write: dict[str, Callable[[], object]] = {}
        """For some nodes, a function to call once, during the node's next write."""
        self._processes: dict[str, Process] = {}
        """The running processes, by replica."""
        self._thread = get_ident()
        self._order = count()
        self._shard_callers: dict[tuple[bytes, bytes], list[ShardCall]] = {}
        """The calls whose writes have not been executed, by key and hash of the value."""
        self._last_shard_write: dict[tuple[bytes, bytes], AppWrite] = {}
        self._shard_writes: dict[tuple[bytes, int], None] = {}
        self._survivors: set[Dot] = set()
        """The writes that every running node shows at the end."""

    @property
    def writes(self) -> list[AppWrite]:
        """The writes that are still kept, in order."""
        return list(self.write_log)

    def record(
        self,
        at: int,
        kind: Kind,
        node: int = NO_INDEX,
        peer: int = NO_INDEX,
        payload: bytes = b"",
        cause: int = NO_INDEX,
    ) -> int:
        """Add an event to the trace, and keep it unless it is routine."""
        if kind not in ROUTINE_EVENTS and self.ended_at is None:
            self.events.append((self.length, Record(at, kind, node, peer, payload, cause)))
        return super().record(at, kind, node, peer, payload, cause)

    # Processes.

    def attach(self, name: str, peer: Peer) -> None:
        """Record the writes and elections of the process that has just started on node `name`."""
        if self.ended_at is not None:
            return
        store = peer.store
        replicas = peer.rebalancer.replicas
        shards = peer.shard_coordinator
        process = Process(peer, name, store.last_counter)
        self._processes[store.replica] = process
        store.set_callbacks(on_write=partial(self._on_write, process, store.on_write))
        for component, method, wrapper in (
            (store, "write", _before_write),
            (store, "_record_local_dots", _before_change),
            (store, "_end_batch", _on_batch_end),
            (peer, "drop", _on_drop),
            (peer.components.presences, "_apply_membership", _on_membership),
            (peer.components.presences, "_update_index", self._on_presence),
            (shards, "put", self._on_shard_request),
            (shards, "get", self._on_shard_read),
            (shards.reader, "get_local", self._on_local_shard_read),
            (replicas, "write", self._on_shard_write),
            (peer.elections, "campaign", self._on_campaign),
        ):
            setattr(component, method, partial(wrapper, process, getattr(component, method)))

    def process_of(self, store: Kernel | None) -> Process | None:
        """Return the process that owns `store`, if it is being recorded."""
        process = None if store is None else self._processes.get(store.replica)
        return process if process is not None and process.peer.store is store else None

    def on_stopped(self, name: str, how: str) -> None:
        """Record `how` the current process of node `name` has ended, and release its store."""
        for replica, process in list(self._processes.items()):
            if process.name == name:
                saved = process.peer.components.persistence.committed_context or CausalContext()
                self.exits[replica] = Exit(name, how, self._clock(), saved)
                del self._processes[replica]

    def on_disk_lost(self, name: str) -> None:
        """Record that the disk of node `name` has been replaced."""
        for ended in self.exits.values():
            ended.has_disk &= ended.name != name

    def on_read(self, path: Path) -> None:
        """Record that the calling task reads `path`."""
        if self._processes and get_ident() == self._thread:
            self.reads.add(path, self._clock())

    # Writes.

    def _on_write(self, process: Process, notify: Callable[[], None]) -> None:
        store = process.peer.store
        first = process.recorded + 1
        process.recorded = store.last_counter
        operations = self._group_by_operation(process, first)
        # In a batch, a write to a place that is also removed must have followed the removal.
        for place, is_whole in sorted(operations, key=itemgetter(1), reverse=True):
            dots = operations[place, is_whole]
            if write := self._to_write(process, place, dots, is_whole=is_whole):
                write.batch = (store.replica, first) if process.is_committing_batch else None
                self._add(write)
        process.replaced = {}
        notify()

    def _group_by_operation(
        self, process: Process, first: int
    ) -> dict[tuple[Place, bool], dict[bytes, Dot]]:
        """Return the keys and dots of the updates of `process`, from the counter `first` on.

        One operation can change many keys, such as all parts of a counter. An operation is
        identified by its place, and by whether it removes that place as a whole.
        """
        store = process.peer.store
        if not self.process_of(store):
            return {}
        log = store.log.get(store.replica, {})
        operations: dict[tuple[Place, bool], dict[bytes, Dot]] = {}
        removals = {place.names: place for place in process.removals}
        for counter in range(first, process.recorded + 1):
            key = log.get(counter)
            if key is not None and not key.startswith(INTERNAL_KEY_PREFIX):
                place = _place_of(key)
                enclosing = [removals[path] for path in prefixes(place.names) if path in removals]
                is_whole = bool(enclosing) and not store.is_visible(key)
                operation = enclosing[0] if is_whole else place, is_whole
                operations.setdefault(operation, {})[key] = store.replica, counter
        return operations

    def _to_write(
        self, process: Process, place: Place, dots: dict[bytes, Dot], *, is_whole: bool
    ) -> AppWrite | None:
        """Return the operation that has changed the keys in `dots`, or None for housekeeping."""
        store = process.peer.store
        key, dot = next(iter(dots.items()))
        if process.seen[0] != store.join_count:
            process.seen = store.join_count, store.context.copy()
        stamp, payload = next(
            ((w[STAMP], w[PAYLOAD]) for w in store.writes_of(key) if dot_of(w) == dot), (0, REMOVED)
        )
        if stamp and any(old[STAMP] == stamp for old in process.replaced.get(key, ())):
            # The node has only corrected an expiry time.
            return None
        write = self._new_write(process.name, place, DELETED, stamp, dot, process.seen[1], key)
        is_past_deadline = any(map(key.startswith, store.hidden.names))
        write.is_expiry = is_past_deadline and not is_whole and not store.is_visible(key)
        if place.kind in COUNTERS:
            write.key = key[: list(walk(key, TYPES))[-1].end]
            for part in dots:
                write.amount += _part_total(place.kind, store.live_writes(part))
                write.amount -= _part_total(place.kind, process.replaced.get(part, ()))
        if is_whole:
            write.is_removal = True
            write.removed = tuple(sorted(dots)[:MAX_REMOVED_KEYS])
        elif place.kind in COUNTERS:
            if not write.amount:
                # The write has only transferred rights, or has moved or collected a part.
                return None
            write.value = _read(process.peer, place, write.key)
        elif payload is REMOVED:
            write.is_removal = True
        else:
            write.value = shorten(value_of(payload))
            write.ttl = _ttl(payload, process.peer)
        return write

    def _new_write(self, node: str, *fields: Any) -> AppWrite:
        return AppWrite(self._clock(), self.length, next(self._order), node, *fields)

    def _add(self, write: AppWrite) -> None:
        self.write_log.add(write)
        if (callback := self.on_next_write.pop(write.node, None)) is not None:
            callback()

    def _on_shard_request(
        self, process: Process, put: Callable[..., Any], *arguments: Any, **options: Any
    ) -> Any:
        if options.get("operation") is not Operation.PUT or "on_done" in options:
            # An atomic operation or a restore. Its write is attributed to the executor.
            return put(*arguments, **options)
        _shard, key, value, *_, on_done = arguments
        request = key, hash_value(value)
        call = ShardCall(process.name, process.read_stamps.pop(key, None))
        # A call that has failed can still be executed, but a waiting call is more likely.
        callers = [each for each in self._shard_callers.get(request, ()) if not each.has_failed]
        remember(self._shard_callers, request, [*callers, call], MAX_WRITES)

        def record(error: object, *rest: Any) -> object:
            call.has_failed = isinstance(error, Exception)
            if call.write is not None:
                call.write.is_unconfirmed = call.has_failed
            elif not call.has_failed and call in self._shard_callers.get(request, ()):
                self._shard_callers[request].remove(call)
                # An executor merges the writes that have the same value and the same timestamp.
                last = self._last_shard_write.get(request)
                if last and self.ended_at is None:
                    write = replace(last, node=call.node, order=next(self._order))
                    write.read_stamp = call.read_stamp
                    write.is_unconfirmed = False
                    self._add(write)
            return on_done(error, *rest)

        return put(*arguments[:-1], record, **options)

    def _on_shard_read(self, process: Process, get: Callable[..., Any], *arguments: Any) -> Any:
        *others, on_done = arguments

        def record(results: dict[ShardKey, ShardReadResult], at: int) -> None:
            for (_, key), result in results.items():
                remember(process.read_stamps, key, result.stamp)
            on_done(results, at)

        return get(*others, record)

    def _on_local_shard_read(
        self, process: Process, get: Callable[[int, bytes], Any], shard_id: int, key: bytes
    ) -> Any:
        # If the local replica cannot answer, a remote read follows and replaces the timestamp.
        if (replica := process.peer.rebalancer.replicas.by_shard.get(shard_id)) is not None:
            remember(process.read_stamps, key, replica.shard.latest(key)[0])
        return get(shard_id, key)

    def _on_shard_write(
        self,
        process: Process,
        write: Callable[[int, bytes, Payload, int], Entry],
        shard_id: int,
        key: bytes,
        payload: Payload,
        stamp: int,
    ) -> Entry:
        replaced = write(shard_id, key, payload, stamp)
        value = value_of(payload)
        request = key, hash_value(value)
        callers = self._shard_callers.get(request)
        # A retry may be executed by a second member, and expiry rewrites entries with their stamps.
        if (callers or (key, stamp) not in self._shard_writes) and self.ended_at is None:
            remember(self._shard_writes, (key, stamp), None, MAX_WRITES)
            names = (each.peer.shard_names.by_prefix for each in self._processes.values())
            prefix = key[:MAP_PREFIX_BYTES]
            name = next((known[prefix] for known in names if prefix in known), "?")
            place = Place("sharded map", (name,), decode_key(key[MAP_PREFIX_BYTES:]))
            call = callers.pop(0) if callers else ShardCall(process.name, None)
            if not callers:
                self._shard_callers.pop(request, None)
            shard = process.peer.rebalancer.replicas.by_shard[shard_id].shard
            fields = shorten(value), stamp, shard.last_dot(key), shard.seen.copy(), key
            call.write = self._new_write(call.node, place, *fields)
            call.write.ttl = _ttl(payload, process.peer)
            call.write.read_stamp = call.read_stamp
            call.write.is_unconfirmed = call.has_failed
            remember(self._last_shard_write, request, call.write)
            self._add(call.write)
        return replaced

    # Notes.

    def add_note(self, process: Process, place: Place, text: str) -> None:
        """Record that `process` does what `text` says, unless it has ended."""
        if self.process_of(process.peer.store):
            order = next(self._order)
            self.notes.add(Note(self._clock(), self.length, order, process.name, place, text))

    def _on_presence(
        self,
        process: Process,
        update: Callable[..., None],
        key: str,
        old: PresenceEntry | None,
        new: PresenceEntry | None,
    ) -> None:
        update(key, old, new)
        stored = new or old
        replica = key.partition("/")[0]
        owner = self._processes.get(replica) or self.exits.get(replica)
        if stored is None or owner is None or stored.topic.startswith("\0"):
            return
        entry = key_to_element(stored.entry)
        subject = f"{abbreviate(entry)} in the presence {abbreviate(stored.topic)}"
        place = Place("presence", (stored.topic,), repr(entry))
        if process.is_applying_membership:
            change = "alive, and sees" if new else "gone, and no longer sees"
            self.add_note(process, place, f"considers {owner.name} {change} its {subject}")
        elif owner is process:
            self.add_note(process, place, f"{'now has' if new else 'no longer has'} {subject}")

    def _on_campaign(
        self,
        process: Process,
        campaign: Callable[..., Any],
        *arguments: Any,
        notify: Callable[[], None],
        **options: Any,
    ) -> Any:
        def on_change() -> None:
            if candidacy.term is not None:
                text = f"becomes the leader of {candidacy.name!r}"
                if candidacy.end_reason:
                    text = f"stops leading {candidacy.name!r}: {candidacy.end_reason}"
                self.add_note(process, Place("leader", (candidacy.name,)), text)
            notify()

        candidacy = campaign(*arguments, notify=on_change, **options)
        return candidacy

    # The end of the run.

    def finish(self) -> None:
        """Stop recording, and keep what the nodes have now. Later calls have no effect."""
        if self.ended_at is not None:
            return
        self.ended_at = self._clock()
        # The clusters of one run share their names. The process that started last counts.
        processes = sorted(self._processes.values(), key=lambda each: each.name)
        running = {each.name: each.peer for each in processes}
        stopped = {each.name: each for each in self.exits.values() if each.name not in running}
        writes = [write for write in self.writes if write.place.kind != "sharded map"]
        keys = {write.place: write.key for write in writes if write.place.kind != "ormap"}
        surviving = CausalContext()
        for name, peer in running.items():
            surviving.merge(peer.store.context)
            self.values[name] = {place: _read(peer, place, key) for place, key in keys.items()}
        for ended in stopped.values():
            if ended.has_disk:
                surviving.merge(ended.saved)
        for key in keys.values():
            entries = [peer.store.entries.get(key) for peer in running.values()]
            if all(entries) and len(dots := {dot_of(each[0]) for each in entries if each}) == 1:
                self._survivors |= dots
        self._read_presence(running)
        self._read_shards(running, are_all_running=not stopped)
        for write in writes:
            if write.dot not in surviving and write.dot[0] in self.exits:
                write.destroyed_by = self._cause_of_loss(write)
        # The stores may be large, and a failure's traceback keeps the history alive.
        self._processes.clear()

    def _read_presence(self, running: dict[str, Peer]) -> None:
        presences = {name: peer.components.presences for name, peer in running.items()}
        for topic in sorted({topic for each in presences.values() for topic in each.topics()}):
            if not topic.startswith("\0"):
                for name, each in presences.items():
                    self.values[name][Place("presence", (topic,))] = each.entries(topic)

    def _read_shards(self, running: dict[str, Peer], *, are_all_running: bool) -> None:
        """Give each node the entry that it would read, and mark the writes that none has."""
        for write in self.writes:
            if write.place.kind != "sharded map":
                continue
            shards = {
                name: replica.shard
                for name, peer in running.items()
                if (replica := peer.rebalancer.replicas.by_shard.get(shard_of(write.key)))
            }
            entries = {name: shard.lookup(write.key) for name, shard in shards.items()}
            latest = max(entries.values(), key=itemgetter(0), default=(0, DELETED))
            for name, values in self.values.items():
                reader = running[name].shard_coordinator.reader
                is_local = reader.get_local(shard_of(write.key), write.key) is not None
                values[write.place] = (entries[name] if is_local else latest)[1]
            is_held = any(write.dot in shard.seen for shard in shards.values())
            # The disk of a stopped node may have any replica.
            if are_all_running and self.exits and not is_held:
                write.destroyed_by = "the loss of its replicas"

    def _cause_of_loss(self, write: AppWrite) -> str:
        ended = self.exits[write.dot[0]]
        if write.has_expired(ended.at):
            return ""
        if write.dot in ended.saved:
            return f"the loss of {write.node}'s disk"
        return f"the {ended.how} of {write.node}"

    def mark_lost_writes(self) -> None:
        """Mark the writes over which a concurrent write has prevailed."""
        mark_lost_writes(self.writes, self._survivors)


def _before_write(
    process: Process, write: Callable[..., Any], key: bytes, payload: Payload, stamp: int = 0
) -> Any:
    process.replaced = {key: process.peer.store.live_writes(key)}
    return write(key, payload, stamp)


def _before_change(
    process: Process, record: Callable[..., None], change: Change, removed: list[bytes]
) -> None:
    store = process.peer.store
    process.replaced = {key: store.live_writes(key) for key in (*change.leaves, *removed)}
    record(change, removed)


def _on_batch_end(process: Process, end: Callable[..., None], batch: Any, *, commit: bool) -> None:
    process.is_committing_batch = True
    try:
        end(batch, commit=commit)
    finally:
        process.is_committing_batch = False
        process.removals.clear()


def _on_drop(process: Process, drop: Callable[[str], None], name: str) -> None:
    with process.removing(Place("ormap", (name,))):
        drop(name)


def _on_membership(process: Process, apply: Callable[[], None]) -> None:
    process.is_applying_membership = True
    apply()
    process.is_applying_membership = False


def _read(peer: Peer, place: Place, key: bytes) -> Any:
    """Return the value of `place` on `peer`, or `DELETED`. A real read could expire a name."""
    store = peer.store
    if place.kind in COUNTERS:
        parts = store.key_index.range_with_overdue(key, after_prefix(key))
        return sum(_part_total(place.kind, store.entries[part]) for part in parts)
    entry = store.entries.get(key, ())
    if entry and place.kind == "mvregister":
        return [write[PAYLOAD] for write in entry]
    return latest_value(entry, store.clock)


def _ttl(payload: Payload, peer: Peer) -> float:
    """Return the lifetime of a write in seconds, or 0. An expiry time is rounded up."""
    if not expiry_of(payload):
        return 0
    remaining = expiry_of(payload) * EXPIRY_UNIT_NS - peer.store.clock.time()
    return max(1, remaining // EXPIRY_UNIT_NS) / 10


def _place_of(key: bytes) -> Place:
    steps = list(walk(key, TYPES))
    last = steps[-1]
    names = tuple(decode_key(step.name) for step in steps)
    kind = last.kind.NAME
    if kind == "map":
        return Place(kind, names, decode_key(key[last.end :]))
    # `1`, `1.0` and `True` are distinct elements, although they are equal.
    return Place(kind, names, repr(key_to_element(key[last.end :])) if kind == "set" else NO_KEY)


def _part_total(kind: str, entry: Entry) -> int:
    """Return what one writer's part adds to a counter."""
    payloads: list[Any] = [write[PAYLOAD] for write in entry]
    if kind == "gcounter" or not payloads:
        return int(max(payloads, default=0))
    # The totals of increments and decrements come first. A `counter` then has the reset amounts.
    signs = (1, -1, -1, 1) if kind == "counter" else (1, -1)
    return sum(sign * max(each[field] for each in payloads) for field, sign in enumerate(signs))
