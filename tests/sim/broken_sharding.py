"""Mutants of sharded maps. See `mutants`.

Random plans rarely expose some of these mutants, so `invariants/sharding/test_checker.py` has a
scenario for those.
"""

from dataclasses import replace

from coterie.gossip.sharding import executor, expiry, reads, write_replication
from coterie.gossip.sharding.announcements import Announcements
from coterie.gossip.sharding.comparison import HAS_ALL
from coterie.gossip.sharding.erasure import ShardEraser
from coterie.gossip.sharding.expiry import ShardExpiry
from coterie.gossip.sharding.operation_history import OperationHistory
from coterie.gossip.sharding.placement import Placement
from coterie.gossip.sharding.reads import ShardReader
from coterie.gossip.sharding.replica_handoff import ReplicaHandoff
from coterie.gossip.sharding.replicas import ShardReplicas
from coterie.gossip.sharding.round_planning import RoundPlanner
from coterie.gossip.sharding.write_replication import WriteReplicator
from tests.sim.broken_collection import keep_no_late_deletes


def drops_replica_without_handoff(patch):
    """Drop a replica that is no longer assigned to the member, without confirming the handoff."""
    original = RoundPlanner.plan

    def patched(self, *args):
        asked, copies = original(self, *args), self._replicas.by_shard
        for number in [number for number, replica in copies.items() if replica.is_handing_off]:
            self._replicas.drop(number)
            asked.pop(number, None)
        return asked

    patch.setattr(RoundPlanner, "plan", patched)


def acks_write_before_replication(patch):
    """Acknowledge a write as soon as the first replica is stored."""
    original = WriteReplicator.start

    def patched(self, request, *args):
        original(self, request._replace(required_acks=1), *args)

    patch.setattr(WriteReplicator, "start", patched)
    patch.setattr(write_replication, "MAX_LAG_WAIT_NS", 0)


def new_replica_is_complete_immediately(patch):
    """Serve reads from a new replica before it has received the data."""
    original = ShardReplicas.get_or_create

    def patched(self, number):
        is_new, replica = number not in self.by_shard, original(self, number)
        if is_new:
            self.set_complete(number)
        return replica

    patch.setattr(ShardReplicas, "get_or_create", patched)


def outgoing_replica_misses_writes(patch):
    """Stop updating a replica during its handoff, but keep serving reads from it."""
    patch.setattr(Placement, "complete_replica_members", lambda self, shard: self.holders(shard))
    original = ShardReplicas.merge_missing

    def patched(self, number, data):
        if number not in self.by_shard or not self.by_shard[number].is_handing_off:
            original(self, number, data)

    patch.setattr(ShardReplicas, "merge_missing", patched)


def partition_reports_entries_as_absent(patch):
    """Report entries as absent on the side of a partition that has no replica."""
    patch.setattr(Announcements, "absent", lambda *_: {})


def applies_delayed_writes(patch):
    """Let a long-delayed request overwrite later writes."""
    patch.setattr(executor, "MAX_WRITE_AGE_NS", 2**62)
    patch.setattr(expiry, "TOMBSTONE_RETENTION_NS", 0)
    patch.setattr(expiry, "SCAN_INTERVAL_NS", 10**9)


def read_ignores_own_writes(patch):
    """Read from the first complete replica, even if it is missing the reader's own writes."""
    patch.setattr(ShardReader, "get_local", lambda *_: None)
    patch.setattr(reads, "AUTHORITATIVE", reads.HAS_OWN_WRITES)


def purges_tombstones_despite_absent_members(patch):
    """Purge tombstones after the usual retention, even while a member is absent."""
    keep_no_late_deletes(patch)
    original = ShardExpiry.tombstone_bound
    patch.setattr(ShardExpiry, "tombstone_bound", lambda self, _: original(self, ()))


def ignores_erasure_orders(patch):
    """Remove an erasure order without erasing the entries."""
    original = ShardEraser._on_order_changed

    def patched(self, key):
        self.erase = lambda *_: None
        original(self, key)
        del self.erase

    patch.setattr(ShardEraser, "_on_order_changed", patched)


def drops_replica_with_unsent_writes(patch):
    """Drop a replica once the holders are complete, even if they lack some of its writes."""
    original = ReplicaHandoff.drop_if_confirmed

    def patched(self, number, replica, round_, is_leaving):
        reports = round_.reports[number]
        forged = {name: r._replace(flags=r.flags | HAS_ALL) for name, r in reports.items()}
        original(self, number, replica, replace(round_, reports={number: forged}), is_leaving)

    patch.setattr(ReplicaHandoff, "drop_if_confirmed", patched)


def applies_retried_increments_twice(patch):
    """Apply an atomic operation whenever its ID is unknown."""
    patch.setattr(OperationHistory, "excludes", lambda *_: True)


CAUGHT_BY = {
    applies_retried_increments_twice: (
        "tests/gossip/sharding/test_operations.py"
        "::test_retried_increment_is_not_applied_to_an_entry_that_arrived_without_its_record"
    ),
}
"""The mutants that random plans rarely catch, each with the test that does."""
