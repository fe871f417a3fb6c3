"""Records the writes to sharded maps in a simulated run.

Suppose that n0 calls `put`, and that n2 holds the shard. Only n2 knows the write's timestamp, but
the explanation must name n0. The recorder therefore notes each call under its key and value, and
attributes the next matching write on any member to that call.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from coterie.crdt.core.fragment import Entry, Payload
from coterie.crdt.core.keys import decode_key
from coterie.crdt.core.values import value_of
from coterie.gossip.sharding.names import MAP_PREFIX_BYTES
from coterie.gossip.sharding.operations import Operation
from coterie.gossip.sharding.reads import ShardKey, ShardReadResult
from coterie.sim.app.history import MAX_WRITES, History, Process
from coterie.sim.app.places import ttl_of
from coterie.sim.app.retention import hash_value, remember, shorten
from coterie.sim.app.stand_ins import intercept
from coterie.sim.app.writes import (
    AppWrite,
    Place,
)


@dataclass(eq=False, slots=True)
class ShardCall:
    """A call that writes to a sharded map. Another member may execute the write."""

    node: str
    read_stamp: int | None
    write: AppWrite | None = None
    has_failed: bool = False


class ShardRecorder:
    """Adds the sharded writes of all processes of a run to `history`."""

    def __init__(self, history: History) -> None:
        self._history = history
        self._shard_callers: dict[tuple[bytes, bytes], list[ShardCall]] = {}
        """The calls whose writes have not been executed, by key and hash of the value."""
        self._last_shard_write: dict[tuple[bytes, bytes], AppWrite] = {}
        """The latest executed write, by key and hash of the value."""
        self._shard_writes: dict[tuple[bytes, int], None] = {}
        """The key and the timestamp of each recorded write."""

    def attach(self, process: Process) -> None:
        """Record the calls that `process` makes, and the writes that it executes."""
        coordinator = process.peer.components.shard_coordinator
        intercept(coordinator, "put", partial(self._on_shard_request, process))
        intercept(coordinator, "get", partial(self._on_shard_read, process))
        intercept(coordinator.reader, "get_local", partial(self._on_local_shard_read, process))
        replicas = process.peer.components.rebalancer.replicas
        intercept(replicas, "write", partial(self._on_shard_write, process))

    def _on_shard_request(
        self, process: Process, put: Callable[..., Any], *arguments: Any, **options: Any
    ) -> Any:
        if options.get("operation") is not Operation.PUT or "on_done" in options:
            # An atomic operation or a restore. Its write is attributed to the executor.
            return put(*arguments, **options)
        _shard, key, payload, *_, on_done = arguments
        request = key, hash_value(value_of(payload))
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
                if last and self._history.ended_at is None:
                    write = replace(last, node=call.node, order=next(self._history.order))
                    write.read_stamp = call.read_stamp
                    write.is_unconfirmed = False
                    self._history.add_write(write)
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
        replicas = process.peer.components.rebalancer.replicas
        if (replica := replicas.by_shard.get(shard_id)) is not None:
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
        if (callers or (key, stamp) not in self._shard_writes) and self._history.ended_at is None:
            remember(self._shard_writes, (key, stamp), None, MAX_WRITES)
            place = Place("sharded map", (self._map_name(key),), decode_key(key[MAP_PREFIX_BYTES:]))
            call = callers.pop(0) if callers else ShardCall(process.name, None)
            if not callers:
                self._shard_callers.pop(request, None)
            shard = process.peer.components.rebalancer.replicas.by_shard[shard_id].shard
            fields = shorten(value), stamp, shard.last_dot(key), shard.seen.copy(), key
            call.write = self._history.new_write(call.node, place, *fields)
            call.write.ttl = ttl_of(payload, process.peer)
            call.write.read_stamp = call.read_stamp
            call.write.is_unconfirmed = call.has_failed
            remember(self._last_shard_write, request, call.write)
            self._history.add_write(call.write)
        return replaced

    def _map_name(self, key: bytes) -> str:
        """Return the name of the map of `key`, which the executor may not have learned yet."""
        for process in self._history.processes.values():
            name = process.peer.components.shard_names.by_prefix.get(key[:MAP_PREFIX_BYTES])
            if name is not None:
                return name
        return "?"
