"""Records what an application wrote in a simulated run, so that a failure can be explained.

The recorder wraps callbacks of each simulated node, and only reads the node's tables. It therefore
adds no task step and no trace event, and a real node has no code for it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from hashlib import blake2b
from operator import itemgetter
from typing import Any, NamedTuple

from coterie.crdt import CausalContext
from coterie.crdt.core.context import Dot
from coterie.crdt.core.expiry import EXPIRY_UNIT_NS
from coterie.crdt.core.fragment import PAYLOAD, STAMP, Entry, Payload, dot_of
from coterie.crdt.core.keys import decode_key
from coterie.crdt.core.paths import walk
from coterie.crdt.core.schema import TYPES
from coterie.crdt.core.values import DELETED, REMOVED, expiry_of, key_to_element, pack, value_of
from coterie.crdt.store.formats import INTERNAL_KEY_PREFIX
from coterie.crdt.types.shard import Shard
from coterie.gossip import Peer
from coterie.gossip.sharding.names import MAP_PREFIX_BYTES
from coterie.gossip.sharding.operations import Operation
from coterie.gossip.sharding.reads import ShardKey, ShardReadResult
from coterie.sim.app.writes import COUNTERS, NO_KEY, AppWrite, Place, mark_lost_writes
from coterie.sim.environment.trace import NO_INDEX, Kind, Record, Trace

DATAGRAMS_AND_COMMITS = (Kind.DELIVER, Kind.LOSE, Kind.REFUSE, Kind.BOUNCE, Kind.PERSIST)

KEPT_CHARACTERS = 100
"""How much of each end of a long string is recorded. An explanation shows less than this."""


class Note(NamedTuple):
    """A change of leadership."""

    at: int
    position: int
    node: str
    text: str


@dataclass(slots=True)
class Process:
    """One run of a node."""

    peer: Peer
    name: str
    recorded: int = 0
    """The counter of the latest update that has been recorded."""
    seen: tuple[int, CausalContext] = field(default_factory=lambda: (-1, CausalContext()))
    """The store's `join_count`, and a copy of its context from that time."""
    end: str = ""
    """How the process ended, or "" while it runs."""
    ended_at: int = 0
    saved: CausalContext = field(default_factory=CausalContext)
    """The updates that were on its disk when it ended."""
    has_disk: bool = True
    """Whether the process's disk still exists."""
    read_stamps: dict[bytes, int] = field(default_factory=dict)
    """The timestamps of the sharded entries that it has read, and not written since."""


