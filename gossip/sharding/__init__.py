"""Sharded maps: entries that are stored on only a few members.

* `announcements`: what each member publishes about its replicas, and which members are absent.
* `placement` and `host_spreading`: which members should store each shard.
* `redundancy`: when a shard is sufficiently replicated.
* `replicas`: the replicas on this member, in memory and on disk.
* `writer_table`: the compact form of their causal contexts.
* `requests` and `fields`: the RPCs between members, and the parsers for their fields.
* `rebalancing` and `comparison`: catch-up, repair and handoff.
* `leave_progress`: what a leaving member still has to hand off, and what it keeps.
* `census`: which members a new holder need not compare with.
* `expiry`: expired entries, tombstones and clock corrections.
* `readiness`: how long a starting member waits for shards.
* `coordinator`: the interface for the application, which uses `reads` and `writes`.
* `executor`: the execution and replication of a write.
* `operations`, `entry_survey` and `operation_history`: atomic operations.
* `names`: the registry of map names.
* `erasure`: a member's part in an erasure.
* `snapshots` and `snapshot_format`: the requests and the file chunks of backups.
"""
