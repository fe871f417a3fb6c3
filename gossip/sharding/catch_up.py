"""Decides when a local shard replica is complete, so that it may report a key as missing.

In each rebalancing round, a holder with an incomplete replica gets a report from the other members,
and takes the first of these steps that applies:

1. If a member has further writes, fetch them. This waits if the shard has enough replicas, so that
   short-lived processes and brief absences move no data.
2. If a member that has announced a replica does not respond, wait. Any other silent member counts
   as partitioned, and keeps its writes until the holders confirm them.
3. If any replica is complete, or was before a restart, become complete.
4. If an awaited member had the shard, wait for it.
5. Otherwise, bootstrap the shard: become complete with the writes that there are.

A bootstrap can be wrong. Suppose that a new member starts alone, bootstraps every shard, and then
meets a cluster with data. Its empty replicas would report every key as missing. A replica that
became complete without any report is therefore unverified, and becomes incomplete again if the
shard turns out to exist elsewhere.
"""

from coterie.gossip.peer_context import PeerContext
from coterie.gossip.timing import SECOND

from .comparison import COMPLETE, RETAINED, WAS_COMPLETE
from .expiry import loss_marker
from .lost_replicas import LostReplicas
from .placement import Placement, union
from .readiness import ShardReadiness
from .replicas import ShardReplica, ShardReplicas
from .round_planning import RoundPlanner
from .round_reports import Round
from .shard_numbers import has_shard
from .transfers import Move, Transfers

RECOVERY_DELAY_NS = SECOND
"""How long a member must have been a holder before it restores an under-replicated shard."""

MAX_PLACEMENT_LAG_NS = 3 * SECOND
"""How long a new holder's replica stays incomplete because other members do not know of the holder.
The limit keeps a member with a different member table from blocking the catch-up.
"""


