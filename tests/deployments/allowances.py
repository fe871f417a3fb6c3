"""Lists every precondition and allowance of the deployment suite. The code cites them by number.

The orchestrator waits only for readiness and for the conditions that are listed here.

Preconditions:

P1. Between two faults, the cluster recovers. Only the operations in `ACCIDENTS` combine several
    faults. The cluster also recovers before the backups of `restore_lost_member` and
    `restore_lost_cluster`, and after `restore_lost_cluster`. A recovery pauses the clients.
P2. A kill needs another host that is ready, or data directories that outlive their processes.
P3. With `bootstrap`, a pause, an outage or the downtime of a host ends before a starting member
    stops searching for its cluster (DATA-9). The operation `partition` lasts longer, so a process
    restarts during a partition only if the process has its disk or can reach another member.
    Without `bootstrap`, an outage during a start has no such limit. The hosts in `join` always
    return. If the disk of a leaving member will not be used again, the member reaches another
    member within the time limit of its leave (DATA-2).
P4. Scaling leaves two hosts and a majority of `expected`. `partition` needs an `expected` that
    covers all members. With exact limiters or a large host, no host is added, removed or replaced.
P5. Clocks are correct, and all members run this release.
P6. Of the writes to one sharded key, only increments overlap. A key with a TTL is written once
    (DATA-24, SHARD-12). Grow-only counters are never dropped. Sales, but no increments, are
    concurrent with the drop of a bounded counter.
P7. A deadline is extended or cancelled only by a member that has all earlier changes to the name. A
    member that lacks these changes only adds one last item to an expired set or map, and the item
    may stay hidden until `MAX_HIDING_SECONDS` after the deadline. Only quotas get concurrent
    deadlines. Leases and quotas are read only by members that have all changes.
P8. A recovery forces the lost members to leave, and the final checks declare the disks of these
    members gone.
P9. With exact limiters, the first operation waits for the first window that has quotas (COORD-17).
P10. Fewer than `horizon_events` deletes occur while a member is absent (DATA-21).
P11. After an outage in the scenario `batches`, at most three batches are written until the member
    has caught up (DATA-11). In the scenario `directories`, one member keeps its latest directory
    (DATA-19, COORD-27).
P12. After a fault during a bulk operation, the cluster recovers before the restart, the new member,
    the backup and the erasure. An application cancels its own sharded writes before it leaves. In
    the scenario `bursts`, no pull is compacted between the burst and the fault, and the links of a
    replicated burst have no random loss. Before a late return, no link is slow. A sharded entry
    that an interrupted restore has merged on one replica, but never confirmed, may take
    `AFTERMATH_SECONDS` to reach the other replicas.
    Before a late return, the other members use a gap table and have truncated their logs behind the
    gaps. They make no deletes while the writer is cut off (DATA-21).

Allowances:

A1. A call may fail from the start of a fault until `AFTERMATH_SECONDS` after its end, or if too few
    members were ready throughout the call. A shutdown counts as a fault until all members are back.
A2. A ready member may lack a replicated write for `replication_lag`, not counting faults. A write
    that is in the member's causal context must be visible at once. In a large setup, the download
    of a starting member saturates a slow link. For that member's writes, and for the readers behind
    that link, the lag counts from the end of that start.
A3. A write may be lost if a fault destroys at least as many copies as were promised for the write,
    and no running member has the write (DATA-1, SHARD-3). A power failure that destroys a disk may
    also lose the replicated writes of the last `COMMIT_DELAY_SECONDS` plus two commits.
A4. A *split* is a pause or outage longer than `MAX_BRIEF_FAULT_SECONDS`, or a period without a
    ready host. During a split and its aftermath, sharded reads may miss the writes made since the
    split began (SHARD-1), and a sharded write or `acks="all"` promises only one copy.
A5. A member that becomes ready during a split may lack data until the aftermath is over. The member
    may lack the data from before its start only if that member, or a member that starts at the same
    time, may give up its search. A member *may give up* if it has stored data, if it is an
    observer, or if it has `bootstrap` and either has searched for `SEARCH_SECONDS` or has no join
    address that leads to a running, older member (DATA-9). Suppose that M becomes ready during a
    split. If M has no stored data, M makes no sharded calls until the aftermath is over (SHARD-14).
    M's deletes may lose to the concurrent puts of a member that M lists as left, and M's puts may
    outlast the concurrent deletes of the members that list M as left (DATA-25). M erases nothing.
    Restores and sharded increments do not start during a split.
A6. Near a fault, a leave or a start need not restore the second replica, and a leaving member need
    not hand off its lanes and rights. A sharded write may take `replication_lag` to reach a second
    host or zone. After `MAX_HANDOFF_SECONDS` in a split, a leaving member may keep its data on its
    disk (DATA-2).
A7. A read may see an expiry `EXPIRY_TOLERANCE_SECONDS` early or late. A lease is not changed from
    `EXPIRY_TOLERANCE_SECONDS` before its deadline until `EXPIRY_PRECISION_SECONDS` after the
    deadline. Of two writes within `TIMESTAMP_TOLERANCE_SECONDS`, either may win. In the scenario
    `deadlines`, the tolerance of an expiry is only `EXPIRY_PRECISION_SECONDS`.
A8. An erasure may be incomplete near a fault, or wait for members that started or stopped. An
    erasure does not cover the memory of a process that has announced its leave and is no longer a
    member, nor an old copy of a data directory that is put back while the erasure runs.
A9. Each step of a recovery or of a start has a timeout of `WAIT_TIMEOUT_SECONDS`.
A10. After a fault, rights of a bounded counter may have no heir (DATA-42).
A11. Once a member has been ready for `DISCOVERY_SECONDS`, not counting faults, the member counts
    toward the copies that other members promise. A saved session must reach all members that count
    only if the saving member is ready and no fault is near. As the guarantees state, the session
    need not reach a member that the saving member suspects. A slow link with packet loss can cause
    such a suspicion.
A12. Near a fault, a node may start without the data after `SEED_WAIT_SECONDS` if the node, or a
    member that starts at the same time, may give up (A5). A paused start has no time limit. The
    data of a large setup can saturate a link for more than `READY_TIMEOUT_SECONDS`. The calls of a
    new member may then fail until the transfer ends.
A13. If a deadline is set and passes during a split, or passes before a member is ready, that member
    may still read its own earlier writes to the name (DATA-50). The allowance lasts until
    `AFTERMATH_SECONDS` after the split has ended or the member has become ready, and the member
    does not change that lease meanwhile. During the same period, a member may read the increments
    that other members have made to an expired quota during the split, or behind a slow link before
    those members were ready. If a member exits before it is ready, the period begins at its exit.
A14. Of overlapping sharded increments, some may be lost near a start, a stop or a fault (SHARD-2).
A15. A recycled process may keep expired data for `FREEING_SECONDS` after it is ready, and for
    longer near a fault that occurs during that time. The process may keep expired names after any
    fault, and expired sharded entries in a large setup. A shard keeps every write for its
    `TOMBSTONE_RETENTION_NS`. At the end, all members get `MAX_FREEING_SECONDS` to free everything.
    The same limit applies to the shards of a process that survives the loss of a host without a
    restart, because the process must first detect the failure.
A16. An exact limiter may lose quota that members have lent to each other, and any quota if a member
    is killed, has no disk or starts from an old copy (COORD-17).
A17. If a new cluster loses its majority before a survivor has compared its clock with a majority,
    the survivors may keep expired data until the lost members return.
A18. If an update was lost with a killed process although later updates arrived, the tombstones of
    the later updates may stay forever, because no member can rule out that the lost update will
    still arrive. The killed process may have made the update, or have received it from a leaver.
A19. After a fault or a stop, the drop of a shared counter may be refused, and then changes nothing.
    So may a restore that adjusts a counter, unless a majority of the members has been ready, and
    the members have had `DISCOVERY_SECONDS` to find each other after a split.
A20. A process that has not had its cluster's data only puts entries. That happens only after a
    fault, or in a large setup.
A21. In a large setup with slow links, a download or a handoff of shards saturates a link. A `sync`
    for all members may then time out while a member starts, and a reader behind that link may lag
    while a member leaves. A leave that ends after `MAX_HANDOFF_SECONDS` need not have restored the
    second replica.

Real processes cannot be inspected at one instant, so the soak omits `promises.py`, `garbage.py`,
pauses, and the operations that need the thresholds of `thresholds.py`.
"""

