"""Checks that a sharded write gets enough replicas, and is lost only if as many members fail.

The rule compares two numbers: a write may be lost only if `failures >= copies`.

* `failures` counts the members that have failed since all shards were last fully replicated. With
  three replicas, three crashes in quick succession may lose a write. Three crashes with a complete
  repair after each may not.
* `copies` is the number of replicas that a write had when it was acknowledged. It falls when the
  cluster shrinks: if two of three members leave gracefully, one crash may lose the write.

To find a write, the checker searches every member and every disk.

`_copies` follows a write through three stages. When the write starts, it is the number of replicas
that the writer needs. At the acknowledgement, it becomes the number that the checker finds, up to
the replication factor. After a leave or an exit, `_limit_copies` lowers it to what the remaining
members can store, plus the failures so far.

A host has a `peer` while its process runs or is leaving, and `host.running` excludes a leave.
`components.placement` is one member's view of which members should store each shard.
"""

from collections.abc import Iterator, Sequence
from contextlib import suppress

from coterie.crdt import CrdtError, HybridClock
from coterie.gossip import Peer
from coterie.gossip.member import ALIVE
from coterie.gossip.persistence import WRITER_TABLE_KEY, Persistence
from coterie.gossip.sharding.replicas import ShardReplicas
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.environment.network import Network
from coterie.sim.invariants.catalog import Exemption, Report, Rule
from coterie.sim.invariants.peer_state import ProcessId, current_peers
from coterie.sim.invariants.sharding.connectivity import Connectivity, can_hand_off
from coterie.sim.invariants.sharding.ordering import WriteOrder
from coterie.sim.invariants.sharding.writes import (
    Write,
    WritesByKey,
    latest_acked,
    replica_of,
    shard_number,
    visible_number,
)

FAILURE_DETECTION_NS = 2 * SECOND
"""The minimum time after a failure before the checker believes the members' own reports that all
shards are fully replicated. Until a member detects the failure, it still counts the lost replicas.
"""


