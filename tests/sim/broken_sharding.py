"""Mutants of sharded maps. See `mutants`.

Random plans rarely expose some of these mutants, so `invariants/test_sharding.py` has a scenario
for each of them.
"""

from functools import partial

from coterie.gossip.sharding import coordinator, rebalancing
from coterie.gossip.sharding.coordinator import ShardCoordinator
from coterie.gossip.sharding.placement import Placement
from coterie.gossip.sharding.rebalancing import ShardReplica, ShardReplicas


def drops_replica_without_handoff(patch):
    """Drop a replica that is no longer assigned to the member, without confirming the handoff."""
    original = ShardReplicas._plan_round

    def patched(self, *args):
        asked = original(self, *args)
        for number in [number for number, replica in self.copies.items() if replica.is_handing_off]:
            self._drop(number)
            asked.pop(number, None)
        return asked

    patch.setattr(ShardReplicas, "_plan_round", patched)


def acks_write_before_replication(patch):
    """Acknowledge a write as soon as the first replica is stored."""
    original = ShardCoordinator._replicate

    def patched(self, job, now):
        job.need = 1
        original(self, job, now)

    patch.setattr(ShardCoordinator, "_replicate", patched)


def new_replica_is_complete_immediately(patch):
    """Serve reads from a new replica before it has received the data."""
    patch.setattr(rebalancing, "ShardReplica", partial(ShardReplica, is_complete=True))


def outgoing_replica_misses_writes(patch):
    """Stop updating a replica during its handoff, but keep serving reads from it."""
    patch.setattr(Placement, "complete_replica_members", lambda self, shard: self.holders(shard))
    original = ShardReplicas._merge_shard

    def patched(self, number, data):
        if number not in self.copies or not self.copies[number].is_handing_off:
            original(self, number, data)

    patch.setattr(ShardReplicas, "_merge_shard", patched)


def partition_reports_entries_as_absent(patch):
    """Report entries as absent on the side of a partition that has no replica."""
    patch.setattr(Placement, "missing", lambda _: {})


def applies_delayed_writes(patch):
    """Let a long-delayed request overwrite later writes."""
    patch.setattr(coordinator, "MAX_WRITE_AGE_NS", 2**62)
    patch.setattr(rebalancing, "TOMBSTONE_RETENTION_NS", 0)


def read_ignores_own_writes(patch):
    """Read from the first complete replica, even if it is missing the reader's own writes."""
    patch.setattr(ShardCoordinator, "get_local", lambda *_: None)
    patch.setattr(coordinator, "AUTHORITATIVE", coordinator.HAS_OWN_WRITES)
