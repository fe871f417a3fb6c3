"""Chooses the shards that a rebalancing round compares, and the members to compare them with.

A round asks:

* all members about a holder's incomplete replica, because any of them may have writes;
* all members before tombstones are purged, for the same reason;
* the other holders about a complete replica that has changed or has expired entries;
* the holders about a replica that this member is handing off.

An idle cluster should do no work, so only the shards in `ShardReplicas.unsettled` are examined.
Every change to a replica adds its shard to that set. The planner removes the shard once its replica
has matched the other holders, or while it waits for a repair.

A `Match` remains valid until the replica changes, or the members that `_match_key` identifies do.
"""

from collections.abc import Iterable
from typing import NamedTuple

from coterie.gossip.peer_context import PeerContext
from coterie.gossip.timing import MILLISECOND, SECOND

from .announcements import AbsentMember
from .expiry import Garbage
from .leave_progress import LeaveProgress
from .placement import Placement
from .replicas import Match, ShardReplica, ShardReplicas
from .shard_numbers import bit_positions, has_shard

ROUND_INTERVAL_NS = 400 * MILLISECOND
"""Interval between rounds that transfer nothing."""

REPAIR_DELAY_NS = 2 * SECOND
"""Delay from a change until complete replicas are compared. Later changes join that comparison."""

MAX_BLOCKED_BACKOFF_NS = 30 * SECOND
"""Maximum backoff between requests about replicas that are blocked on an absent member."""


class BlockedRetry(NamedTuple):
    """The next retry of the replicas that wait for a stopped member's data."""

    at: int
    inputs: object
    """The placement and the membership at the previous retry. A change resets the backoff."""
    backoff: int