class DurabilityChecker:
    """Counts replicas and failures, and reports the writes that were not durable."""

    def __init__(
        self,
        hosts: Sequence[Host],
        writes: WritesByKey,
        connectivity: Connectivity,
        order: WriteOrder,
        report: Report,
    ) -> None:
        self._hosts = hosts
        self._writes = writes
        self._connectivity = connectivity
        self._order = order
        self._report = report
        self._copies: dict[Write, int] = {}
        """The copies of each write. Until the acknowledgement, the number that the write needs."""
        self._failed_processes: set[ProcessId] = set()
        """The processes that have failed since all shards were last fully replicated. All processes
        of a host that has a disk count as one, under the boot number 0.
        """
        self._failed_at = 0

    # The copies of a new write.

    def on_write_started(self, host: Host, key: str, write: Write) -> None:
        """Record how many replicas `write` needs, according to its writer."""
        self._copies[write] = _required_replicas(host.process, key)

    def on_write_acked(
        self, host: Host, key: str, write: Write, network: Network, now: int
    ) -> None:
        """Check that an acknowledged write has enough replicas, and record its copies."""
        self._report.checked(Rule.SHARD_DURABILITY)
        peer = host.process
        required = min(self._copies[write], _required_replicas(peer, key))
        required = min([required, *self._limits_of_leavers(host, network, now)])
        found = self._count_replicas(key, write)
        if found + self.failures < required:
            problem = f"was acknowledged with {found} of {required} replicas"
            self._report_not_durable(write, key, now, problem)
        # `found` includes members that have only a write that may have won against this one. They
        # count toward `required`, but only members with this write count beyond it.
        exact_copies = self._count_replicas(key, write, or_later=False)
        copies = max(min(found, required), exact_copies)
        # Replicas beyond the replication factor are handed off.
        self._copies[write] = min(copies, peer.components.placement.replication_factor)

    def _limits_of_leavers(self, writer: Host, network: Network, now: int) -> Iterator[int]:
        """Yield, for each leaving member, how many replicas can remain after its handoff.

        Such a member may have confirmed a write of `writer`, and handed off its replica since. The
        first limit is the number of running members. If the leaving member can reach `writer`, the
        second limit is the number of members that it can reach for its handoff.
        """
        for leaver in self._hosts:
            if leaver.peer is not None and leaver.peer.phase == "leaving":
                yield sum(host.running for host in self._hosts)
                if can_hand_off(leaver, writer, network, now):
                    yield self._count_recipients(leaver, network, now)

    # Members that leave or fail.

    @property
    def failures(self) -> int:
        """The number of members that were lost since every shard had its replicas.

        A writer that has not learned of an expulsion still uses the expelled member as a replica
        (MEMBER-14).
        """
        failed_hosts = {f"n{process.host_index}" for process in self._failed_processes}
        return len(self._failed_processes) + len(self._connectivity.expelled - failed_hosts)

    def on_leave(self, host: Host) -> None:
        """Expect no more replicas than the participants that a leaving member knows (SHARD-3).

        The handoff can finish before the member learns of a process that has just started.
        """
        rebalancer = host.process.components.rebalancer
        if not rebalancer.replicas.by_shard:
            return
        # Each participant publishes a status, whose epoch identifies one start of the member.
        statuses = host.process.components.placement.announcements.statuses
        known = {(name, status.epoch) for name, status in statuses.items()}
        others = [other.process for other in self._hosts if other.running and other is not host]
        recipients = sum((p.name, p.components.membership.me.epoch) in known for p in others)
        self._limit_copies(max(recipients, 1))

    def on_exit(self, host: Host, network: Network, now: int) -> None:
        """Record a process exit, which counts as a failure if the process still holds replicas."""
        if (
            self._writes
            and host.peer is not None
            and host.peer.components.rebalancer.replicas.by_shard
        ):
            self.forget_repaired_failures(now)
            self._failed_processes.add(ProcessId(host.index, host.boots if host.diskless else 0))
            self._failed_at = now
        if self._writes:
            self._limit_copies(self._count_recipients(host, network, now))

    def _count_recipients(self, host: Host, network: Network, now: int) -> int:
        """Return the number of members that can take over the replicas of `host`."""
        # A member that is leaving takes no replicas.
        others = [h for h in self._hosts if h is not host and h.peer and h.peer.phase == "running"]
        # A process that exits in the running phase has crashed, and makes no handoff.
        if host.peer is None or host.peer.phase == "running":
            return len(others)
        reachable = sum(can_hand_off(host, other, network, now) for other in others)
        wanted = min(len(others), host.peer.components.placement.replication_factor)
        self._report.exempt(Exemption.HANDOFF_IN_PARTITION, when=reachable < wanted)
        return reachable

    def _limit_copies(self, members: int) -> None:
        """Lower the expected replicas of every write to what `members` members can store.

        The failures so far are added. Otherwise, two crashes among three members would lower the
        copies to one, and excuse a loss although the third member still runs.
        """
        for write, copies in self._copies.items():
            self._copies[write] = min(copies, members + self.failures)

    def forget_repaired_failures(self, now: int) -> None:
        """Check for lost writes, then forget the failures if all shards are fully replicated."""
        self.check_losses(now)
        if not self._failed_processes or now - self._failed_at < FAILURE_DETECTION_NS:
            return
        peers = [host.process for host in self._hosts if host.running]
        # A member that does not take part yet reports that nothing is missing.
        is_known = all(
            p.components.rebalancer.is_used and p.components.placement.knows_participants
            for p in peers
        )
        if (
            peers
            and is_known
            and not self._has_undetected_failure(peers)
            and not any(peer.components.placement.under_replicated() for peer in peers)
            and not any(map(self._is_only_on_disks, self._writes))
        ):
            self._failed_processes.clear()
            self._limit_copies(len(peers))

    def _has_undetected_failure(self, peers: Sequence[Peer]) -> bool:
        """Return whether one of `peers` still lists the member of a stopped host as alive."""
        stopped = {host.member for host in self._hosts if not host.running}
        stopped -= {peer.name for peer in peers}
        claims = (peer.components.membership.get(name) for peer in peers for name in stopped)
        return any(claim is not None and claim.state is ALIVE for claim in claims)

    def _is_only_on_disks(self, key: str) -> bool:
        """Return whether only stopped members have the latest acknowledged write of `key`.

        The running members cannot know about the writes of a member that they never met.
        """
        last = latest_acked(self._writes[key])
        return last is not None and not self._count_replicas(key, last, on_disks=False)

    # Lost writes.

    def check_losses(self, now: int) -> None:
        """Mark each write that has no replica left, and report it if too few members failed."""
        for key in self._writes:
            while (last := latest_acked(self._writes[key])) is not None:
                # After enough failures, a surviving concurrent write must not hide the loss.
                # Suppose that crashes destroy all copies of `last`, while B keeps a concurrent
                # write. If B counted as a replica, the loss would show only when B fails later, and
                # would be blamed on that failure.
                may_be_lost = self.failures >= self._copies[last]
                if self._count_replicas(key, last, or_later=not may_be_lost):
                    break
                last.is_lost = True
                if not may_be_lost:
                    problem = f"was lost after only {self.failures} failures"
                    self._report_not_durable(last, key, now, problem)

    def _count_replicas(
        self, key: str, write: Write, *, or_later: bool = True, on_disks: bool = True
    ) -> int:
        """Return the number of members that have `write`.

        With `or_later`, a member also counts if it has a write that may have won against `write`.
        The disks of stopped members are searched only if no running member counts.
        """
        hosts = self._connectivity.unexpelled_hosts()
        count = 0
        for peer in current_peers(hosts):
            replica = replica_of(peer, key)
            if replica is not None and (
                write.dot in replica.seen
                or (
                    or_later
                    and not self._order.is_older(
                        key, visible_number(replica, key, self._hosts[0]), write
                    )
                )
            ):
                count += 1
        if count or not on_disks:
            return count
        return sum(_is_on_disk(host, key, write) for host in hosts if host.peer is None)

    def _report_not_durable(self, write: Write, key: str, now: int, problem: str) -> None:
        writer = self._hosts[write.process.host_index]
        self._report(Rule.SHARD_DURABILITY, writer.name, now, f"{write} on {key!r} {problem}")


def _is_on_disk(host: Host, key: str, write: Write) -> bool:
    """Return whether a process that starts from the disk of `host` would have `write`."""
    if host.diskless or host.disk.is_damaged:
        return False
    shard = shard_number(key)
    # Load only this shard's records, whose keys start with the shard number, and the writer table.
    records = Persistence(host.disk.read(0)).take_shards().items()
    replicas = ShardReplicas("checker", HybridClock(lambda: 0), None)
    # The records on the disk may be corrupt.
    with suppress(CrdtError):
        replicas.load(
            {k: v for k, v in records if k[:2] in (shard.to_bytes(2, "big"), WRITER_TABLE_KEY)}
        )
        return write.dot in replicas.get_or_create(shard).shard.seen
    return False


def _required_replicas(peer: Peer, key: str) -> int:
    """Return the number of replicas that `key` needs, according to `peer`."""
    placement = peer.components.placement
    return min(placement.replication_factor, len(placement.preference_list(shard_number(key))))
