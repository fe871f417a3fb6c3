"""The checkers' record of a write to a sharded map, and whether a member must have the write."""

from collections.abc import Sequence
from dataclasses import dataclass

from coterie.crdt.core.context import Dot
from coterie.crdt.core.expiry import EXPIRY_UNIT_NS
from coterie.crdt.core.keys import encode_key
from coterie.crdt.core.values import DELETED, expiry_of, unpack
from coterie.crdt.types.shard import Shard, encoded_value
from coterie.gossip import Peer
from coterie.gossip.sharding.executor import MAX_WRITE_AGE_NS
from coterie.gossip.sharding.reads import ShardKey
from coterie.gossip.sharding.shard_numbers import shard_of
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Exemption, Report
from coterie.sim.invariants.exemptions import Exemptions
from coterie.sim.invariants.peer_state import ProcessId, current_peers
from coterie.sim.invariants.wrong_clocks import WrongClocks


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
    if peer is None:
        return None
    replica = peer.components.rebalancer.replicas.by_shard.get(shard_number(key))
    return None if replica is None else replica.shard


def has_write(peer: Peer | None, key: str, write: Write) -> bool:
    """Return whether `peer` has received `write`, even if it was overwritten since."""
    replica = replica_of(peer, key)
    return replica is not None and write.dot in replica.seen


def own_dot(peer: Peer, key: str) -> Dot | None:
    """Return the dot of the latest acknowledged write that `peer` remembers for `key`."""
    own_writes = peer.components.shard_coordinator.reader.own_writes
    return own_writes.get(shard_number(key), {}).get(encode_key(key))


def visible_number(replica: Shard, key: str, any_host: Host) -> int | None:
    """Return the number of the write that `replica` shows at the true time, or None."""
    _, payload = replica.latest(encode_key(key))
    clocks = any_host.clocks
    true_wall = clocks.wall() - clocks.error
    if payload is DELETED or 0 < expiry_of(payload) * EXPIRY_UNIT_NS <= true_wall:
        return None
    number = unpack(encoded_value(payload))
    return number if isinstance(number, int) else None


class WriteExpiry:
    """Bounds the time at which a write expires.

    The executor of a write assigns its expiry time, so the answer depends on clocks. `slack` is the
    tolerance for their drift.
    """

    def __init__(self, hosts: Sequence[Host], clocks: WrongClocks, report: Report) -> None:
        self._hosts = hosts
        self._clocks = clocks
        self._report = report

    def must_have_expired(self, write: Write, at: int) -> bool:
        """Return whether a read that starts at the time `at` must not return `write`."""
        if not write.ttl or write.acked_at is None:
            return False
        # A delayed copy of the write may reach a second executor up to `MAX_WRITE_AGE_NS` later.
        overdue = at - (write.acked_at + write.ttl + MAX_WRITE_AGE_NS + self._clocks.slack)
        return overdue > 0 and not self._is_within_clock_error(write, overdue)

    def may_have_expired(self, write: Write, is_final: bool) -> bool:
        """Return whether `write` may be invisible by now.

        A wrong clock may hide an entry temporarily. At the end of the run (`is_final`) the entry
        must be back, unless the executor had a wrong clock and could not correct the expiry time.
        """
        if not write.ttl:
            return False
        remaining = (
            write.started_at + write.ttl - self._clocks.slack - self._hosts[0].clocks.elapsed
        )
        if remaining <= 0:
            return True
        if not self._is_within_clock_error(write, remaining):
            return False
        if not is_final or self._clocks.most_clocks_were_wrong(write.started_at):
            return True
        if self._clocks.half_of_the_clocks_were_wrong(write.started_at):
            return True
        # The expiry must be corrected if its executor still runs and now has the right time.
        has_executor = any(
            write.dot in replica.own_dots
            for peer in current_peers(host for host in self._hosts if not host.clocks.error)
            if (replica := peer.components.rebalancer.replicas.by_shard.get(write.shard))
        )
        return self._report.exempt(Exemption.EXPIRY_NOT_CORRECTED, when=not has_executor)

    def _is_within_clock_error(self, write: Write, error: int) -> bool:
        """Return whether wrong clocks may have moved the expiry of `write` by `error`."""
        is_within = error <= self._clocks.clock_spread(write.started_at)
        return self._report.exempt(Exemption.SHARD_CLOCK_WRONG, when=is_within)


class MissedWrites:
    """Grants the exceptions for writes whose holders a member does not wait for.

    A new replica of a shard normally waits for the shard's previous holders before it answers
    reads. It cannot wait for a holder that it does not know, and it may give up on one that is
    gone.
    """

    def __init__(self, hosts: Sequence[Host], exemptions: Exemptions, report: Report) -> None:
        self._hosts = hosts
        self._exemptions = exemptions
        self._report = report

    def is_out_of_reach(self, peer: Peer, key: str, write: Write) -> bool:
        """Return whether `peer` may miss `write` because it does not wait for its holders."""
        return (
            self._was_given_up(key, write)
            or self._is_separate(peer, key, write)
            or self._was_displaced(peer, key, write)
        )

    def _was_given_up(self, key: str, write: Write) -> bool:
        """Return whether a replica lacks `write` and was allowed to stop waiting for holders."""
        for peer in current_peers(self._hosts):
            replica = replica_of(peer, key)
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
        claim = peer.components.membership.last_claim(name)
        timing = peer.components.timing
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

    def _is_separate(self, peer: Peer, key: str, write: Write) -> bool:
        """Return whether `peer` started a new cluster, and never met a member that has `write`."""
        # An inventory is a participant's published list of the shards that it stores.
        inventories = peer.components.placement.announcements.inventories
        for host in self._hosts:
            may_have_write = host.peer is None or has_write(host.peer, key, write)
            if may_have_write and (
                peer.components.membership.get(host.member) or host.member in inventories
            ):
                return False
        return self._report.exempt(Exemption.READ_IN_SEPARATE_CLUSTER)

    def _was_displaced(self, peer: Peer, key: str, write: Write) -> bool:
        """Return whether `peer` lists a different member under the name of a holder of `write`."""
        for holder in current_peers(self._hosts):
            listed = peer.components.membership.get(holder.name)
            if listed is None or not listed.state.running or not has_write(holder, key, write):
                continue
            if listed.key != holder.components.membership.me.key:
                return self._report.exempt(Exemption.HOLDER_DISPLACED)
        return False
