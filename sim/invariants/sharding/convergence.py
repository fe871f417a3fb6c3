"""Checks that shard replicas agree at the end of a run, and have the latest writes."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from functools import reduce
from operator import or_

from coterie.gossip.sharding import shard_numbers
from coterie.gossip.sharding.shard_numbers import bit_positions
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Report, Rule
from coterie.sim.invariants.peer_state import current_peers, running_hosts
from coterie.sim.invariants.sharding.missed_writes import MissedWrites
from coterie.sim.invariants.sharding.ordering import WriteOrder
from coterie.sim.invariants.sharding.writes import (
    WritesByKey,
    latest_acked,
    replica_of,
    shard_number,
    visible_number,
)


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
        if not any(peer.rebalancer.is_used or peer.rebalancer.placement.is_used for peer in peers):
            return  # Every disk that knew of the sharded map was lost.
        complete_masks = [peer.rebalancer.replicas.complete for peer in peers]
        # A member outside the core may have the only complete replica of a shard. The core keeps
        # waiting for that member, so such shards are skipped.
        checked = reduce(or_, complete_masks, 0)
        if len(core) == len(self._hosts):
            checked = shard_numbers.all_shards()
        for peer, complete in zip(peers, complete_masks, strict=True):
            assigned = peer.rebalancer.placement.assigned_shards(peer.name) & checked
            stored = sum(1 << number for number in peer.rebalancer.replicas.by_shard) & checked
            if stored != assigned or complete != assigned:
                surplus = (stored & ~assigned).bit_count()
                missing = (assigned & ~complete).bit_count()
                yield f"{peer.name} has {surplus} surplus shards and is missing {missing}"
        required = min(peers[0].rebalancer.placement.replication_factor, len(peers))
        tables = [peer.rebalancer.replicas.by_shard for peer in peers]
        for number in bit_positions(checked):
            summaries = [table[number].shard.summary() for table in tables if number in table]
            if len(summaries) != required or len({*summaries}) != 1:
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
                if replica is None or not peer.rebalancer.replicas.is_complete(shard_number(key)):
                    continue
                number = visible_number(replica, key, self._hosts[0])
                is_older = self._order.is_older(key, number, last, is_final=True)
                if is_older and (
                    is_whole_cluster or not self._missed.is_out_of_reach(peer, key, last)
                ):
                    detail = f"{key!r} is {number}, expected {last}"
                    self._report(Rule.SHARD_DURABILITY, peer.name, now, detail)