class History(Trace):
    """The trace of a run, together with its faults, its writes and its final values."""

    def __init__(self, clock: Callable[[], int], *, keep: bool) -> None:
        super().__init__(keep=keep)
        self._clock = clock
        self.events: list[tuple[int, Record]] = []
        """The faults, starts and membership events, each with its position in the trace."""
        self.writes: list[AppWrite] = []
        self.notes: list[Note] = []
        self.ended_at: int | None = None
        """When `finish` was first called. Nothing is recorded afterwards."""
        self.values: dict[str, dict[Place, Any]] = {}
        """The written values of each running node at that time."""
        self.crashes: dict[str, tuple[str, int]] = {}
        """The node and the time of each crash before that time, by the replica of the process."""
        self.on_next_write: dict[str, Callable[[], object]] = {}
        """For some nodes, a function to call once, during the node's next write."""
        self._processes: dict[str, Process] = {}
        """Every process of the run, by its replica."""
        self._keys: dict[Place, dict[bytes, None]] = {}
        """The store keys of each place. Only a counter has several, one for each writer."""
        self._totals: dict[bytes, list[tuple[AppWrite, int]]] = {}
        """The writes to each part of a counter, with the part's total."""
        self._shard_callers: dict[tuple[bytes, bytes], list[tuple[str, int | None]]] = {}
        """The node and the `read_stamp` of the unexecuted sharded writes, by key and hash."""
        self._last_shard_write: dict[tuple[bytes, bytes], AppWrite] = {}
        self._shard_writes: set[tuple[bytes, int]] = set()
        self._shard_keys: dict[Place, tuple[int, bytes]] = {}
        self._survivors: set[Dot] = set()
        """The writes that every running node shows at the end."""

    def record(
        self,
        at: int,
        kind: Kind,
        node: int = NO_INDEX,
        peer: int = NO_INDEX,
        payload: bytes = b"",
        cause: int = NO_INDEX,
    ) -> int:
        """Add an event to the trace, and keep it unless it is a datagram or a commit."""
        if kind not in DATAGRAMS_AND_COMMITS and self.ended_at is None:
            self.events.append((self.length, Record(at, kind, node, peer, payload, cause)))
        return super().record(at, kind, node, peer, payload, cause)

    # Processes.

    def attach(self, name: str, peer: Peer) -> None:
        """Record the writes and elections of the process that has just started on node `name`."""
        store, replicas, shards = peer.store, peer.rebalancer.replicas, peer.shard_coordinator
        process = self._processes[store.replica] = Process(peer, name, store.last_counter)
        store.set_callbacks(on_write=partial(self._on_write, process, store.on_write))
        for component, method, wrapper in (
            (shards, "put", self._on_shard_request),
            (shards, "get", self._on_shard_read),
            (shards.reader, "get_local", self._on_local_shard_read),
            (replicas, "write", self._on_shard_write),
            (peer.elections, "campaign", self._on_campaign),
        ):
            setattr(component, method, partial(wrapper, process, getattr(component, method)))

    def on_stopped(self, name: str, how: str) -> None:
        """Record `how` the current process of node `name` has ended."""
        for process in self._processes.values():
            if process.name == name and not process.end:
                process.end, process.ended_at = how, self._clock()
                process.saved = (
                    process.peer.components.persistence.committed_context or process.saved
                )

    def on_disk_lost(self, name: str) -> None:
        """Record that the disk of node `name` has been replaced."""
        for process in self._processes.values():
            process.has_disk &= process.name != name

    # Writes.

    def _on_write(self, process: Process, notify: Callable[[], None]) -> None:
        store = process.peer.store
        log, first = store.log.get(store.replica, {}), process.recorded + 1
        process.recorded = store.last_counter
        for counter in range(first, process.recorded + 1) if self.ended_at is None else ():
            key = log.get(counter)
            if key is not None and not key.startswith(INTERNAL_KEY_PREFIX):
                self._record_write(process, key, (store.replica, counter))
        notify()

    def _record_write(self, process: Process, key: bytes, dot: Dot) -> None:
        store, place = process.peer.store, _place_of(key)
        if process.seen[0] != store.join_count:
            process.seen = store.join_count, store.context.copy()
        self._keys.setdefault(place, {})[key] = None
        stamp, payload = next(
            ((w[STAMP], w[PAYLOAD]) for w in store.writes_of(key) if dot_of(w) == dot), (0, REMOVED)
        )
        value = DELETED if payload is REMOVED or payload is DELETED else payload
        write = self._new_write(process.name, place, value, stamp, dot, process.seen[1])
        write.is_removal = payload is REMOVED
        is_past_deadline = any(map(key.startswith, store.hidden.names))
        write.is_expiry = is_past_deadline and value is DELETED
        write.ttl = _ttl(payload, stamp)
        if place.kind in COUNTERS:
            earlier = self._totals.setdefault(key, [])
            before = next((total for w, total in reversed(earlier) if write.has_seen(w)), 0)
            after = _part_total(place.kind, store.entries.get(key, ()))
            earlier.append((write, after))
            write.value = after - before, self._read(process.peer, place)
            write.is_expiry = is_past_deadline and not after
            if after == before:
                # The write has only transferred rights, or has reset an empty part.
                return
        elif value is not DELETED:
            write.value = _shorten(value_of(value))
        self._add(write)

    def _new_write(self, node: str, *fields: Any) -> AppWrite:
        return AppWrite(self._clock(), self.length, node, *fields)

    def _add(self, write: AppWrite) -> None:
        self.writes.append(write)
        if (callback := self.on_next_write.pop(write.node, None)) is not None:
            callback()

    def _on_shard_request(
        self, process: Process, put: Callable[..., Any], *arguments: Any, **options: Any
    ) -> Any:
        if options.get("operation") is not Operation.PUT or "on_done" in options:
            # An atomic operation or a restore. Its write is attributed to the executor.
            return put(*arguments, **options)
        _shard, key, value, *_, on_done = arguments
        request = key, _hash(value)
        caller = process.name, process.read_stamps.pop(key, None)
        self._shard_callers.setdefault(request, []).append(caller)

        def record(error: object, *rest: Any) -> object:
            if caller in self._shard_callers[request]:
                self._shard_callers[request].remove(caller)
                # An executor merges the writes that have the same value and the same timestamp.
                last = self._last_shard_write.get(request)
                if last and error is None and self.ended_at is None:
                    self._add(replace(last, node=process.name, read_stamp=caller[1]))
            return on_done(error, *rest)

        return put(*arguments[:-1], record, **options)

    def _on_shard_read(self, process: Process, get: Callable[..., Any], *arguments: Any) -> Any:
        *others, on_done = arguments

        def record(results: dict[ShardKey, ShardReadResult], at: int) -> None:
            process.read_stamps.update((key, each.stamp) for (_, key), each in results.items())
            on_done(results, at)

        return get(*others, record)

    def _on_local_shard_read(
        self, process: Process, get: Callable[[int, bytes], Any], shard_id: int, key: bytes
    ) -> Any:
        # If the local replica cannot answer, a remote read follows and replaces the timestamp.
        if (replica := process.peer.rebalancer.replicas.by_shard.get(shard_id)) is not None:
            process.read_stamps[key] = replica.shard.latest(key)[0]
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
        request = key, _hash(value)
        callers = self._shard_callers.get(request)
        # A retry may be executed by a second member, and expiry rewrites entries with their stamps.
        if (callers or (key, stamp) not in self._shard_writes) and self.ended_at is None:
            self._shard_writes.add((key, stamp))
            names = (each.peer.shard_names.by_prefix for each in self._processes.values())
            prefix = key[:MAP_PREFIX_BYTES]
            name = next((known[prefix] for known in names if prefix in known), "?")
            place = Place("sharded map", (name,), decode_key(key[MAP_PREFIX_BYTES:]))
            self._shard_keys[place] = shard_id, key
            node, read_stamp = callers.pop(0) if callers else (process.name, None)
            shard = process.peer.rebalancer.replicas.by_shard[shard_id].shard
            dot, ttl = shard.last_dot(key), _ttl(payload, stamp)
            fields = _shorten(value), stamp, dot, shard.seen.copy(), ttl
            self._last_shard_write[request] = self._new_write(node, place, *fields, read_stamp)
            self._add(self._last_shard_write[request])
        return replaced

    def _on_campaign(
        self,
        process: Process,
        campaign: Callable[..., Any],
        *arguments: Any,
        notify: Callable[[], None],
        **options: Any,
    ) -> Any:
        def on_change() -> None:
            if candidacy.term is not None and not process.end and self.ended_at is None:
                text = f"becomes the leader of {candidacy.name!r}"
                if candidacy.end_reason:
                    text = f"stops leading {candidacy.name!r}: {candidacy.end_reason}"
                self.notes.append(Note(self._clock(), self.length, process.name, text))
            notify()

        candidacy = campaign(*arguments, notify=on_change, **options)
        return candidacy

    # The end of the run.

    def finish(self) -> None:
        """Stop recording, and keep what the nodes have now. Later calls have no effect."""
        if self.ended_at is not None:
            return
        self.ended_at = self._clock()
        latest = {process.name: process for process in self._processes.values()}
        surviving = CausalContext()
        for name, process in sorted(latest.items()):
            peer = process.peer
            if not process.end:
                surviving.merge(peer.store.context)
                self.values[name] = {place: self._read(peer, place) for place in self._keys}
            elif process.has_disk:
                surviving.merge(process.saved)
        running = {name: latest[name].peer for name in self.values}
        for key, *_ in self._keys.values():
            entries = [peer.store.entries.get(key) for peer in running.values()]
            if all(entries) and len(dots := {dot_of(each[0]) for each in entries if each}) == 1:
                self._survivors |= dots
        self._read_presence(running)
        self._read_shards(running, are_all_running=len(running) == len(latest))
        for write in self.writes:
            if write.place in self._keys and write.dot not in surviving:
                write.destroyed_by = self._cause_of_loss(write)
        for replica, process in self._processes.items():
            if process.end == "crash":
                self.crashes[replica] = process.name, process.ended_at
        # The stores may be large, and a failure's traceback keeps the history alive.
        self._processes.clear()

    def _read_presence(self, running: dict[str, Peer]) -> None:
        presences = {name: peer.components.presences for name, peer in running.items()}
        for topic in sorted({topic for each in presences.values() for topic in each.topics()}):
            for name, each in presences.items():
                self.values[name][Place("presence", (topic,))] = each.entries(topic)

    def _read_shards(self, running: dict[str, Peer], *, are_all_running: bool) -> None:
        """Give each node the latest entry of any replica, and mark the writes that none has."""
        shards: dict[Place, list[Shard]] = {}
        for place, (shard_id, key) in self._shard_keys.items():
            replicas = (
                peer.rebalancer.replicas.by_shard.get(shard_id) for peer in running.values()
            )
            shards[place] = [replica.shard for replica in replicas if replica is not None]
            entries = (shard.lookup(key) for shard in shards[place])
            _, payload = max(entries, key=itemgetter(0), default=(0, DELETED))
            for values in self.values.values():
                values[place] = value_of(payload)
        # The disk of a stopped node may have any replica.
        if are_all_running and any(process.end for process in self._processes.values()):
            for write in self.writes:
                if write.place in shards and not any(
                    write.dot in s.seen for s in shards[write.place]
                ):
                    write.destroyed_by = "the loss of its replicas"

    def _cause_of_loss(self, write: AppWrite) -> str:
        process = self._processes[write.dot[0]]
        if write.dot in process.saved:
            return f"the loss of {write.node}'s disk"
        return f"the {process.end or 'exit'} of {write.node}"

    def _read(self, peer: Peer, place: Place) -> Any:
        """Return the value of `place` on `peer`, or `DELETED`. A real read could expire a name."""
        entries = [peer.store.entries.get(key, ()) for key in self._keys[place]]
        if place.kind in COUNTERS:
            return sum(_part_total(place.kind, entry) for entry in entries)
        (key,), (entry,) = self._keys[place], entries
        if not entry or not peer.store.is_visible(key):
            return DELETED
        values = [value_of(write[PAYLOAD]) for write in entry]
        return values if place.kind == "mvregister" else values[0]

    def mark_lost_writes(self) -> None:
        """Mark the writes over which a concurrent write has prevailed."""
        mark_lost_writes(self.writes, self._survivors)


def _hash(value: Any) -> bytes:
    return b"" if value is DELETED else blake2b(pack(value), digest_size=16).digest()


def _shorten(value: Any) -> Any:
    """Replace the middle of long strings by a hash, or a run would keep all data it ever wrote."""
    if isinstance(value, str | bytes) and len(value) > 3 * KEPT_CHARACTERS:
        middle: Any = _hash(value).hex() if isinstance(value, str) else _hash(value)
        return value[:KEPT_CHARACTERS] + middle + value[-KEPT_CHARACTERS:]
    if isinstance(value, dict):
        return {key: _shorten(item) for key, item in value.items()}
    return [*map(_shorten, value)] if isinstance(value, list) else value


def _ttl(payload: Payload, stamp: int) -> float:
    """Return the lifetime of a write in seconds, or 0. An expiry time is rounded up."""
    return (
        (expiry_of(payload) * EXPIRY_UNIT_NS - stamp) // EXPIRY_UNIT_NS / 10
        if expiry_of(payload)
        else 0
    )


def _place_of(key: bytes) -> Place:
    *_, last = steps = [*walk(key, TYPES)]
    names, kind = tuple(decode_key(step.name) for step in steps), last.kind.NAME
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
