"""Size limits for sharded maps."""

from collections.abc import Iterator

from coterie.gossip import Peer
from coterie.gossip.clock.cluster_clock import MAX_CLOCK_STEPS
from coterie.gossip.sharding.executor import MAX_KEPT_BYTES, MIN_KEPT_BYTES
from coterie.gossip.sharding.names import MAX_RUNNING_ERASURES
from coterie.gossip.sharding.operation_history import MAX_REMEMBERED_OPERATIONS
from coterie.gossip.sharding.replica_lookup import MAX_WAITING_REQUESTS
from coterie.gossip.sharding.shard_numbers import SHARDS
from coterie.gossip.sharding.write_replication import MAX_LAGGING_WRITES
from coterie.gossip.sharding.writes import MAX_ABANDONED_KEYS
from coterie.sim.invariants.bounds.scale import Scale, Size


def _placement(peer: Peer, scale: Scale) -> Iterator[Size]:
    """Measure the assignment of shards to members.

    It has one entry per shard or per member. Members announce their shards in the store, where the
    announcements can outlive them. A stopped member's shards are orphaned if no other member is
    known to have them.
    """
    lost_replicas = peer.components.rebalancer._lost_replicas
    placement = peer.components.placement
    announcements = placement.announcements
    yield "members with possibly lost shards", len(lost_replicas._possibly_lost), scale.members
    yield "shard holders without a disk", len(lost_replicas._diskless), scale.members
    yield "members with shards", len(placement.statuses), scale.members
    yield "running members with shards", len(placement.running), scale.members
    yield "sites of members with shards", len(placement.sites), scale.members
    yield "shard assignments", len(placement._assignments), scale.members
    yield "preferred shard assignments", len(placement._preferred), scale.members
    yield "members with postponed shards", len(placement.postponed), scale.members
    postponement = peer.components.rebalancer._postponement
    yield "declined shards", len(postponement._declined), SHARDS
    yield "shards with reserved room", len(postponement._reserved), SHARDS
    yield "cached shard preference lists", len(placement._orders), SHARDS
    yield "cached lists of complete replicas", len(placement._complete_members), SHARDS
    yield "members that had shards", len(announcements.statuses), scale.keys + scale.updates
    yield "shard inventories", len(announcements.inventories), scale.keys + scale.updates
    yield "known members that had shards", len(announcements._known), scale.keys + scale.updates


def _expiry(peer: Peer, _: Scale) -> Iterator[Size]:
    """Measure the removal of expired entries and tombstones.

    The work is tracked per shard, and per remembered step of the local clock. A write is
    untrusted if it precedes the last start or host sleep, because the clock may have been set.
    """
    expiry = peer.components.rebalancer.expiry
    yield "shards with garbage", len(expiry.garbage), SHARDS
    yield "shards with expired entries", len(expiry._expired_before), SHARDS
    yield "shards with untrusted writes", len(expiry._untrusted_writes), SHARDS
    yield "clock steps for shards", len(expiry._boundaries), MAX_CLOCK_STEPS + 1


def _replicas(peer: Peer, scale: Scale) -> Iterator[Size]:
    """Measure the local copies of shards.

    A member has at most one copy of each shard, which can move to or from each other member. A
    shard is unsettled if the next round of rebalancing must examine it.
    """
    rebalancer = peer.components.rebalancer
    replicas = rebalancer.replicas
    yield "shards to move", len(rebalancer._transfers.moves), 2 * SHARDS * scale.members
    yield "members with failed moves", len(rebalancer._transfers._failures), scale.members
    yield "shards", len(replicas.by_shard), SHARDS
    yield "unsettled shards", len(replicas.unsettled), SHARDS
    yield "shards that await repair", len(rebalancer._planner._awaiting_repair), SHARDS
    yield "partial shard transfers", len(rebalancer._planner._partial_transfers), SHARDS
    yield "unmeasured shards", len(replicas._unmeasured), len(replicas.by_shard)
    yield "waiting replica lookups", len(rebalancer._lookup._waiting), MAX_WAITING_REQUESTS


def _writes(peer: Peer, _: Scale) -> Iterator[Size]:
    """Measure the execution of writes.

    The application sets the rate, so unfinished writes have caps, as does the history that detects
    a retried atomic operation. A lagging replica has yet to store an acknowledged write. The
    value of a write that a newer write has superseded is kept for the caller's retry.
    """
    coordinator = peer.components.shard_coordinator
    executor = coordinator._executor
    yield "shards with local writes", len(coordinator.reader.own_writes), SHARDS
    yield "IDs of atomic operations", len(executor.history._by_id), len(executor.history._records)
    yield "writes with lagging replicas", len(executor._replicator._lagging), MAX_LAGGING_WRITES
    yield "kept values", len(executor._kept_values), MAX_KEPT_BYTES // MIN_KEPT_BYTES
    yield "atomic operations", len(executor.history._records), MAX_REMEMBERED_OPERATIONS
    writer = coordinator._writer
    yield "keys with abandoned writes", len(writer._min_stamps), MAX_ABANDONED_KEYS


def _names(peer: Peer, _: Scale) -> Iterator[Size]:
    """Measure the tracking of erasures, which has at most one entry per registered name."""
    names = peer.components.shard_names
    yield "maps that are being erased", len(names.erasing), len(names.by_prefix)
    yield "maps that were used during an erasure", len(names._reused), len(names.by_prefix)
    yield "running erasures of maps", len(names._running_erasures), MAX_RUNNING_ERASURES


MEASURES = (_placement, _expiry, _replicas, _writes, _names)
