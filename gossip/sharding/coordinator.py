"""Coordinates reads and writes of sharded maps, wherever their entries are stored.

*Writes.* A write is executed by the first responsive member in the shard's preference list. This
member sends the entry to every complete replica, and to as many further members as needed, until
they confirm. The write is acknowledged once the number of members that have it reaches the
replication factor. A write keeps the timestamp assigned by its originator, so it takes effect only
once even if the originator retries at a different member. A write is never applied after a later
write. It is rejected as `SUPERSEDED` instead, and the originator, if still waiting, retries with a
later timestamp.

*Reads.* A read queries the complete replicas, starting with the local replica, until one of them
has this member's own writes to the shard. If none has these writes any longer, any complete replica
will do. If no complete replica is reachable, an entry that was not found is reported as unreachable
rather than absent.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

import msgpack

from coterie.crdt import HybridClock, Store
from coterie.crdt.values import DELETED, EXPIRING_TYPES, Expiring, Value, pack, unpack
from coterie.gossip.member import Claim
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.rpc import Responder, Rpc
from coterie.gossip.timing import MILLISECOND, SECOND

from .rebalancing import ShardReplicas

PUT, REPLICATE, READ, LIST = 4, 5, 6, 7
"""Request types: execute a write, store a replicated entry, read entries, and list all entries of a
map in given shards.
"""

STORED, SUPERSEDED, STORE_FULL = 1, 2, 3
"""The outcomes of a write."""

INCOMPLETE_ABSENT, INCOMPLETE_FOUND, AUTHORITATIVE, HAS_OWN_WRITES = 0, 1, 2, 3
"""How authoritative a read response is, in increasing order.

The first two come from an incomplete replica, without and with a value. The third comes from a
complete replica, and the last from a complete replica that also has the reader's own writes.
"""

HEDGE_DELAY_NS = 120 * MILLISECOND
"""How long to wait for a response before also trying the next member."""

TIMEOUT_PER_BYTE_NS = MILLISECOND // 2048
"""Extra timeout per byte of a large value, sufficient even for a busy member."""

READ_RETRY_PERIOD_NS = SECOND
"""How long to keep retrying a read that no member can serve, since a replica may soon be
complete.
"""

MAX_WRITE_AGE_NS = 5 * SECOND
"""Maximum age of a write's timestamp. Older writes are rejected as superseded."""

MAX_LIST_RESPONSE_BYTES = 2**20
"""A list response includes no further shards once it exceeds this size."""

MAX_TRACKED_OWN_WRITES = 20
"""How many of its own writes to each shard a member remembers, for read-your-writes consistency."""


class Unreachable(Exception):  # noqa: N818  # passed to a callback, never raised
    """No complete replica was reachable, or too few members confirmed a write."""


class ShardStoreFull(Exception):  # noqa: N818  # passed to a callback, never raised
    """A member rejected a write because its store is full."""


WriteCallback = Callable[[Exception | None, int], None]
"""Called with the error of a finished write, or None on success, and the current time."""


@dataclass(slots=True, eq=False)
class PendingWrite:
    """A write by the local application that has not been acknowledged yet."""

    shard: int
    key: bytes
    payload: bytes
    end: int
    until: int
    done: WriteCallback | None
    stamp: int = 0
    tries: int = 0


@dataclass(slots=True, eq=False)
class ReplicationJob:
    """A write that this member has executed and is replicating."""

    shard: int
    key: bytes
    dot: tuple[str, int]
    need: int
    until: int
    respond: Responder | None
    confirmed: set[str] = field(default_factory=set)
    asked: set[str] = field(default_factory=set)


class ShardListing(NamedTuple):
    """The entries of a map in a single shard."""

    entries: list[tuple[bytes, bytes]]
    """Keys and encoded values, in key order."""


class ShardReadResult(NamedTuple):
    """A replica's response to the read of a key."""

    kind: int
    stamp: int
    value: bytes | None
    """The encoded value, or None if there is no entry."""
    end: int = 0
    """The expiry time in tenths of a second since the Unix epoch, or 0 if the entry has no TTL."""


