"""Follows each write to a sharded map through its life, and passes it to the checks.

1. When the write is acknowledged, it must have the required number of replicas. From then on, it
   may be lost only if as many members fail (`durability`).
2. Once the write has propagated, no read may return an older value (`reads`).
3. At the end of a run, the core must agree on it (`convergence`).
"""

from __future__ import annotations

from collections.abc import Sequence

from coterie.crdt.core.context import Dot
from coterie.crdt.core.keys import encode_key
from coterie.crdt.core.values import DELETED, unpack
from coterie.crdt.types.shard import encoded_value
from coterie.gossip import Peer
from coterie.sim.environment.host import Host
from coterie.sim.environment.network import Network
from coterie.sim.invariants.catalog import Report
from coterie.sim.invariants.exemptions import Exemptions
from coterie.sim.invariants.peer_state import current_peers, process_id
from coterie.sim.invariants.sharding.connectivity import MAX_PROPAGATION_NS, Connectivity
from coterie.sim.invariants.sharding.convergence import ConvergenceChecker
from coterie.sim.invariants.sharding.durability import DurabilityChecker
from coterie.sim.invariants.sharding.expiry import WriteExpiry
from coterie.sim.invariants.sharding.missed_writes import MissedWrites
from coterie.sim.invariants.sharding.ordering import WriteOrder
from coterie.sim.invariants.sharding.reads import ReadChecker
from coterie.sim.invariants.sharding.writes import (
    Write,
    WritesByKey,
    has_write,
    own_dot,
    replica_of,
    shard_key_of,
    shard_number,
)


class ShardingChecker:
    """Records the writes to sharded maps, and decides when they have propagated."""

    def __init__(self, hosts: Sequence[Host], exemptions: Exemptions, report: Report) -> None:
        writes: WritesByKey = {}
        expiry = WriteExpiry(hosts, exemptions.clocks, report)
        order = WriteOrder(hosts, writes, expiry, exemptions, report)
        missed = MissedWrites(hosts, exemptions, report)
        self.connectivity = Connectivity(hosts)
        self.durability = DurabilityChecker(hosts, writes, self.connectivity, order, report)
        self.reads = ReadChecker(writes, self.connectivity, order, expiry, missed, report)
        self.convergence = ConvergenceChecker(hosts, writes, order, missed, report)
        self._hosts = hosts
        self._writes = writes
        self._order = order
        self._write_count = 0

    def on_start(self, peer: Peer) -> None:
        """Record a process start. Its disk may have a complete replica that lacks newer writes."""
        self.connectivity.interrupt()
        for key, writes in self._writes.items():
            # `once_complete` includes the replicas that were complete before the restart.
            if peer.rebalancer.replicas.once_complete & (1 << shard_number(key)):
                for write in writes:
                    write.is_propagated &= has_write(peer, key, write)

    def on_forced_leave(self) -> None:
        """Restart the propagation period, because the removed member may have unique writes."""
        self.connectivity.interrupt()

    def update(self, network: Network, now: int) -> None:
        """Mark the writes that must be visible everywhere by now, and check that none is lost."""
        self.durability.forget_repaired_failures(now)
        self._order.count_tombstones(now)
        self.connectivity.update(network, now)
        if self.connectivity.since is None:
            return
        for key, writes in self._writes.items():
            for write in writes:
                if write.acked_at is None or write.is_propagated or write.is_lost:
                    continue
                is_due = now - max(write.acked_at, self.connectivity.since) >= MAX_PROPAGATION_NS
                copies = (
                    has_write(host.peer, key, write)
                    for host in self.connectivity.unexpelled_hosts()
                )
                write.is_propagated = is_due and any(copies)
                write.propagated_at = now if write.is_propagated else None

    def on_write_started(self, host: Host, key: str, ttl: int, now: int, *, deletes: bool) -> Write:
        """Record the start of a put or a delete, and return its record."""
        self._write_count += 1
        self.reads.on_key_written(host, shard_key_of(key))
        write = Write(
            self._write_count, process_id(host), now, deletes, ttl, self.connectivity.since
        )
        self._writes.setdefault(key, []).append(write)
        self.durability.on_write_started(host, key, write)
        is_healthy = self.connectivity.is_settled(now) and not self.durability.failures
        self._order.on_write_started(key, write, is_healthy=is_healthy)
        return write

    def on_write_acked(
        self, host: Host, key: str, write: Write, network: Network, now: int
    ) -> None:
        """Record the order and the holders of an acknowledged write, and check its replicas."""
        peer = host.process
        write.acked_at = now
        write.shard = shard_number(key)
        write.dot = own_dot(peer, key) or self._find_dot(key, write)
        write.holders = [(h, h.process) for h in self._hosts if has_write(h.peer, key, write)]
        if write.is_delete:
            self._order.count_tombstones(now)
        stayed_healthy = (
            self.connectivity.since == write.connected_since
            and not self.durability.failures
            and self.connectivity.poll(network)
        )
        self._order.on_write_acked(peer, key, write, stayed_healthy=stayed_healthy)
        self.durability.on_write_acked(host, key, write, network, now)

    def check_converged_replicas(self, now: int) -> None:
        """Check for lost writes, and that the converged replicas reflect the remaining writes."""
        self.durability.check_losses(now)
        self.convergence.check_converged_replicas(now)

    def _find_dot(self, key: str, write: Write) -> Dot:
        """Search the replicas for the dot of a put whose writer does not remember the dot."""
        for peer in current_peers(self._hosts):
            replica = replica_of(peer, key)
            writes = () if replica is None else replica.writes(encode_key(key))
            for _, name, counter, payload in writes:
                if payload is not DELETED and unpack(encoded_value(payload)) == write.number:
                    return name, counter
        return write.dot