class CatchUp:
    """Completes the incomplete replicas, and verifies or revokes the unverified ones."""

    def __init__(
        self,
        shared: PeerContext,
        placement: Placement,
        replicas: ShardReplicas,
        *,
        planner: RoundPlanner,
        transfers: Transfers,
        readiness: ShardReadiness,
        lost_replicas: LostReplicas,
    ) -> None:
        self._shared = shared
        self._membership = shared.membership
        self._placement = placement
        self._replicas = replicas
        self._planner = planner
        self._transfers = transfers
        self._readiness = readiness
        self._lost_replicas = lost_replicas

    def advance(self, shard_id: int, replica: ShardReplica, round_: Round, now: int) -> None:
        """Mark a replica as complete, or queue fetches of its missing data."""
        reports = round_.reports[shard_id]
        replica.is_blocked = False
        if round_.has_unverified(shard_id):
            # Another member is about to find out whether its replica is complete.
            return
        ahead = round_.members_ahead(shard_id)
        if complete := [name for name in ahead if reports[name].flags & COMPLETE]:
            fetch_at = replica.holder_since + self._catch_up_delay(shard_id, round_)
            self._planner.defer_catch_up(replica, fetch_at, round_.absent)
            if now >= fetch_at:
                self._transfers.moves.append(Move.fetch(min(complete), shard_id))
        elif sources := self._incomplete_sources(shard_id, ahead, round_):
            self._transfers.moves.extend(Move.fetch(name, shard_id) for name in sources)
        else:
            self._complete_if_safe(shard_id, replica, round_, now)

    def _incomplete_sources(self, shard_id: int, ahead: list[str], round_: Round) -> list[str]:
        """Choose whom to fetch from among `ahead`, whose incomplete replicas have further writes.

        This replica would serve the outdated entries of a retained replica, so a retained replica
        is fetched last, and not while a better source may yet appear.
        """
        reports = round_.reports[shard_id]
        current = [name for name in ahead if not reports[name].flags & RETAINED]
        if current or not ahead:
            return current
        is_member_missing = round_.unresponsive(shard_id) or round_.is_awaited(shard_id)
        return [] if is_member_missing and not self._was_complete(shard_id, round_) else ahead

    def _was_complete(self, shard_id: int, round_: Round) -> bool:
        """Return whether the local replica or a reported one is or was complete."""
        is_reported = round_.has_once_complete(shard_id)
        return is_reported or has_shard(self._replicas.once_complete, shard_id)

    def _complete_if_safe(
        self, shard_id: int, replica: ShardReplica, round_: Round, now: int
    ) -> None:
        """Mark a replica that has nothing to fetch as complete, unless writes may be elsewhere."""
        unresponsive = round_.unresponsive(shard_id)
        if any(self._placement.has_replica(name, shard_id) for name in unresponsive):
            # That member may have writes which no responder has.
            return
        if round_.has_complete(shard_id):
            # A member that does not know this holder would acknowledge writes without it.
            has_waited = now >= replica.holder_since + MAX_PLACEMENT_LAG_NS
            if has_waited or round_.is_known_holder(shard_id):
                self._replicas.set_complete(shard_id)
        elif not self._shared.has_caught_up:
            # This member may not have met the members with complete replicas yet.
            return
        elif self._was_complete(shard_id, round_):
            # The members with complete replicas have all restarted, and this one has their data.
            is_verified = not has_shard(self._replicas.unverified, shard_id)
            self._replicas.set_complete(shard_id, is_verified=is_verified)
        elif not unresponsive:
            self._bootstrap(shard_id, replica, round_)

    def _bootstrap(self, shard_id: int, replica: ShardReplica, round_: Round) -> None:
        """Make a replica complete although no running member has a complete replica, if allowed."""
        absent = round_.absent
        previous_holders = [name for name in absent if has_shard(absent[name].shards, shard_id)]
        if round_.is_awaited(shard_id):
            replica.is_blocked = True
        elif round_.has_same_participants:
            self._lost_replicas.on_rebuilt(shard_id, has_writes=len(replica.shard) > 0)
            # These members may return with old writes, so expired entries must leave tombstones.
            for name in previous_holders:
                replica.shard.add_marker(loss_marker(name, absent[name]))
                self._replicas.mark_changed(shard_id, [])
            self._replicas.set_complete(shard_id, is_verified=bool(round_.reports[shard_id]))

    # The delay before a fetch.

    def _catch_up_delay(self, shard_id: int, round_: Round) -> int:
        """Return how long a holder waits before it fetches a shard from a complete replica."""
        replicas = self._replicas
        is_mostly_here = has_shard(replicas.once_complete | replicas.retained, shard_id)
        if is_mostly_here or round_.is_short_of_room or self._placement.is_any_leaving():
            return 0
        if round_.insufficient is None:
            round_.insufficient = self._find_insufficient(round_)
        is_urgent = has_shard(round_.insufficient, shard_id)
        return RECOVERY_DELAY_NS if is_urgent else self._shared.timing.move_after

    def _find_insufficient(self, round_: Round) -> int:
        """Return a bitmap of the shards with too few replicas that exist or may return."""
        placement = self._placement
        found = dict.fromkeys(placement.sites, 0)
        for shard_id, reports in round_.reports.items():
            for name, report in reports.items():
                # After a restart, only a holder brings its replica up to date.
                wanted = WAS_COMPLETE if name in placement.holders(shard_id) else COMPLETE
                if report.flags & wanted and name in found:
                    found[name] |= 1 << shard_id
        # A starting member's readiness depends only on the running members.
        if self._readiness.is_ready:
            for name, member in round_.absent.items():
                if member.is_awaited and not self._has_left(name):
                    found[name] = placement.announcements.inventory_of(name).shards
        return placement.insufficiently_replicated(found)

    def _has_left(self, name: str) -> bool:
        status = self._placement.announcements.statuses.get(name)
        return status is not None and status.is_leaving

    # Unverified replicas.

    def verify(self, shard_id: int, round_: Round) -> None:
        """Make an unverified replica catch up if the shard exists elsewhere, or else verify it."""
        if round_.exists_elsewhere(shard_id):
            self._replicas.revoke(1 << shard_id)
        elif round_.has_all_responded(shard_id) and round_.has_same_participants:
            self._replicas.set_complete(shard_id)

    def revoke_contested(self) -> None:
        """Make unverified replicas catch up again if another member has a complete replica."""
        if self._replicas.unverified:
            placement = self._placement
            others = {*placement.running, *placement.awaited()} - {self._membership.me.name}
            statuses = placement.announcements.statuses
            contested = union(statuses[name].complete_shards for name in others)
            self._replicas.revoke(self._replicas.unverified & contested)