class RoundPlanner:
    """Decides when each local replica is compared, and with whom."""

    def __init__(
        self,
        shared: PeerContext,
        placement: Placement,
        replicas: ShardReplicas,
        leave_progress: LeaveProgress,
    ) -> None:
        self._membership = shared.membership
        self._placement = placement
        self._replicas = replicas
        self._leave_progress = leave_progress
        self._planned_for: object = None
        """Identifies the holders and participants for which a round last examined all shards."""
        self._awaiting_repair: set[int] = set()
        """The shards whose complete replicas are to be compared at `_repair_at`."""
        self._repair_at = 0
        self._partial_transfers: dict[int, str] = {}
        """The shards that have received a partial transfer since the last plan, with its sender."""
        self._blocked_retry = BlockedRetry(0, None, ROUND_INTERVAL_NS)

    def add_candidates(self, shard_ids: Iterable[int]) -> None:
        """Mark `shard_ids` as unsettled, and all local shards if the placement has changed."""
        placement = self._placement
        replicas = self._replicas
        held = placement.assigned_shards(self._membership.me.name)
        inputs = held, placement.ranking_version, placement.participants_hash
        if self._planned_for != inputs:
            self._planned_for = inputs
            replicas.unsettled.update(replicas.by_shard, bit_positions(held))
        replicas.unsettled.update(shard_ids)

    @property
    def awaits_repair(self) -> bool:
        """Whether a comparison of changed replicas is scheduled."""
        return bool(self._awaiting_repair)

    def has_work(self, now: int) -> bool:
        return bool(self._replicas.unsettled) or self._is_repair_due(now)

    def plan(self, garbage: dict[int, Garbage], is_leaving: bool, now: int) -> dict[int, list[str]]:
        """Return the members to query by shard. `garbage` has the entries that await purging."""
        replicas = self._replicas
        asked = self._plan_held_shards(garbage, is_leaving, now)
        asked |= self._plan_handoffs(garbage, is_leaving, now)
        self._partial_transfers.clear()
        if others := self._other_participants():
            # These replicas became complete while this member was alone.
            asked |= dict.fromkeys(bit_positions(replicas.unverified), others)
        # The next round checks whether these comparisons have succeeded.
        replicas.unsettled.update(asked)
        return asked

    def on_matched(self, replica: ShardReplica, version: int, members_key: bytes) -> None:
        """Stop comparing a replica until its `version` or the compared members change."""
        replica.last_match = Match(version, members_key)

    def on_partial_transfer(self, shard_id: int, sender: str) -> None:
        """Compare a replica in the next round, because `sender` has more writes for the replica.

        Otherwise each part of a large repair would wait for `REPAIR_DELAY_NS`, and the replica
        would serve stale reads all the while.
        """
        self._partial_transfers[shard_id] = sender
        self._replicas.unsettled.add(shard_id)

    def on_handoff_compared(self, replica: ShardReplica) -> None:
        """Make the next repair of a replica that is being handed off wait for the full delay."""
        replica.compare_at = 0

    def defer_catch_up(
        self, replica: ShardReplica, until: int, absent: dict[str, AbsentMember]
    ) -> None:
        """Skip an incomplete replica until the time `until`, or until the membership changes."""
        replica.deferred_until = until
        replica.deferred_for = self._membership_key(absent)

    def end_deferrals(self) -> None:
        for replica in self._replicas.by_shard.values():
            replica.deferred_until = 0

    def _other_participants(self) -> list[str]:
        return [name for name in self._placement.running if name != self._membership.me.name]

    def _plan_held_shards(
        self, garbage: dict[int, Garbage], is_leaving: bool, now: int
    ) -> dict[int, list[str]]:
        placement = self._placement
        replicas = self._replicas
        me = self._membership.me.name
        held = placement.assigned_shards(me)
        others = self._other_participants()
        membership_key = self._membership_key(placement.absent())
        retry_blocked = self._take_blocked_retry(membership_key, is_leaving, now)
        repairs = self._take_due_repairs(now)
        asked = {}
        for shard_id in sorted(replicas.unsettled):
            if not has_shard(held, shard_id):
                continue
            replica = replicas.get_or_create(shard_id)
            replica.mark_held(now)
            if not replicas.is_complete(shard_id):
                # A catch-up that is not urgent is deferred, unless the membership changes again.
                is_due = now >= replica.deferred_until or replica.deferred_for != membership_key
                if is_due and (retry_blocked or not replica.is_blocked):
                    asked[shard_id] = others
            elif shard_id in garbage and garbage[shard_id].tombstones:
                asked[shard_id] = others
            elif sender := self._partial_transfers.get(shard_id):
                # The sender need not be a holder. It may be handing off the shard.
                partners = {sender, *placement.holders(shard_id)}
                asked[shard_id] = [name for name in others if name in partners]
            elif shard_id not in garbage and self._has_matched(shard_id):
                replicas.unsettled.remove(shard_id)
            elif shard_id in garbage or shard_id in repairs:
                asked[shard_id] = [name for name in placement.holders(shard_id) if name != me]
            else:
                self._schedule_repair(shard_id, now)
        return asked

    def _plan_handoffs(
        self, garbage: dict[int, Garbage], is_leaving: bool, now: int
    ) -> dict[int, list[str]]:
        placement = self._placement
        replicas = self._replicas
        progress = self._leave_progress
        held = placement.assigned_shards(self._membership.me.name)
        endangered = set(progress.endangered_shards()) if is_leaving else ()
        # A leaving member keeps these replicas as spares, so their handoff ends without a drop.
        kept = placement.dependent_on_self() if is_leaving else 0
        asked = {}
        for shard_id in sorted(replicas.unsettled):
            if shard_id not in replicas.by_shard:
                replicas.unsettled.remove(shard_id)
            elif not has_shard(held, shard_id):
                replicas.by_shard[shard_id].mark_handing_off()
                if has_shard(kept, shard_id) and progress.is_on_all_holders(shard_id):
                    continue
                names = self._handoff_partners(shard_id, shard_id in endangered, is_leaving, now)
                if not is_leaving and shard_id in garbage and garbage[shard_id].expired:
                    # The handoff may last long, and a purge needs the reports of all holders.
                    names = sorted({*names, *placement.holders(shard_id)})
                if names:
                    asked[shard_id] = names
        return asked

    def _take_due_repairs(self, now: int) -> set[int]:
        """Mark the shards whose repair is due as unsettled again, and return them."""
        if not self._is_repair_due(now):
            return set()
        repairs, self._awaiting_repair = self._awaiting_repair, set()
        self._replicas.unsettled |= repairs
        return repairs

    def _schedule_repair(self, shard_id: int, now: int) -> None:
        """Set a complete replica aside until the next comparison of all changed replicas."""
        if not self._awaiting_repair:
            self._repair_at = now + REPAIR_DELAY_NS
        self._awaiting_repair.add(shard_id)
        self._replicas.unsettled.remove(shard_id)

    def _is_repair_due(self, now: int) -> bool:
        return bool(self._awaiting_repair) and now >= self._repair_at

    def _has_matched(self, shard_id: int) -> bool:
        """Return whether neither a replica nor its `_match_key` changed since the last match."""
        replica = self._replicas.by_shard[shard_id]
        last = replica.last_match
        if last is None or last.version != replica.version:
            return False
        return last.members_key == self._match_key(shard_id)

    def _match_key(self, shard_id: int) -> bytes:
        """Return a key of the members whose change requires a new comparison of a replica."""
        if self._replicas.by_shard[shard_id].is_handing_off:
            # Holders do not repair this replica, so it must find its own gaps after a partition.
            return self._placement.participants_hash
        return self._placement.holders_key(shard_id)

    def _handoff_partners(
        self, shard_id: int, is_endangered: bool, is_leaving: bool, now: int
    ) -> list[str]:
        """Return the members to query in this round about a replica that is being handed off.

        `is_endangered` means that this member leaves, and no member that stays has confirmed the
        data.
        """
        placement = self._placement
        replica = self._replicas.by_shard[shard_id]
        holders = placement.holders(shard_id)
        me = self._membership.me.name
        complete = [name for name in placement.complete_replica_members(shard_id) if name != me]
        # If all holders have caught up, their confirmations can finish the handoff.
        if holders and set(complete).issuperset(holders):
            return holders
        if is_endangered:
            # Only a complete replica can take the place of a complete one.
            needs_complete = has_shard(self._replicas.once_complete, shard_id)
            return [name for name in holders if name in complete or not needs_complete]
        if is_leaving or self._has_matched(shard_id):
            return []
        # A new holder may defer its catch-up. Meanwhile the complete replicas serve reads, so they
        # need the writes that this replica received in a partition.
        replica.compare_at = replica.compare_at or now + REPAIR_DELAY_NS
        is_due = now >= replica.compare_at or shard_id in self._partial_transfers
        return complete if is_due else []

    def _membership_key(self, absent: dict[str, AbsentMember]) -> bytes:
        """Return a key that identifies the holders, and the live, leaving and awaited members."""
        leaving = [name for name, status in self._placement.statuses.items() if status.is_leaving]
        awaited = [name for name, member in absent.items() if member.is_awaited]
        # The empty string separates the two lists of names.
        parts = [str(self._placement.ranking_version), *leaving, "", *awaited]
        return self._placement.participants_hash + "\0".join(parts).encode()

    def _take_blocked_retry(self, membership_key: bytes, is_leaving: bool, now: int) -> bool:
        """Return whether this round retries the blocked replicas, and if so, back off."""
        retry = self._blocked_retry
        inputs = (self._placement.version, membership_key)
        if inputs == retry.inputs and now < retry.at and not is_leaving:
            return False
        delay = retry.backoff if inputs == retry.inputs else ROUND_INTERVAL_NS
        backoff = min(2 * delay, MAX_BLOCKED_BACKOFF_NS)
        self._blocked_retry = BlockedRetry(now + delay, inputs, backoff)
        return True

    def check(self) -> None:
        """Assert that the replicas which no round will examine need no work."""
        replicas = self._replicas
        for shard_id in replicas.by_shard.keys() - replicas.unsettled - self._awaiting_repair:
            replica = replicas.by_shard[shard_id]
            matched_version = replica.last_match and replica.last_match.version
            assert replicas.is_complete(shard_id), "no round would complete the replica"
            assert matched_version == replica.version, "no round would compare the replica"
