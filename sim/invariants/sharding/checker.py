"""Follows each write to a sharded map through its life, and checks each stage.

1. When the write is acknowledged, it must have the required number of replicas. From then on, it
   may be lost only if as many members fail (`durability`).
2. Once the write has propagated, no read may return an older value (`ReadChecker`).
3. At the end of a run, the core must agree on it (`ConvergenceChecker`).
"""

from collections.abc import Collection, Iterator, Sequence
from functools import reduce
from operator import or_
from typing import NamedTuple

from coterie.crdt.core.context import Dot
from coterie.crdt.core.keys import encode_key
from coterie.crdt.core.values import DELETED, unpack
from coterie.crdt.types.shard import encoded_value
from coterie.gossip import Peer
from coterie.gossip.sharding import reads, shard_numbers
from coterie.gossip.sharding.reads import AUTHORITATIVE, HAS_OWN_WRITES, ShardKey, ShardReadResult
from coterie.gossip.sharding.shard_numbers import bit_positions
from coterie.sim.environment.host import Host
from coterie.sim.environment.network import Network
from coterie.sim.invariants.catalog import Exemption, Report, Rule
from coterie.sim.invariants.exemptions import Exemptions
from coterie.sim.invariants.peer_state import ProcessId, current_peers, process_id, running_hosts
from coterie.sim.invariants.sharding.connectivity import (
    MAX_PROPAGATION_NS,
    Connectivity,
    is_reachable,
)
from coterie.sim.invariants.sharding.durability import DurabilityChecker
from coterie.sim.invariants.sharding.ordering import WriteOrder
from coterie.sim.invariants.sharding.writes import (
    MissedWrites,
    Write,
    WriteExpiry,
    WritesByKey,
    has_write,
    latest_acked,
    own_dot,
    replica_of,
    shard_key_of,
    shard_number,
    visible_number,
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
            if peer.components.rebalancer.replicas.once_complete & (1 << shard_number(key)):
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


class Read(NamedTuple):
    """A read in progress."""

    key: str
    started_at: int
    expected: list[Write]
    """The writes that the result must not be older than."""
    sources: set[int]
    """The reachable hosts that had acknowledged the reader's latest own write, at the start."""


class ReadChecker:
    """Compares the result of each read with the writes that preceded the read.

    A read must reflect every propagated write, and the reader's own latest write even before that
    write has propagated.
    """

    def __init__(
        self,
        writes: WritesByKey,
        connectivity: Connectivity,
        order: WriteOrder,
        expiry: WriteExpiry,
        missed: MissedWrites,
        report: Report,
    ) -> None:
        self._writes = writes
        self._connectivity = connectivity
        self._order = order
        self._expiry = expiry
        self._missed = missed
        self._report = report
        self._written_keys: dict[tuple[ProcessId, int], set[bytes]] = {}
        """The keys to which each process has written, by shard."""

    def on_key_written(self, host: Host, location: ShardKey) -> None:
        """Record the start of any write. A member tracks only its latest writes to each shard."""
        shard, encoded_key = location
        self._written_keys.setdefault((process_id(host), shard), set()).add(encoded_key)

    def on_read_started(self, host: Host, key: str, network: Network, now: int) -> Read:
        """Record the start of a read, and return the writes that it must not be older than."""
        writes = self._writes.get(key, [])
        process = process_id(host)
        own_writes = [w for w in writes if w.process == process and w.acked_at is not None]
        written = self._written_keys.get((process, shard_number(key)), ())
        if len(written) > reads.MAX_TRACKED_OWN_WRITES:
            # The member may have forgotten the write.
            own_writes = [w for w in own_writes if w.dot == own_dot(host.process, key)]
        latest_own = sorted(own_writes, key=lambda write: write.acked_at or 0)[-1:]
        expected = [w for w in writes if w.is_propagated and not w.is_lost] + latest_own
        sources = {h for w in latest_own for h in _reachable_holders(host, key, w, network, now)}
        return Read(key, now, expected, sources)

    def check_read(
        self, host: Host, read: Read, found: ShardReadResult | None, network: Network, now: int
    ) -> None:
        """Check the result of `read`."""
        key = read.key
        if found is None or (found.authority < AUTHORITATIVE and found.value is None):
            # The read failed, or only an incomplete replica reported the key as absent.
            return
        number = None if found.value is None else unpack(found.value)
        if self._report.exempt(
            Exemption.READER_EXPELLED, when=host.name in self._connectivity.expelled
        ):
            return
        for write in self._writes.get(key, ()):
            if write.number == number and self._expiry.must_have_expired(write, read.started_at):
                detail = f"read {write} of {key!r} after its expiry"
                self._report(Rule.FRESH_SHARD_READ, host.name, now, detail)
        # A write may have been lost while the read was pending.
        for write in [w for w in read.expected if not w.is_lost]:
            self._report.checked(Rule.FRESH_SHARD_READ)
            # `is_due` means that the result must reflect this write.
            is_due = write.is_propagated
            if write.process == process_id(host):
                # A reader must see its own write sooner: if the result claims to include it, or if
                # one holder was reachable both at the start and at the end of the read.
                holders = _reachable_holders(host, key, write, network, now)
                is_due |= found.authority == HAS_OWN_WRITES or not read.sources.isdisjoint(holders)
            if not is_due or not self._order.is_older(key, number, write):
                continue
            if not self._missed.is_out_of_reach(host.process, key, write):
                detail = f"read {number} for {key!r}, expected {write}"
                self._report(Rule.FRESH_SHARD_READ, host.name, now, detail)


def _reachable_holders(
    reader: Host, key: str, write: Write, network: Network, now: int
) -> Iterator[int]:
    """Yield the hosts that acknowledged `write`, still have it, and respond to `reader`."""
    for host, peer in write.holders:
        is_holder = host.peer is peer and has_write(peer, key, write)
        if is_holder and (host is reader or is_reachable(reader, host, network, now)):
            yield host.index


class ConvergenceChecker:
    """Compares the replicas of the core with each other, and with the acknowledged writes."""

    def __init__(
        self,
        hosts: Sequence[Host],
        writes: WritesByKey,
        order: WriteOrder,
        missed: MissedWrites,
        report: Report,
    ) -> None:
        self._hosts = hosts
        self._writes = writes
        self._order = order
        self._missed = missed
        self._report = report
        self._converged_core: Collection[str] = ()
        """The members of the core, once it has converged."""

    def describe_divergence(self, core: Collection[str]) -> Iterator[str]:
        """Describe the shards that are still misplaced, under-replicated or divergent in `core`.

        If the replicas agree, also remember `core` for `check_converged_replicas`.
        """
        if not self._writes:
            return
        peers = current_peers(running_hosts(self._hosts, core))
        if not any(
            peer.components.rebalancer.is_used or peer.components.placement.is_used
            for peer in peers
        ):
            return  # Every disk that knew of the sharded map was lost.
        complete_masks = [peer.components.rebalancer.replicas.complete for peer in peers]
        # A member outside the core may have the only complete replica of a shard. The core keeps
        # waiting for that member, so such shards are skipped.
        checked = reduce(or_, complete_masks, 0)
        if len(core) == len(self._hosts):
            checked = shard_numbers.all_shards()
        for peer, complete in zip(peers, complete_masks, strict=True):
            assigned = peer.components.placement.assigned_shards(peer.name) & checked
            rebalancer = peer.components.rebalancer
            stored = sum(1 << number for number in rebalancer.replicas.by_shard) & checked
            if stored != assigned or complete != assigned:
                surplus = (stored & ~assigned).bit_count()
                missing = (assigned & ~complete).bit_count()
                yield f"{peer.name} has {surplus} surplus shards and is missing {missing}"
            # The limits of simulated peers do not count shards, so every replica fits.
            if peer.components.placement.postponed:
                yield f"{peer.name} lists postponed shards although they fit"
        required = min(peers[0].components.placement.replication_factor, len(peers))
        tables = [peer.components.rebalancer.replicas.by_shard for peer in peers]
        for number in bit_positions(checked):
            summaries = [table[number].shard.summary() for table in tables if number in table]
            if len(summaries) != required or len(set(summaries)) != 1:
                yield (
                    f"{peers[0].name} and its peers have not converged on shard {number} "
                    f"({len(summaries)} of {required} replicas)"
                )
                return
        self._converged_core = core

    def check_converged_replicas(self, now: int) -> None:
        """Check that the replicas of a converged core reflect the latest write of each key."""
        peers = current_peers(running_hosts(self._hosts, self._converged_core))
        is_whole_cluster = len(self._converged_core) == len(self._hosts)
        for key in self._writes:
            last = latest_acked(self._writes[key])
            if last is None or not (is_whole_cluster or last.is_propagated):
                continue
            for peer in peers:
                replica = replica_of(peer, key)
                replicas = peer.components.rebalancer.replicas
                if replica is None or not replicas.is_complete(shard_number(key)):
                    continue
                number = visible_number(replica, key, self._hosts[0])
                is_older = self._order.is_older(key, number, last, is_final=True)
                if is_older and (
                    is_whole_cluster or not self._missed.is_out_of_reach(peer, key, last)
                ):
                    detail = f"{key!r} is {number}, expected {last}"
                    self._report(Rule.SHARD_DURABILITY, peer.name, now, detail)
