"""Tracks which replicas of a leaving member the members that stay have received.

A leaving member hands off each replica to the shard's new holders. The replica's data is in danger
until one member that stays has confirmed it. An announcement is no confirmation: during an outage,
two leaving members would each rely on the other's replica.

Once all holders have confirmed, the replica is dropped, unless the shard would then be on too few
members, hosts or zones. Otherwise, members that stop in turn would move all data to the last disk.
Such a replica is retained in the data directory instead (`replicas.py`).
"""

from collections.abc import Collection

from coterie.gossip.member import LEFT, has_disk
from coterie.gossip.peer_context import PeerContext

from .placement import Placement
from .replicas import ShardReplica, ShardReplicas
from .shard_numbers import has_shard


class LeaveProgress:
    """Records the confirmations that a leaving member receives, and reports what is left to do."""

    def __init__(self, shared: PeerContext, placement: Placement, replicas: ShardReplicas) -> None:
        self._membership = shared.membership
        self._placement = placement
        self._replicas = replicas

    def record(self, replica: ShardReplica, version: int, names: Collection[str]) -> None:
        """Record that the members `names`, which stay, have all data of `version` of `replica`."""
        running = self._placement.running
        if confirmers := {name: running[name].epoch for name in names if name in running}:
            replica.confirmed_version = version
            replica.confirmed_by = confirmers

    def _is_confirmed(self, replica: ShardReplica) -> bool:
        """Return whether a member has confirmed `replica`, and has not failed since.

        Later writes that other members execute do not count, because the executor has them too.
        """
        if replica.confirmed_version < replica.written_version:
            return False
        for name, epoch in replica.confirmed_by.items():
            claim = self._membership.get(name)
            if claim is not None and claim.epoch == epoch:
                # A member that leaves of its own accord hands off the data in turn.
                has_left_voluntarily = claim.state is LEFT and not claim.accuser
                if claim.state.running or has_left_voluntarily:
                    return True
        return False

    def is_on_all_holders(self, shard_id: int) -> bool:
        """Return whether the current holders of a shard have all confirmed the local replica."""
        placement = self._placement
        replica = self._replicas.by_shard[shard_id]
        holders = placement.holders(shard_id)
        return (
            bool(holders)
            and replica.confirmed_version >= replica.written_version
            and all(
                placement.running[name].epoch == replica.confirmed_by.get(name) for name in holders
            )
        )

    def is_finished(self) -> bool:
        """Return whether every remaining replica is to be retained, and is on all its holders."""
        to_retain = self._placement.dependent_on_self()
        # A member that has just become ready can take these replicas, but its status may be late.
        others = {member.name for member in self._membership.full_others()}
        if to_retain and not others.issubset(self._placement.running):
            return False
        return all(
            has_shard(to_retain, shard_id) and self.is_on_all_holders(shard_id)
            for shard_id in self._replicas.by_shard
        )

    def has_transferable_replicas(self) -> bool:
        """Return whether any handoff can proceed without waiting for a stopped member."""
        replicas = self._replicas
        reachable = replicas.stored() & ~self._placement.unreachable()
        return replicas.has_data() and bool(reachable or self.endangered_shards())

    def endangered_shards(self) -> list[int]:
        """Return the shards whose local replica no member that stays has confirmed."""
        replicas = self._replicas
        if not replicas.has_data():
            return []
        return [
            shard_id
            for shard_id, replica in replicas.by_shard.items()
            if not self._is_confirmed(replica)
            and (replica.has_current_writes() or has_shard(replicas.once_complete, shard_id))
        ]

    def has_endangered_writes(self) -> bool:
        """Return whether an endangered replica has an entry or a tombstone."""
        stored = self._replicas.by_shard
        return any(len(stored[shard_id].shard) for shard_id in self.endangered_shards())

    def has_unique_entries(self) -> bool:
        """Return whether this member has entries that no other member is known to have.

        Members that are leaving too count only if no member stays.
        """
        placement = self._placement
        me = self._membership.me.name
        placement.refresh()
        self._replicas.measure()
        staying = placement.sites.keys()
        others = (staying or placement.running.keys()) - {me}
        return any(
            self._replicas.by_shard[shard_id].size.entries
            and others.isdisjoint(placement.complete_replica_members(shard_id))
            and not self._may_be_on_failed_member(self._replicas.by_shard[shard_id])
            for shard_id in self.endangered_shards()
        )

    def _may_be_on_failed_member(self, replica: ShardReplica) -> bool:
        """Return whether a member has confirmed `replica`, and may only have been cut off since."""
        return replica.confirmed_version >= replica.written_version and any(
            replica.confirmed_by.get(member.name) == member.epoch and not member.refused
            for member in self._membership.failed()
        )

    def retain_confirmed_replicas(self) -> None:
        """Mark the complete, confirmed replicas as retained, if this member has a disk."""
        replicas = self._replicas
        if has_disk(self._membership.me.extensions):
            for shard_id, replica in replicas.by_shard.items():
                if has_shard(replicas.once_complete, shard_id) and self._is_confirmed(replica):
                    replicas.retain(shard_id)
