"""Sharded maps: entries that are stored on only a few members.

Terms:

* Keys are hashed into 1,024 *shards*. A set of shards is a bitmap in an `int`.
* A *participant* is a member that has announced its sharding settings. Each shard has a *preference
  list* of participants, and the first few are its *holders*, which should store it.
* A *replica* is one member's copy of a shard. It is *complete* once it has caught up with the
  others. Only a complete replica may report that a key does not exist.
* A *dot* is the ID of a write. A replica's *causal context*, `seen`, is the set of dots that it has
  seen. Of two concurrent writes to a key, the one with the later timestamp, or `stamp`, wins.
* A write goes from its *originator* to an *executor*, which applies and replicates it.
* A former holder *hands off* its replica: it drops the replica once the holders have its data.
* A stopped participant is *absent* if it may have data, and *awaited* if it is likely to return.

Reading order:

1. Where the data is: `shard_numbers`, `announcements`, `placement` and `replicas`. The details are
   in `host_spreading`, `redundancy`, `writer_table` and `names`.
2. Reads and writes: `coordinator`, `reads`, `writes`, `executor` and `write_replication`. Their
   RPCs use `requests`, `write_messages` and `fields`.
3. Atomic operations: `operations`, `read_before_write` and `operation_history`.
4. Moving data: `rebalancing`, and then the steps of its rounds: `round_planning`, `replica_lookup`,
   `comparison`, `round_reports`, `catch_up`, `replica_handoff`, `transfer_urgency` and `transfers`.
5. Starting and stopping: `readiness`, `leave_progress` and `departures`.
6. Maintenance: `expiry`, `erasure`, `snapshots` and `snapshot_format`.
"""