from tests.deployments.setups import Setup

AFTERMATH_SECONDS = 5.0

MAX_BRIEF_FAULT_SECONDS = 1.0

DISCOVERY_SECONDS = 0.5

SEED_WAIT_SECONDS = 1.49

SEARCH_SECONDS = 9.99

COMMIT_DELAY_SECONDS = 1.0

EXPIRY_TOLERANCE_SECONDS = 0.25

EXPIRY_PRECISION_SECONDS = 0.002

TIMESTAMP_TOLERANCE_SECONDS = 0.05

WAIT_TIMEOUT_SECONDS = 100.0

MAX_HIDING_SECONDS = 10.0

FREEING_SECONDS = 4.0

MAX_FREEING_SECONDS = 30.0

QUOTA_EMBARGO_SECONDS = 3.1

READY_TIMEOUT_SECONDS = 10.0
"""The default of the setting `ready_timeout`."""

MAX_START_SECONDS = READY_TIMEOUT_SECONDS + 1
"""A start also waits for a counter lane."""

MAX_SPLIT_START_SECONDS = MAX_START_SECONDS + 1
"""In a split, a start also waits for the last attempt of its search."""

MAX_HANDOFF_SECONDS = 25.0

MAX_LEAVE_SECONDS = 30.0
"""The default grace period of Kubernetes."""


def call_timeout(setup: Setup) -> float:
    """Return the timeout of every call: the default, unless transfers saturate the links."""
    return 30.0 if setup.is_large else 5.0


def replication_lag(setup: Setup) -> float:
    """Return the seconds that a write may take to reach the members that did not acknowledge it."""
    return 15.0 if setup.is_large else 5.0
