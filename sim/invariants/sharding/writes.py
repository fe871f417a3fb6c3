"""The checkers' record of a write to a sharded map, and ways to find the write in a member."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from coterie.crdt.core.context import Dot
from coterie.crdt.core.expiry import EXPIRY_UNIT_NS
from coterie.crdt.core.keys import encode_key
from coterie.crdt.core.values import DELETED, expiry_of, unpack
from coterie.crdt.types.shard import Shard, encoded_value
from coterie.gossip import Peer
from coterie.gossip.sharding.reads import ShardKey
from coterie.gossip.sharding.shard_numbers import shard_of
from coterie.sim.environment.host import Host
from coterie.sim.invariants.peer_state import ProcessId


@dataclass(slots=True, eq=False)
class Write:
    """A put or a delete."""

    number: int
    process: ProcessId
    started_at: int
    is_delete: bool
    ttl: int
    """The TTL in nanoseconds, or 0."""
    connected_since: int | None
    """The time since which all members had been connected when the write started."""
    acked_at: int | None = None
    shard: int = 0
    """The shard, once `dot` is known. A dot is unique only within its shard."""
    dot: Dot = "", 0
    holders: Sequence[tuple[Host, Peer]] = ()
    """The processes that had the write when it was acknowledged."""
    is_propagated: bool = False
    """Whether every read must reflect the write."""
    propagated_at: int | None = None
    """The latest time at which `is_propagated` became true."""
    is_lost: bool = False
    """Whether faults have destroyed the last replica of the write."""

    def __str__(self) -> str:
        kind = "delete" if self.is_delete else "put"
        return f"{kind} {self.number} by n{self.process.host_index}"


WritesByKey = dict[str, list[Write]]
"""The writes of each key, in the order in which they started."""


def latest_acked(writes: Sequence[Write]) -> Write | None:
    """Return the latest of `writes` that was acknowledged and has not been lost."""
    acked = [w for w in writes if w.acked_at is not None and not w.is_lost]
    return max(acked, key=lambda write: write.started_at, default=None)


def shard_key_of(key: str) -> ShardKey:
    """Return the shard number and the encoded form of `key`."""
    encoded_key = encode_key(key)
    return shard_of(encoded_key), encoded_key


def shard_number(key: str) -> int:
    """Return the number of the shard that stores `key`."""
    return shard_of(encode_key(key))


def replica_of(peer: Peer | None, key: str) -> Shard | None:
    """Return the replica that `peer` has of the shard of `key`, if any."""
    replica = None if peer is None else peer.rebalancer.replicas.by_shard.get(shard_number(key))
    return None if replica is None else replica.shard


def has_write(peer: Peer | None, key: str, write: Write) -> bool:
    """Return whether `peer` has received `write`, even if it was overwritten since."""
    replica = replica_of(peer, key)
    return replica is not None and write.dot in replica.seen


def own_dot(peer: Peer, key: str) -> Dot | None:
    """Return the dot of the latest acknowledged write that `peer` remembers for `key`."""
    return peer.shard_coordinator.reader.own_writes.get(shard_number(key), {}).get(encode_key(key))


def visible_number(replica: Shard, key: str, any_host: Host) -> int | None:
    """Return the number of the write that `replica` shows at the true time, or None."""
    _, payload = replica.latest(encode_key(key))
    clocks = any_host.clocks
    true_wall = clocks.wall() - clocks.error
    if payload is DELETED or 0 < expiry_of(payload) * EXPIRY_UNIT_NS <= true_wall:
        return None
    number = unpack(encoded_value(payload))
    return number if isinstance(number, int) else None
