"""Sharded maps: entries that are stored on only a few members.

In this package, "replica" is short for shard replica, and a set of shards is a bitmap in an `int`.
Each replica has its own causal context, `seen`. Of two concurrent writes to a key, the one with the
later timestamp, or `stamp`, wins.

Terms:

* *Participant*: a member that has announced its sharding settings and its replicas.
* *Preference list*: the ranking of the participants for one shard. The first few are the shard's
  holders.
* *Postponed shard*: a shard that a member has no room for. The member remains a *preferred holder*,
  but the next member in the preference list stands in as the holder.
* *Originator*: the member whose application makes a sharded write, and sends it to an executor.
* *Fence*: the lowest timestamp with which any attempt may have applied an atomic operation.
* *Rebalancing round*: one comparison of some local replicas with those of other members, which
  respond with a `ReplicaReport` for each shard.
* *Unverified replica*: a replica that became complete while its member was alone, and has not been
  compared since.
* *Retained replica*: a replica that a leaving member has handed off, but keeps on its disk as a
  spare. It may be outdated.

Reading order:

1. Where the data is: `shard_numbers`, `announcements`, `placement` and `replicas`. The details are
   in `host_spreading`, `redundancy`, `writer_table` and `names`.
2. Reads and writes: `coordinator`, `reads`, `writes`, `executor` and `write_replication`. Their
   RPCs use `requests`, `write_messages` and `fields`.
3. Atomic operations: `operations`, `read_before_write` and `operation_history`.
4. Moving data: `rebalancing`, and then the steps of its rounds: `round_planning`, `replica_lookup`,
   `comparison`, `round_reports`, `catch_up`, `replica_handoff`, `transfer_urgency`, `transfers`
   and `postponement`.
5. Starting and stopping: `readiness`, `leave_progress` and `lost_replicas`.
6. Maintenance: `expiry`, `erasure`, `snapshots` and `snapshot_format`.
"""
