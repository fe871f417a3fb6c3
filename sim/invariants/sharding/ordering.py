"""Decides whether a value of a sharded map is older than an acknowledged write.

Real time alone does not order writes. Suppose that put A is acknowledged before put B starts. If
the replica that executes B has A, then B replaces A for good. Otherwise both are kept, and the
higher timestamp wins. A can then be visible because a clock was wrong, or because B has expired. If
B is a delete, A can also return once the tombstone is purged: after the time `horizon`, or when a
member stores `horizon_events` tombstones.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from coterie.gossip import Peer
from coterie.gossip.sharding import expiry as shard_expiry
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.host import Host
from coterie.sim.invariants.catalog import Exemption, Report
from coterie.sim.invariants.exemptions import Exemptions
from coterie.sim.invariants.peer_state import current_peers
from coterie.sim.invariants.sharding.writes import Write, WriteExpiry, WritesByKey, has_write
from coterie.sim.invariants.wrong_clocks import Bounds

MAX_SKEW_NS = SECOND // 20
"""Maximum tolerated clock skew. Beyond it, a later write may get an earlier timestamp."""


@dataclass(slots=True)
class Position:
    """What is known about the order of one write relative to the other writes of its key."""

    timestamp: Bounds
    """Bounds on the write's timestamp, which are final once the write is acknowledged."""
    replaced: frozenset[Write] = frozenset()
    """The earlier writes that this write is certain to replace, whatever their timestamps."""
    missed: frozenset[Write] = frozenset()
    """The writes that one of this write's replicas lacked at the acknowledgement."""
    known_hosts: frozenset[int] = frozenset()
    """The hosts whose members the writer knew as participants when the write was acknowledged."""


class WriteOrder:
    """Records the position of each write, and compares values with writes."""

    def __init__(
        self,
        hosts: Sequence[Host],
        writes: WritesByKey,
        expiry: WriteExpiry,
        exemptions: Exemptions,
        report: Report,
    ) -> None:
        self._hosts = hosts
        self._writes = writes
        self._expiry = expiry
        self._exemptions = exemptions
        self._report = report
        self._positions: dict[Write, Position] = {}
        self._too_many_tombstones_at = -1
        """The latest time at which a member stored `horizon_events` tombstones."""

    def on_write_started(self, key: str, write: Write, *, is_healthy: bool) -> None:
        """Record a new write. `is_healthy` means that every replica has the propagated writes."""
        position = Position(self._timestamp_bounds())
        self._positions[write] = position
        if is_healthy:
            writes = self._writes[key]
            position.replaced = frozenset(w for w in writes if w.is_propagated and not w.is_lost)

    def on_write_acked(self, peer: Peer, key: str, write: Write, *, stayed_healthy: bool) -> None:
        """Complete the position of a write by `peer`.

        Unless the cluster `stayed_healthy` during the write, a replica that lacks the earlier
        writes may have executed it.
        """
        position = self._positions[write]
        writes = self._writes[key]
        position.known_hosts = frozenset(h.index for h in self._hosts if self._has_met(peer, h))
        if not stayed_healthy:
            position.replaced = frozenset()
        position.missed = frozenset(
            other
            for other in writes
            if not all(has_write(holder, key, other) for _, holder in write.holders)
        )
        # A write that finds a later timestamp on its key is retried with a timestamp above that.
        highs = [self._positions[other].timestamp.high for other in writes]
        high = max(self._timestamp_bounds().high, *highs)
        # A clock may have gone back while the write waited to be executed.
        low = min(position.timestamp.low, self._exemptions.clocks.lowest_wall(write.started_at))
        position.timestamp = Bounds(low, high)

    def count_tombstones(self, now: int) -> None:
        """Record whether a member has so many tombstones that it may purge them early."""
        for peer in current_peers(self._hosts):
            replicas = peer.components.rebalancer.replicas.by_shard.values()
            count = sum(len(r.shard.tombstones) for r in replicas)
            if count >= peer.components.timing.horizon_events:
                self._too_many_tombstones_at = now

    def is_older(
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
            candidates = [
                w for w in writes if w.is_delete or self._expiry.may_have_expired(w, is_final)
            ]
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
        """Return why one of the `earlier` writes may win against `last`, or None if none may.

        Each of the `earlier` writes was acknowledged before `last` started. `unordered` has the
        writes that `last` may have failed to replace. `missed` has the writes that a holder of
        `last` is known to have lacked.
        """
        writes = self._writes[key]
        positions = self._positions
        position = positions[last]
        # Only timestamps order these writes relative to `last`.
        unordered = [w for w in earlier if w not in position.replaced]
        missed = [w for w in earlier if w in position.missed]
        # A write that had not seen an earlier write only hides it. The earlier write can therefore
        # reappear when `last` expires, or when a successor that also missed it expires.
        successors = [
            w for w in writes if w.number > last.number and positions[w].missed.intersection(missed)
        ]
        if (
            any(self._expiry.may_have_expired(w, is_final) for w in (last, *successors))
            and unordered
        ):
            return Exemption.OUTLIVED_EXPIRED_ENTRY
        # If the two writers knew no participant in common, they were in separate clusters, and the
        # delete could not reach the earlier write.
        if last.is_delete and any(
            positions[w].known_hosts.isdisjoint(position.known_hosts) for w in earlier
        ):
            return Exemption.DELETE_IN_SEPARATE_CLUSTER
        if last.is_delete and any(self._outlived_tombstone(w, last) for w in missed):
            return Exemption.SHARD_PUT_BEYOND_HORIZON
        # A clock that was ahead may have given an earlier write the higher timestamp.
        if any(
            positions[w].timestamp.high > position.timestamp.low + MAX_SKEW_NS for w in unordered
        ):
            return Exemption.ORDERED_BY_WRONG_CLOCKS
        return None

    def _outlived_tombstone(self, put: Write, delete: Write) -> bool:
        """Return whether `put` arrived after members could purge the tombstone of `delete`."""
        # A tombstone stays for the minimum retention time. Unless a member has had too many
        # tombstones since the delete started, it also stays for the time `horizon`.
        retention = shard_expiry.TOMBSTONE_RETENTION_NS
        if self._too_many_tombstones_at < delete.started_at:
            _, holder = delete.holders[0]
            retention = max(retention, holder.components.timing.horizon)
        # A put that has not propagated may still arrive now. `clocks.elapsed` is the current time,
        # and `slack` is the tolerance for clock drift.
        arrived_at = put.propagated_at or self._hosts[0].clocks.elapsed
        return arrived_at - delete.started_at + self._exemptions.clocks.slack >= retention

    def _timestamp_bounds(self) -> Bounds:
        """Return the bounds of a timestamp that any member assigns now."""
        bounds = [
            self._exemptions.clocks.timestamp_bounds(host) for host in self._hosts if host.boots
        ]
        return Bounds(min(bound.low for bound in bounds), max(bound.high for bound in bounds))

    def _has_met(self, peer: Peer, host: Host) -> bool:
        """Return whether `peer` knows the member of `host` as a participant.

        The name alone proves nothing, because members that have never met may have the same name.
        """
        announcements = peer.components.placement.announcements
        if host.member not in announcements.participants():
            return False
        # These are the processes that published the shard announcements under this name.
        authors = [self._exemptions.by_replica[r] for r in announcements.authors_of(host.member)]
        return not authors or any(
            author.host is host or author.directory is host.disk.identity for author in authors
        )
