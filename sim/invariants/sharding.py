"""Checks reads and replicas of sharded maps against the applications' writes.

Each put stores a unique number as its value, so the checker knows which write a read returned. A
read may miss a recent write, but once all members have been connected for `MAX_PROPAGATION_NS`
after a write was acknowledged, every later read must reflect the write. To detect a lost write, the
checker searches every member and every disk, and counts the failures that occurred while shards
were under-replicated.

The checks follow the life of a write:

1. When the write is acknowledged, it must have the required number of replicas (`on_write_acked`).
2. Once it has *propagated* as described above, no read may return an older value (`check_read`).
3. It may be lost only if as many members fail as it has replicas (`_check_losses`). The count of
   failures starts over whenever all shards are fully replicated again.
4. At the end of a plan, the healed hosts, called the *core*, must agree on it
   (`check_converged_replicas`).

A *participant* is a member that stores shards. The *executor* of a write is the replica that
assigns its dot and its expiry. A replica is *complete* once it has caught up with the shard's
previous holders. A set of shards is a bit mask. Predicates that accept a documented exception also
count it in the report.

Members keep a tombstone for an absent member for at most the time `horizon`, or until they store
`horizon_events` tombstones. `Exemptions.slack` is the tolerance for clock drift. A host with a
nonzero `service_time_ns` has a slow CPU.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import reduce
from itertools import chain, product
from operator import or_
from typing import NamedTuple

from coterie.crdt import CrdtError, HybridClock
from coterie.crdt.core.context import Dot
from coterie.crdt.core.expiry import EXPIRY_UNIT_NS
from coterie.crdt.core.keys import encode_key
from coterie.crdt.core.values import DELETED, expiry_of, unpack
from coterie.crdt.types.shard import Shard, encoded_value
from coterie.gossip import Peer
from coterie.gossip.member import ALIVE
from coterie.gossip.persistence import WRITER_TABLE_KEY, Persistence
from coterie.gossip.sharding import expiry, reads, shard_numbers
from coterie.gossip.sharding.executor import MAX_WRITE_AGE_NS
from coterie.gossip.sharding.reads import AUTHORITATIVE, HAS_OWN_WRITES, ShardKey, ShardReadResult
from coterie.gossip.sharding.replicas import ShardReplicas
from coterie.gossip.sharding.shard_numbers import bit_positions, shard_of
from coterie.gossip.wire.envelope import MAX_DATAGRAM
from coterie.sim.environment.event_queue import SECOND, nanoseconds
from coterie.sim.environment.faults import Faults
from coterie.sim.environment.host import Host
from coterie.sim.environment.network import Network
from coterie.sim.invariants.catalog import Exemption, Report, Rule
from coterie.sim.invariants.exemptions import Bounds, Exemptions
from coterie.sim.invariants.peer_state import ProcessId, current_peers, process_id, running_hosts

MAX_PROPAGATION_NS = 5 * SECOND
"""How long all members must be connected before every read must reflect a write (SHARD-1)."""

FAILURE_DETECTION_NS = 2 * SECOND
"""The minimum time after a failure before `Placement.under_replicated` is taken into account."""

MAX_LOSS = 0.1
MAX_DELAY_NS = SECOND // 50
"""Maximum packet loss and latency at which members still count as connected."""

MAX_SKEW_NS = SECOND // 20
"""Maximum tolerated clock skew. Beyond it, a later write may get an earlier timestamp."""


@dataclass(slots=True, eq=False)
class Write:
    """A put or a delete."""

    number: int
    process: ProcessId
    started_at: int
    is_delete: bool
    ttl: int
    """The TTL in nanoseconds, or 0."""
    timestamp: Bounds
    """Bounds on the write's timestamp, which are final once the write is acknowledged."""
    copies: int
    """The number of replicas that the write is expected to have, so fewer failures must not lose
    it. The acknowledgement updates the number, and it falls when the cluster shrinks.
    """
    connected_since: int | None
    """The time since which all members had been connected when the write started."""
    follows: frozenset[Write] = frozenset()
    """The earlier writes that this write causally follows, and must replace despite clock skew."""
    known_hosts: frozenset[int] = frozenset()
    """The hosts whose members the writer knew as participants when the write was acknowledged."""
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
    unseen: frozenset[Write] = frozenset()
    """The earlier writes that one of this write's replicas had not seen."""
    is_lost: bool = False
    """Whether faults have destroyed the last replica of the write."""

    def __str__(self) -> str:
        kind = "delete" if self.is_delete else "put"
        return f"{kind} {self.number} by n{self.process.host_index}"