NO_REPLICA = ShardReadResult(INCOMPLETE_ABSENT, 0, None)


ShardKey = tuple[int, bytes]
"""A shard number and a key, or a key prefix when listing."""


@dataclass(slots=True, eq=False)
class PendingRead:
    """A read in progress, of either individual keys or all keys with a prefix."""

    request_type: int
    """`READ` or `LIST`."""
    unresolved: dict[ShardKey, list[str]]
    """The unresolved keys, each with the members already queried."""
    until: int
    done: Callable[[dict[ShardKey, Any], int], None]
    retry_until: int = 0
    best: dict[ShardKey, Any] = field(default_factory=dict)
    pending_responses: int = 0


class ShardCoordinator:
    """Coordinates the local application's reads and writes, and serves remote coordinators.

    Args:
        when_saved: Calls its argument once all changes so far are on disk.
    """

    def __init__(
        self,
        shared: PeerContext,
        shards: ShardReplicas,
        calls: Rpc,
        store: Store,
        when_saved: Callable[[Callable[[int], None], int], None],
    ) -> None:
        self._shared = shared
        self._membership = shared.membership
        self._timers = shared.timers.scope(ShardCoordinator)
        self._shards = shards
        self._calls = calls
        self._store = store
        self._clock: HybridClock = store.clock
        self._when_saved = when_saved
        self._number = 0
        self._own_writes: dict[int, dict[tuple[str, int], None]] = {}
        """The dots of the local application's latest acknowledged writes, by shard."""
        shards.requests |= {
            PUT: self._on_put,
            REPLICATE: self._on_replicate,
            READ: self._on_read,
            LIST: self._on_list,
        }

    @property
    def is_ready(self) -> bool:
        """Whether this member knows all participants, and can therefore locate the replicas."""
        placement = self._shards.placement
        placement.refresh()
        return self._shared.readiness.ready and placement.was_complete

    def _send(
        self,
        name: str,
        request: list[Any],
        until: int,
        on_response: Callable[[list[Any] | None, int], None],
        now: int,
        latest: int = 0,
    ) -> None:
        """Send `request` to member `name`, which may be this member.

        `on_response` receives the response, or None on timeout.
        """
        if name != self._membership.me.name:
            self._shards.send_request(name, request, until, on_response, now, latest)
            return

        pending = [on_response]

        def respond(body: bytes, now: int) -> None:
            if pending:
                pending.pop()(msgpack.unpackb(body), now)

        def give_up(now: int) -> None:
            if pending:
                pending.pop()(None, now)

        self._shards.requests[request[0]](self._membership.me, request[1:], until, respond, now)
        if pending:
            self._schedule(until, give_up)

    def _schedule(self, at: int, action: Callable[[int], None]) -> None:
        self._number += 1
        self._timers.set(("retry", self._number), at, action)

    # Writing.

    def put(
        self,
        shard: int,
        key: bytes,
        payload: Value,
        end: int,
        until: int,
        now: int,
        done: WriteCallback,
    ) -> None:
        """Write an entry, or delete it if `payload` is `DELETED`.

        Args:
            end: The expiry time in tenths of a second since the Unix epoch, or 0 for no TTL.
            until: The deadline for the write.
            done: Called with the error, or None on success.
        """
        self._shards.use(now)
        data = b"" if payload is DELETED else pack(payload)
        self._attempt_write(PendingWrite(shard, key, data, end, until, done), now)

    def _attempt_write(self, write: PendingWrite, now: int) -> None:
        """Send `write` to the next member in the preference list, or fail it at its deadline."""
        if write.done is None:
            return
        placement = self._shards.placement
        order = placement.order(write.shard) if self.is_ready else []
        if now >= write.until:
            has_capacity = any(part.weight for part in placement.statuses.values())
            if has_capacity:
                reason = "too few members confirmed the write before the timeout"
            else:
                reason = "shard_weight is 0 on all members, so no member can store shards"
            self._finish_write(write, Unreachable(reason), now)
        elif not order:
            self._schedule(
                min(now + HEDGE_DELAY_NS, write.until), partial(self._attempt_write, write)
            )
        else:
            write.stamp = write.stamp or self._clock.tick()
            need = min(placement.copies, len(order))
            request = [PUT, write.shard, write.key, write.payload, write.end, write.stamp, need]
            name = order[write.tries % len(order)]
            write.tries += 1
            timeout = 5 * HEDGE_DELAY_NS + write.tries * len(write.payload) * TIMEOUT_PER_BYTE_NS
            # The first member must in turn wait for the other replicas.
            rtt = self._membership.rtt
            until = min(now + max(timeout, rtt.timeout(name) + rtt.round_timeout()), write.until)
            on_response = partial(self._on_write_response, write, write.stamp)
            self._send(name, request, until, on_response, now, write.until)

    def _on_write_response(
        self, write: PendingWrite, stamp: int, response: list[Any] | None, now: int
    ) -> None:
        """Handle the response to a write attempt, or its timeout."""
        if write.done is None or stamp != write.stamp:
            return
        if response is None:
            self._attempt_write(write, now)
        elif response[0] == STORED:
            own = self._own_writes.setdefault(write.shard, {})
            own[str(response[1]), int(response[2])] = None
            if len(own) > MAX_TRACKED_OWN_WRITES:
                del own[next(iter(own))]
            self._finish_write(write, None, now)
        elif response[0] == SUPERSEDED:
            write.stamp = self._clock.tick(int(response[1]))
            self._attempt_write(write, now)
        else:
            self._finish_write(write, ShardStoreFull(str(response[1])), now)

    def _finish_write(self, write: PendingWrite, error: Exception | None, now: int) -> None:
        done, write.done = write.done, None
        if done is not None:
            done(error, now)

    def _on_put(
        self, _: Claim, request: list[Any], until: int, respond: Responder, now: int
    ) -> None:
        """Execute a write idempotently, and start replicating it."""
        shard_id, key, data, end, stamp, need = request
        payload: Any = DELETED if not data else Expiring.of(end, data) if end else unpack(data)
        shard = self._shards.copy(shard_id).shard
        last, _held = shard.lookup(key)
        if stamp == last and shard.payload(key) == payload:
            # This is a retry of a write that has already been applied.
            pass
        elif stamp <= last or stamp < self._clock.wall() - MAX_WRITE_AGE_NS:
            respond(msgpack.packb([SUPERSEDED, max(last, self._clock.wall())]), now)
            return
        elif reason := self._capacity_error(payload, shard.payload(key)):
            respond(msgpack.packb([STORE_FULL, reason]), now)
            return
        else:
            shard.write(key, payload, stamp)
            self._shards.mark_changed(shard_id, [key])
        job = ReplicationJob(shard_id, key, shard.last_dot(key), need, until, respond)
        self._replicate(job, now)
        self._when_saved(partial(self._count_ack, job, self._membership.me.name), now)

    def _capacity_error(self, payload: Any, previous: Any) -> str:
        """Return why the store is too full for `payload`, or "".

        A write that does not grow the entry is always allowed.
        """
        limits = self._store.limits
        if limits is None or payload is DELETED or not (reason := limits.full()):
            return ""
        return "" if len(pack(payload)) <= len(pack(previous)) else reason

    def _replicate(self, job: ReplicationJob, now: int) -> None:
        """Send a write to all complete replicas and enough further members, until they confirm."""
        if job.respond is None or now >= job.until or job.shard not in self._shards.copies:
            return
        me, placement = self._membership.me.name, self._shards.placement
        contacted = {me, *job.asked}
        complete = [
            name for name in placement.complete_replica_members(job.shard) if name not in contacted
        ]
        order = [n for n in placement.order(job.shard) if n not in contacted and n not in complete]
        shortfall = job.need - len({*job.confirmed, me}) - len(complete)
        chosen = complete + order[: max(0, shortfall)]
        data = self._shards.copies[job.shard].shard.leaf(job.key)
        for name in chosen:
            job.asked.add(name)
            self._send(
                name,
                [REPLICATE, job.shard, data],
                job.until,
                partial(self._on_replicate_response, job, name),
                now,
            )
        if len(job.confirmed) < job.need:
            self._schedule(min(now + HEDGE_DELAY_NS, job.until), partial(self._replicate, job))

    def _on_replicate_response(
        self, job: ReplicationJob, name: str, response: list[Any] | None, now: int
    ) -> None:
        if response is not None:
            self._count_ack(job, name, now)

    def _count_ack(self, job: ReplicationJob, name: str, now: int) -> None:
        """Count member `name` as having the write, and acknowledge the write once enough do."""
        job.confirmed.add(name)
        if len(job.confirmed) >= job.need and job.respond is not None:
            respond, job.respond = job.respond, None
            respond(msgpack.packb([STORED, *job.dot]), now)

    def _on_replicate(
        self, _: Claim, request: list[Any], __: int, respond: Responder, now: int
    ) -> None:
        """Store an entry replicated by another member, and confirm once it is on disk."""
        shard_id, data = request
        keys = self._shards.copy(shard_id).shard.merge_write(data)
        self._shards.mark_changed(shard_id, keys)
        self._when_saved(partial(respond, msgpack.packb([])), now)

    # Reading.

    def get_local(self, shard: int, key: bytes) -> Value:
        """Return the value of `key` in the local replica, or `DELETED` if it has no entry.

        Return None if the replica is missing, incomplete, or behind this member's own writes.
        """
        replica, own = self._shards.copies.get(shard), self._own_writes.get(shard)
        if (
            replica is None
            or not replica.is_complete
            or (own and not replica.shard.has_seen_dots(own))
        ):
            return None
        return replica.shard.lookup(key)[1]

    def get(
        self,
        keys: Sequence[tuple[int, bytes]],
        until: int,
        now: int,
        done: Callable[[dict[tuple[int, bytes], ShardReadResult], int], None],
    ) -> None:
        """Read the entries identified by `(shard, key)` pairs, and pass the results to `done`."""
        self._shards.use(now)
        self._continue_read(
            PendingRead(READ, {location: [] for location in keys}, until, done), now
        )

    def entries_in(
        self,
        shards: Sequence[int],
        prefix: bytes,
        until: int,
        now: int,
        done: Callable[[dict[ShardKey, ShardListing], int], None],
    ) -> None:
        """List the entries in `shards` whose keys start with `prefix`, and pass the results to
        `done`. Unreachable shards are omitted from the results.
        """
        self._shards.use(now)
        unresolved: dict[ShardKey, list[str]] = {(shard, prefix): [] for shard in shards}
        self._continue_read(PendingRead(LIST, unresolved, until, done), now)

    def _continue_read(self, read: PendingRead, now: int) -> None:
        """Query the next member for each unresolved key, or finish the read."""
        if not self.is_ready and now < read.until:
            self._schedule(
                min(now + HEDGE_DELAY_NS, read.until), partial(self._continue_read, read)
            )
            return
        read.retry_until = read.retry_until or min(now + READ_RETRY_PERIOD_NS, read.until)
        by_name: dict[str, list[ShardKey]] = {}
        unknown = list[ShardKey]()
        for location, asked in [*read.unresolved.items()]:
            name = self._next_member(location[0], asked) if now < read.until else None
            if name is None and now < read.retry_until and not _is_known(read, location):
                unknown.append(location)
            elif name is None:
                del read.unresolved[location]
            else:
                asked.append(name)
                by_name.setdefault(name, []).append(location)
        if not by_name and unknown:
            for location in unknown:
                read.unresolved[location].clear()
            self._schedule(
                min(now + HEDGE_DELAY_NS, read.retry_until), partial(self._continue_read, read)
            )
            return
        if not by_name:
            read.done(read.best, now)
            return
        read.pending_responses = len(by_name)
        for name, locations in by_name.items():
            own = [[*self._own_writes.get(shard, ())] for shard, _ in locations]
            timeout = HEDGE_DELAY_NS if read.request_type == READ else 10 * HEDGE_DELAY_NS
            until = min(now + max(timeout, self._membership.rtt.timeout(name)), read.until)
            on_response = partial(self._on_read_response, read, name, locations)
            self._send(
                name, [read.request_type, locations, own], until, on_response, now, read.until
            )

    def _next_member(self, shard: int, asked: list[str]) -> str | None:
        """Return the next member to query: complete replicas first, starting with the local
        replica, and then all participants.
        """
        placement, me = self._shards.placement, self._membership.me.name
        replica = self._shards.copies.get(shard)
        first = [me] if replica is not None and replica.is_complete else []
        complete, order = placement.complete_replica_members(shard), placement.order(shard)
        for name in chain(first, complete, order, placement.running):
            if name not in asked:
                return name
        return None

    def _on_read_response(
        self,
        read: PendingRead,
        name: str,
        locations: list[ShardKey],
        response: list[Any] | None,
        now: int,
    ) -> None:
        if response is not None:
            # These shards did not fit in the response, so the same member can be queried again.
            for location in locations[len(response) :]:
                read.unresolved[location].remove(name)
        for location, result in zip(locations, response or [], strict=False):
            if read.request_type == LIST:
                if result is not None:
                    read.best[location] = ShardListing([(key, value) for key, value in result])
                    del read.unresolved[location]
                continue
            found, best = ShardReadResult(*result), read.best.get(location)
            if best is not None:
                latest = max(found, best, key=lambda candidate: candidate.stamp)
                found = latest._replace(kind=max(found.kind, best.kind))
            read.best[location] = found
            if found.kind == HAS_OWN_WRITES:
                read.unresolved.pop(location, None)
        read.pending_responses -= 1
        if not read.pending_responses:
            self._continue_read(read, now)

    def _on_read(self, _: Claim, request: list[Any], __: int, respond: Responder, now: int) -> None:
        locations, own = request
        found = [
            self._read_local(shard_id, key, [(dot[0], dot[1]) for dot in dots])
            for (shard_id, key), dots in zip(locations, own, strict=True)
        ]
        respond(msgpack.packb(found), now)

    def _on_list(self, _: Claim, request: list[Any], __: int, respond: Responder, now: int) -> None:
        found, size = list[Any](), 0
        for shard_id, prefix in request[0]:
            replica = self._shards.copies.get(shard_id)
            if replica is None or not replica.is_complete:
                found.append(None)
                continue
            if size > MAX_LIST_RESPONSE_BYTES:
                break
            leaves = replica.shard.leaves()
            entries = sorted((key, pack(value)) for key, value in leaves if key.startswith(prefix))
            found.append(entries)
            size += sum(len(key) + len(value) for key, value in entries)
        respond(msgpack.packb(found), now)

    def _read_local(self, shard_id: int, key: bytes, own: list[tuple[str, int]]) -> ShardReadResult:
        replica = self._shards.copies.get(shard_id)
        if replica is None:
            return NO_REPLICA
        stamp, value = replica.shard.lookup(key)
        data, payload = None if value is DELETED else pack(value), replica.shard.payload(key)
        end = payload.end if type(payload) in EXPIRING_TYPES else 0
        if not replica.is_complete:
            return ShardReadResult(
                INCOMPLETE_ABSENT if data is None else INCOMPLETE_FOUND, stamp, data, end
            )
        return ShardReadResult(
            HAS_OWN_WRITES if replica.shard.has_seen_dots(own) else AUTHORITATIVE, stamp, data, end
        )


def _is_known(read: PendingRead, location: ShardKey) -> bool:
    """Return whether any response so far had information about `location`."""
    best = read.best.get(location)
    return best is not None and (isinstance(best, ShardListing) or best.kind != INCOMPLETE_ABSENT)
