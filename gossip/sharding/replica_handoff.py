"""Drops the replica of a shard that is no longer assigned to this member, once that is safe.

In each round, this member compares its replica with those of the holders. Each holder reports
whether its replica is `COMPLETE`, has all writes of the local replica (`HAS_ALL`), and has further
writes (`HAS_MORE`). The local replica serves reads and writes until every holder confirms the first
two.

A report says nothing about writes that arrive during the round. The replica is therefore dropped
only if its `version`, which counts its changes, is the same as at the start of the round.

Suppose that the member tables of A and B disagree, and each takes the other for the holder. Both
have all the data, so both would confirm, and both would drop it. A report therefore confirms
nothing if its sender is handing off the shard too (`HANDING_OFF`).
"""

from .comparison import COMPLETE, HANDING_OFF, HAS_ALL, HAS_MORE
from .leave_progress import LeaveProgress
from .placement import Placement
from .replicas import ShardReplica, ShardReplicas
from .round_planning import RoundPlanner
from .round_reports import Round
from .shard_numbers import has_shard


class ReplicaHandoff:
    """Evaluates the reports about the replicas that this member is handing off."""

    def __init__(
        self,
        placement: Placement,
        replicas: ShardReplicas,
        planner: RoundPlanner,
        leave_progress: LeaveProgress,
    ) -> None:
        self._placement = placement
        self._replicas = replicas
        self._planner = planner
        self._leave_progress = leave_progress

    def drop_if_confirmed(
        self, shard_id: int, replica: ShardReplica, round_: Round, is_leaving: bool
    ) -> None:
        """Drop a replica once every holder has all its data and is not handing off the shard."""
        holders = self._placement.holders(shard_id)
        reports = round_.reports[shard_id]
        self._record_handoff_match(shard_id, replica, round_)
        staying = [name for name, report in reports.items() if not report.flags & HANDING_OFF]
        has_all = {name for name in staying if reports[name].flags & HAS_ALL}
        complete = {name for name in has_all if reports[name].flags & COMPLETE}
        # Only a complete replica can take the place of a complete one.
        confirmers = complete if has_shard(self._replicas.once_complete, shard_id) else has_all
        if is_leaving:
            self._leave_progress.record(replica, round_.versions[shard_id], sorted(confirmers))
        is_confirmed = bool(holders) and complete.issuperset(holders)
        # A leaving member keeps a replica as a spare if the shard would otherwise be on too few
        # members, hosts or zones.
        if not is_confirmed or has_shard(round_.kept, shard_id):
            return
        if replica.version == round_.versions[shard_id]:
            self._replicas.drop(shard_id)
        else:
            # Every write is sent to all complete replicas, so a busy replica would change during
            # every round. Mark the replica as incomplete, so that a later round can drop it.
            self._replicas.revoke(1 << shard_id)

    def _record_handoff_match(self, shard_id: int, replica: ShardReplica, round_: Round) -> None:
        """Record if a replica that is being handed off needs no further repair."""
        reports = round_.reports[shard_id]
        self._planner.on_handoff_compared(replica)
        # An incomplete replica serves no reads, so it need not have the writes of the others.
        relevant = HAS_ALL | HAS_MORE if self._replicas.is_complete(shard_id) else HAS_ALL
        is_match = all(report.flags & relevant == HAS_ALL for report in reports.values())
        if is_match and round_.has_all_responded(shard_id):
            self._planner.on_matched(replica, round_.versions[shard_id], round_.participants_hash)