class Read(NamedTuple):
    """A read in progress."""

    key: str
    started_at: int
    expected: list[Write]
    """The writes that the result must not be older than."""
    sources: set[int]
    """The reachable hosts that had acknowledged the reader's latest own write, at the start."""


def shard_key_of(key: str) -> ShardKey:
    """Return the shard number and the encoded form of `key`."""
    encoded_key = encode_key(key)
    return shard_of(encoded_key), encoded_key


def _shard_number(key: str) -> int:
    return shard_of(encode_key(key))


def _replica(peer: Peer | None, key: str) -> Shard | None:
    """Return the replica that `peer` has of the shard of `key`, if any."""
    replica = None if peer is None else peer.rebalancer.replicas.by_shard.get(_shard_number(key))
    return None if replica is None else replica.shard


def _has_write(peer: Peer | None, key: str, write: Write) -> bool:
    replica = _replica(peer, key)
    return replica is not None and write.dot in replica.seen


class ShardingChecker:
    """Checks the entries of sharded maps, and their replicas."""

    def __init__(self, hosts: Sequence[Host], exemptions: Exemptions, report: Report) -> None:
        self._hosts = hosts
        self._exemptions = exemptions
        self._report = report
        self._writes: dict[str, list[Write]] = {}
        """The writes of each key, in the order in which they started."""
        self._write_count = 0
        self._failed_processes: set[ProcessId] = set()
        """The processes that have failed since all shards were last fully replicated. All processes
        of a host that has a disk count as one, under the boot number 0.
        """
        self._failed_at = 0
        self._connected_since: int | None = None
        """The time since which all members have been connected, or None while they are not."""
        self._converged_core: Collection[str] = ()
        """The members of the core, once it has converged."""
        self._written_keys: dict[tuple[ProcessId, int], set[bytes]] = {}
        """The keys to which each process has written, by shard."""
        self._too_many_tombstones_at = -1
        """The latest time at which a member stored `horizon_events` tombstones."""
        self.expelled: set[str] = set()
        self._disruptions = 0
        """The number of address changes and expulsions at the latest check."""

    # Callbacks from the driver.

    def on_start(self, peer: Peer) -> None:
        """Record a process start. Its disk may have a complete replica that lacks newer writes."""
        self._connected_since = None
        for key, writes in self._writes.items():
            # `once_complete` includes the replicas that were complete before the restart.
            if peer.rebalancer.replicas.once_complete & (1 << _shard_number(key)):
                for write in writes:
                    write.is_propagated &= _has_write(peer, key, write)

    def on_leave(self, host: Host) -> None:
        """Expect no more replicas than the participants that a leaving member knows (SHARD-3).

        The handoff can finish before the member learns of a process that has just started.
        """
        rebalancer = host.process.rebalancer
        if not rebalancer.replicas.by_shard:
            return
        statuses = rebalancer.placement.announcements.statuses
        known = {(name, status.epoch) for name, status in statuses.items()}
        others = [other.process for other in self._hosts if other.running and other is not host]
        recipients = sum((p.name, p.components.membership.me.epoch) in known for p in others)
        self._limit_copies(max(recipients, 1))

    def on_forced_leave(self) -> None:
        """Restart the propagation period, because the removed member may have unique writes."""
        self._connected_since = None

    def on_exit(self, host: Host, network: Network, now: int) -> None:
        """Record a process exit, which counts as a failure if the process still holds replicas."""
        if self._writes and host.peer is not None and host.peer.rebalancer.replicas.by_shard:
            self._forget_repaired_failures(now)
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
        reachable = sum(_can_hand_off(host, other, network, now) for other in others)
        wanted = min(len(others), host.peer.rebalancer.placement.replication_factor)
        self._report.exempt(Exemption.HANDOFF_IN_PARTITION, when=reachable < wanted)
        return reachable

    def update(self, network: Network, now: int) -> None:
        """Mark the writes that must be visible everywhere by now, and check that none is lost."""
        self._forget_repaired_failures(now)
        self._count_tombstones(now)
        if not self._poll_connectivity(network):
            self._connected_since = None
            return
        if self._connected_since is None:
            self._connected_since = now
        for key, writes in self._writes.items():
            for write in writes:
                if write.acked_at is None or write.is_propagated or write.is_lost:
                    continue
                is_due = now - max(write.acked_at, self._connected_since) >= MAX_PROPAGATION_NS
                copies = (_has_write(host.peer, key, write) for host in self._unexpelled_hosts())
                write.is_propagated = is_due and any(copies)
                write.propagated_at = now if write.is_propagated else None

    def on_key_written(self, host: Host, location: ShardKey) -> None:
        """Record the start of any write. A member tracks only its latest writes to each shard."""
        shard, encoded_key = location
        self._written_keys.setdefault((process_id(host), shard), set()).add(encoded_key)

    def on_write_started(self, host: Host, key: str, ttl: int, now: int, *, deletes: bool) -> Write:
        """Record the start of a put or a delete, and return its record."""
        self._write_count += 1
        self.on_key_written(host, shard_key_of(key))
        copies = _required_replicas(host.process, key)
        number, since = self._write_count, self._connected_since
        timestamp = self._timestamp_bounds()
        write = Write(number, process_id(host), now, deletes, ttl, timestamp, copies, since)
        writes = self._writes.setdefault(key, [])
        is_settled = since is not None and now - since >= MAX_PROPAGATION_NS
        if is_settled and not self._failures:
            # Every replica has the propagated writes, so the executor will see and replace them.
            write.follows = frozenset(w for w in writes if w.is_propagated and not w.is_lost)
        writes.append(write)
        return write

    def on_write_acked(
        self, host: Host, key: str, write: Write, network: Network, now: int
    ) -> None:
        """Record the order and the holders of an acknowledged write, and check its replicas."""
        peer = host.process
        write.acked_at = now
        write.known_hosts = frozenset(h.index for h in self._hosts if self._has_met(peer, h))
        # `follows` is valid only if connectivity lasted from the start of the write until now.
        is_connected = self._connected_since == write.connected_since and not self._failures
        if not is_connected or not self._poll_connectivity(network):
            write.follows = frozenset()
        # A write that finds a later timestamp on its key is retried with a timestamp above that.
        latest = max(self._timestamp_bounds().high, *(w.timestamp.high for w in self._writes[key]))
        # A clock may have gone back while the write waited for its executor.
        earliest = min(write.timestamp.low, self._exemptions.lowest_wall(write.started_at))
        write.timestamp = Bounds(earliest, latest)
        self._report.checked(Rule.SHARD_DURABILITY)
        write.shard = _shard_number(key)
        write.dot = _own_dot(peer, key) or self._find_dot(key, write)
        write.holders = [(h, h.process) for h in self._hosts if _has_write(h.peer, key, write)]
        if write.is_delete:
            self._count_tombstones(now)
        write.unseen = frozenset(
            earlier
            for earlier in self._writes[key]
            if not all(_has_write(holder, key, earlier) for _, holder in write.holders)
        )
        self._check_replica_count(host, key, write, network, now)

    def _check_replica_count(
        self, host: Host, key: str, write: Write, network: Network, now: int
    ) -> None:
        """Check that a newly acknowledged write has enough replicas, and set `write.copies`."""
        peer = host.process
        required = min(write.copies, _required_replicas(peer, key))
        required = min([required, *self._limits_of_leavers(host, network, now)])
        found = self._count_replicas(key, write)
        if found + self._failures < required:
            problem = f"was acknowledged with {found} of {required} replicas"
            self._report_not_durable(write, key, now, problem)
        # `found` includes members that have only a write that may have won against this one. They
        # count toward `required`, but only members with this write count beyond it.
        exact_copies = self._count_replicas(key, write, or_later=False)
        copies = max(min(found, required), exact_copies)
        # Replicas beyond the replication factor are handed off.
        write.copies = min(copies, peer.rebalancer.placement.replication_factor)

    def _count_tombstones(self, now: int) -> None:
        for peer in current_peers(self._hosts):
            count = sum(len(r.shard.tombstones) for r in peer.rebalancer.replicas.by_shard.values())
            if count >= peer.components.timing.horizon_events:
                self._too_many_tombstones_at = now

    def _find_dot(self, key: str, write: Write) -> Dot:
        """Search the replicas for the dot of a put whose writer does not remember the dot."""
        for peer in current_peers(self._hosts):
            replica = _replica(peer, key)
            writes = () if replica is None else replica.writes(encode_key(key))
            for _, name, counter, payload in writes:
                if payload is not DELETED and unpack(encoded_value(payload)) == write.number:
                    return name, counter
        return write.dot

    def _has_met(self, peer: Peer, host: Host) -> bool:
        """Return whether `peer` knows the member of `host` as a participant.

        The name alone proves nothing, because members that have never met may have the same name.
        """
        announcements = peer.rebalancer.placement.announcements
        if host.member not in announcements.participants():
            return False
        # These are the processes that published the shard announcements under this name.
        authors = [self._exemptions.by_replica[r] for r in announcements.authors_of(host.member)]
        return not authors or any(
            author.host is host or author.directory is host.disk.identity for author in authors
        )

    def _limits_of_leavers(self, writer: Host, network: Network, now: int) -> Iterator[int]:
        """Yield, for each leaving member, how many replicas can remain after its handoff.

        Such a member may have confirmed a write of `writer`, and handed off its replica since.
        """
        for leaver in self._hosts:
            if leaver.peer is not None and leaver.peer.phase == "leaving":
                yield sum(host.running for host in self._hosts)
                if _can_hand_off(leaver, writer, network, now):
                    yield self._count_recipients(leaver, network, now)

    def on_read_started(self, host: Host, key: str, network: Network, now: int) -> Read:
        """Record the start of a read, and return the writes that it must not be older than."""
        writes, process = self._writes.get(key, []), process_id(host)
        own_writes = [w for w in writes if w.process == process and w.acked_at is not None]
        written = self._written_keys.get((process, _shard_number(key)), ())
        if len(written) > reads.MAX_TRACKED_OWN_WRITES:
            # The member may have forgotten the write.
            own_writes = [w for w in own_writes if w.dot == _own_dot(host.process, key)]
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
        if self._report.exempt(Exemption.READER_EXPELLED, when=host.name in self.expelled):
            return
        for write in self._writes.get(key, ()):
            if write.number == number and self._must_have_expired(write, read.started_at):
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
            if not is_due or not self._is_older(key, number, write):
                continue
            if not self._is_out_of_reach(host.process, key, write):
                detail = f"read {number} for {key!r}, expected {write}"
                self._report(Rule.FRESH_SHARD_READ, host.name, now, detail)

    def _is_out_of_reach(self, peer: Peer, key: str, write: Write) -> bool:
        """Return whether `peer` may miss `write` because it does not wait for its holders."""
        return (
            self._was_given_up(key, write)
            or self._is_separate(peer, key, write)
            or self._was_displaced(peer, key, write)
        )

    def _was_displaced(self, peer: Peer, key: str, write: Write) -> bool:
        """Return whether `peer` lists a different member under the name of a holder of `write`."""
        for holder in current_peers(self._hosts):
            listed = peer.components.membership.get(holder.name)
            if listed is None or not listed.state.running or not _has_write(holder, key, write):
                continue
            if listed.key != holder.components.membership.me.key:
                return self._report.exempt(Exemption.HOLDER_DISPLACED)
        return False

    def _is_separate(self, peer: Peer, key: str, write: Write) -> bool:
        """Return whether `peer` started a new cluster, and never met a member that has `write`."""
        # An inventory is a participant's published list of the shards that it stores.
        inventories = peer.rebalancer.placement.announcements.inventories
        for host in self._hosts:
            may_have_write = host.peer is None or _has_write(host.peer, key, write)
            if may_have_write and (
                peer.components.membership.get(host.member) or host.member in inventories
            ):
                return False
        return self._report.exempt(Exemption.READ_IN_SEPARATE_CLUSTER)

    def _was_given_up(self, key: str, write: Write) -> bool:
        """Return whether a replica lacks `write` and was allowed to stop waiting for holders."""
        for peer in current_peers(self._hosts):
            replica = _replica(peer, key)
            if replica is None or write.dot in replica.seen:
                continue
            # A replica records each holder that it gave up on as the dot ("lost <name>", epoch).
            # It must have had a documented reason for each.
            reasons = [
                self._why_not_awaited(peer, name.removeprefix("lost "), epoch)
                for name, _, epoch in replica.seen.spans()
                if name.startswith("lost ")
            ]
            if reasons and all(reasons):
                assert reasons[0] is not None
                return self._report.exempt(reasons[0])
        return False

    def _why_not_awaited(self, peer: Peer, name: str, epoch: int) -> Exemption | None:
        """Return why `peer` need not wait for the shards of a process, or None if it must wait."""
        if self._exemptions.was_forced_out(name, epoch):
            return Exemption.HOLDER_FORCED_OUT
        claim, timing = peer.components.membership.last_claim(name), peer.components.timing
        for process in self._exemptions.by_replica.values():
            if name not in process.names or epoch not in process.epochs:
                continue
            # `refused` means that a probe of the member got an ICMP port unreachable error.
            is_unreachable = process.exited_at is not None or (claim is not None and claim.refused)
            if is_unreachable and process.directory is None:
                return Exemption.DISKLESS_HOLDER_EXITED
            # A member forgets a failed holder after `reap_after`. A member that joined later knows
            # the holder only from replicated records, which expire after `horizon`.
            limit = min(timing.reap_after, timing.horizon)
            if claim is None and self._exemptions.longest_absence(process) >= limit:
                return Exemption.HOLDER_ABSENT_TOO_LONG
        return None

    # Expiry.

    def _must_have_expired(self, write: Write, at: int) -> bool:
        if not write.ttl or write.acked_at is None:
            return False
        # A delayed copy of the write may reach a second executor up to `MAX_WRITE_AGE_NS` later.
        overdue = at - (write.acked_at + write.ttl + MAX_WRITE_AGE_NS + self._exemptions.slack)
        return overdue > 0 and not self._is_within_clock_error(write, overdue)

    def _is_within_clock_error(self, write: Write, error: int) -> bool:
        """Return whether wrong clocks may have moved the expiry of `write` by `error`."""
        is_within = error <= self._exemptions.clock_spread(write.started_at)
        return self._report.exempt(Exemption.SHARD_CLOCK_WRONG, when=is_within)

    def _may_have_expired(self, write: Write, is_final: bool) -> bool:
        """Return whether `write` may be invisible by now.

        A wrong clock may hide an entry temporarily. In the end the entry must be back, unless the
        executor's clock was wrong and the executor could not correct the expiry time.
        """
        exemptions = self._exemptions
        if not write.ttl:
            return False
        remaining = write.started_at + write.ttl - exemptions.slack - self._hosts[0].clocks.elapsed
        if remaining <= 0:
            return True
        if not self._is_within_clock_error(write, remaining):
            return False
        if not is_final or exemptions.most_clocks_were_wrong(write.started_at):
            return True
        if exemptions.half_of_the_clocks_were_wrong(write.started_at):
            return True
        # The expiry must be corrected if its executor still runs and now has the right time.
        has_executor = any(
            write.dot in replica.own_dots
            for peer in current_peers(host for host in self._hosts if not host.clocks.error)
            if (replica := peer.rebalancer.replicas.by_shard.get(write.shard))
        )
        return self._report.exempt(Exemption.EXPIRY_NOT_CORRECTED, when=not has_executor)

    # On-demand checks.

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
        self._check_losses(now)
        peers = current_peers(running_hosts(self._hosts, self._converged_core))
        is_whole_cluster = len(self._converged_core) == len(self._hosts)
        for key in self._writes:
            last = self._latest_acked(key)
            if last is None or not (is_whole_cluster or last.is_propagated):
                continue
            for peer in peers:
                replica = _replica(peer, key)
                if replica is None or not peer.rebalancer.replicas.is_complete(_shard_number(key)):
                    continue
                number = self._visible_number(replica, key)
                is_older = self._is_older(key, number, last, is_final=True)
                if is_older and (is_whole_cluster or not self._is_out_of_reach(peer, key, last)):
                    detail = f"{key!r} is {number}, expected {last}"
                    self._report(Rule.SHARD_DURABILITY, peer.name, now, detail)

    def _unexpelled_hosts(self) -> list[Host]:
        return [host for host in self._hosts if host.name not in self.expelled]

    @property
    def _failures(self) -> int:
        """The number of members that were lost since every shard had its replicas.

        A writer that has not learned of an expulsion still uses the expelled member as a replica
        (MEMBER-14).
        """
        failed_hosts = {f"n{process.host_index}" for process in self._failed_processes}
        return len(self._failed_processes) + len(self.expelled - failed_hosts)

    def _report_not_durable(self, write: Write, key: str, now: int, problem: str) -> None:
        writer = self._hosts[write.process.host_index]
        self._report(Rule.SHARD_DURABILITY, writer.name, now, f"{write} on {key!r} {problem}")

    def _latest_acked(self, key: str) -> Write | None:
        """Return the latest acknowledged write of `key` that has not been lost."""
        acked = [w for w in self._writes[key] if w.acked_at is not None and not w.is_lost]
        return max(acked, key=lambda write: write.started_at, default=None)

    def _count_replicas(
        self, key: str, write: Write, *, or_later: bool = True, on_disks: bool = True
    ) -> int:
        """Return the number of members that have `write`.

        With `or_later`, a member also counts if it has a write that may have won against `write`.
        The disks of stopped members are searched only if no running member counts.
        """
        hosts = self._unexpelled_hosts()
        count = 0
        for peer in current_peers(hosts):
            replica = _replica(peer, key)
            if replica is not None and (
                write.dot in replica.seen
                or (or_later and not self._is_older(key, self._visible_number(replica, key), write))
            ):
                count += 1
        if count or not on_disks:
            return count
        return sum(_is_on_disk(host, key, write) for host in hosts if host.peer is None)

    def _visible_number(self, replica: Shard, key: str) -> int | None:
        """Return the number of the write that `replica` shows at the true time, or None."""
        _, payload = replica.latest(encode_key(key))
        clocks = self._hosts[0].clocks
        true_wall = clocks.wall() - clocks.error
        if payload is DELETED or 0 < expiry_of(payload) * EXPIRY_UNIT_NS <= true_wall:
            return None
        number = unpack(encoded_value(payload))
        return number if isinstance(number, int) else None

    def _is_older(
        self, key: str, number: int | None, last: Write, *, is_final: bool = False
    ) -> bool:
        """Return whether the value `number` was written strictly before `last`.

        None stands for an absent key. Concurrent writes are not older, because any of them may win.
        `is_final` means that the plan has ended, so wrong clocks should have been corrected.
        """
        writes = self._writes[key]
        # The candidates are the writes that could have produced the value.
        candidates = [w for w in writes if w.number == number]
        if number is None:
            candidates = [w for w in writes if w.is_delete or self._may_have_expired(w, is_final)]
        if any(
            w is last or w.acked_at is None or w.acked_at >= last.started_at for w in candidates
        ):
            return False
        exemption = self._why_earlier_may_win(key, candidates, last, is_final)
        if exemption is not None:
            self._report.exempt(exemption)
        return exemption is None

    def _why_earlier_may_win(
        self, key: str, earlier: list[Write], last: Write, is_final: bool
    ) -> Exemption | None:
        """Return why one of the `earlier` writes may win against `last`, or None if none may."""
        writes = self._writes[key]
        # Only timestamps order these writes relative to `last`.
        unordered = [w for w in earlier if w not in last.follows]
        missed = [w for w in earlier if w in last.unseen]
        # A write that had not seen an earlier write only hides it. The earlier write can therefore
        # reappear when `last` expires, or when a successor that also missed it expires.
        successors = [w for w in writes if w.number > last.number and w.unseen.intersection(missed)]
        if any(self._may_have_expired(w, is_final) for w in (last, *successors)) and unordered:
            return Exemption.OUTLIVED_EXPIRED_ENTRY
        if last.is_delete and any(w.known_hosts.isdisjoint(last.known_hosts) for w in earlier):
            return Exemption.DELETE_IN_SEPARATE_CLUSTER
        if last.is_delete and any(self._outlived_tombstone(w, last) for w in missed):
            return Exemption.SHARD_PUT_BEYOND_HORIZON
        if any(w.timestamp.high > last.timestamp.low + MAX_SKEW_NS for w in unordered):
            return Exemption.ORDERED_BY_WRONG_CLOCKS
        return None

    def _outlived_tombstone(self, put: Write, delete: Write) -> bool:
        """Return whether `put` arrived after members could purge the tombstone of `delete`."""
        retention = expiry.TOMBSTONE_RETENTION_NS
        if self._too_many_tombstones_at < delete.started_at:
            _, holder = delete.holders[0]
            retention = max(retention, holder.components.timing.horizon)
        arrived_at = put.propagated_at or self._hosts[0].clocks.elapsed
        return arrived_at - delete.started_at + self._exemptions.slack >= retention

    def _timestamp_bounds(self) -> Bounds:
        """Return the bounds of a timestamp that any member assigns now."""
        bounds = [self._exemptions.timestamp_bounds(host) for host in self._hosts if host.boots]
        return Bounds(min(bound.low for bound in bounds), max(bound.high for bound in bounds))

    def _check_losses(self, now: int) -> None:
        """Mark each write that has no replica left, and report it if too few members failed."""
        for key in self._writes:
            while (last := self._latest_acked(key)) is not None:
                # After enough failures, a surviving concurrent write must not hide the loss. The
                # loss would otherwise be blamed on the failure that destroys the concurrent write.
                may_be_lost = self._failures >= last.copies
                if self._count_replicas(key, last, or_later=not may_be_lost):
                    break
                last.is_lost = True
                if not may_be_lost:
                    problem = f"was lost after only {self._failures} failures"
                    self._report_not_durable(last, key, now, problem)

    def _forget_repaired_failures(self, now: int) -> None:
        """Forget earlier failures if all shards are fully replicated again."""
        self._check_losses(now)
        if not self._failed_processes or now - self._failed_at < FAILURE_DETECTION_NS:
            return
        peers = [host.process for host in self._hosts if host.running]
        # A member that does not take part yet reports that nothing is missing.
        is_known = all(
            p.rebalancer.is_used and p.rebalancer.placement.knows_participants for p in peers
        )
        if (
            peers
            and is_known
            and not self._has_undetected_failure(peers)
            and not any(peer.rebalancer.placement.under_replicated() for peer in peers)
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
        last = self._latest_acked(key)
        return last is not None and not self._count_replicas(key, last, on_disks=False)

    def _limit_copies(self, members: int) -> None:
        """Lower the expected replicas of every write to what `members` members can store.

        Failed members are added, because `_check_losses` compares `copies` with their number.
        """
        for write in chain.from_iterable(self._writes.values()):
            write.copies = min(write.copies, members + self._failures)

    def _poll_connectivity(self, network: Network) -> bool:
        """Return whether all running members are mutually reachable and listed as running.

        An address change or an expulsion is too brief to observe, so the next poll returns False.
        """
        link_faults = {network.faults, *(link.faults for link in network._links.values())}
        if network.cuts or not all(map(_is_healthy_link, link_faults)):
            return False
        # The count "rebound" is the number of NAT address changes.
        disruptions = network.fault_counts["rebound"] + len(self.expelled)
        if disruptions != self._disruptions:
            self._disruptions = disruptions
            return False
        hosts = [host for host in self._unexpelled_hosts() if host.peer is not None]
        if any(host.paused or host.service_time_ns for host in hosts):
            return False
        for host, other in product(hosts, [host for host in hosts if host.running]):
            claim = host.process.components.membership.get(other.member)
            if claim is None or not claim.state.running or claim.address != other.source_address:
                return False
        return True


def _is_on_disk(host: Host, key: str, write: Write) -> bool:
    """Return whether a process that starts from the disk of `host` would have `write`."""
    if host.diskless or host.disk.is_damaged:
        return False
    shard = _shard_number(key)
    records = Persistence(host.disk.read(0)).take_shards().items()
    replicas = ShardReplicas("checker", HybridClock(lambda: 0), None)
    # The records on the disk may be corrupt.
    with suppress(CrdtError):
        replicas.load(
            {k: v for k, v in records if k[:2] in (shard.to_bytes(2, "big"), WRITER_TABLE_KEY)}
        )
        return write.dot in replicas.get_or_create(shard).shard.seen
    return False


def _can_hand_off(leaver: Host, other: Host, network: Network, now: int) -> bool:
    """Return whether `other` is on the same side of every partition as `leaver`."""
    directions = (leaver.index, other.index), (other.index, leaver.index)
    is_cut = any(network._is_cut(source, destination, now) for source, destination in directions)
    return not is_cut and other.member not in leaver.process.roster.failed()


def _reachable_holders(
    reader: Host, key: str, write: Write, network: Network, now: int
) -> Iterator[int]:
    """Yield the hosts that acknowledged `write`, still have it, and respond to `reader`."""
    for host, peer in write.holders:
        is_holder = host.peer is peer and _has_write(peer, key, write)
        if is_holder and (host is reader or _is_reachable(reader, host, network, now)):
            yield host.index


def _is_reachable(reader: Host, other: Host, network: Network, now: int) -> bool:
    """Return whether two members list each other as alive, and exchange datagrams promptly."""
    for source, target in ((reader, other), (other, reader)):
        claim = source.process.components.membership.get(target.member)
        link = network._links.get((source.index, target.index))
        if (
            claim is None
            or (claim.state, claim.epoch) != (ALIVE, target.process.components.membership.me.epoch)
            or claim.address != target.source_address
            or target.paused
            or target.service_time_ns
            or network._is_cut(source.index, target.index, now)
            or not _is_healthy_link(network.faults if link is None else link.faults)
        ):
            return False
    return True


def _own_dot(peer: Peer, key: str) -> Dot | None:
    """Return the dot of the latest acknowledged write that `peer` remembers for `key`."""
    return peer.shard_coordinator.reader.own_writes.get(_shard_number(key), {}).get(encode_key(key))


def _required_replicas(peer: Peer, key: str) -> int:
    """Return the number of replicas that `key` needs, according to `peer`."""
    placement = peer.rebalancer.placement
    return min(placement.replication_factor, len(placement.preference_list(_shard_number(key))))


def _is_healthy_link(faults: Faults) -> bool:
    """Return whether a link with `faults` delivers most datagrams promptly."""
    other_faults = replace(
        faults, loss=0.0, delay=0.0, duplicate=0.0, reorder=0.0, replay=0.0, silent=0.0, mtu=0.0
    )
    if 0 < faults.mtu < MAX_DATAGRAM:
        return False
    is_fast = nanoseconds(faults.delay, "delay") <= MAX_DELAY_NS
    return other_faults == replace(Faults(), delay=0.0) and is_fast and faults.loss <= MAX_LOSS
