"""The size and time thresholds that a plan can lower.

Much of the protocol code runs only above a threshold, such as a thousand keys or ten minutes. A
random plan has about a hundred keys and lasts a minute, so it lowers the thresholds to reach that
code. The thresholds are module constants rather than settings, and are patched while the plan runs.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from importlib import import_module
from threading import RLock
from typing import Any, NamedTuple
from unittest.mock import patch

from coterie.sim.environment.event_queue import nanoseconds
from coterie.sim.errors import SimError


class Threshold(NamedTuple):
    """A protocol constant, and the range of values that random plans use for it."""

    constants: str
    """Every `module.NAME` that defines or imports the constant, separated by spaces."""
    low: int | float
    """The minimum. A float makes the threshold a duration in seconds."""
    high: int | float


REPLICATION_THRESHOLDS: Mapping[str, Threshold] = {
    "range_hash_min_keys": Threshold("gossip.replication.range_sync_client.FEW_KEYS", 1, 30),
    "range_keys": Threshold("gossip.replication.range_sync_client.RANGE_KEYS", 2, 12),
    "fetched_keys": Threshold("gossip.replication.range_sync_client.FETCHED_KEYS", 4, 60),
    "newcomer_max_keys": Threshold("crdt.leaf_hashes.FEW_HERE", 1, 30),
    "hashed_keys": Threshold(
        "gossip.replication.range_hashes.STEP_KEYS gossip.replication.range_sync_client.STEP_KEYS"
        " gossip.replication.range_sync_server.STEP_KEYS",
        8,
        64,
    ),
    "response_keys": Threshold("gossip.replication.range_sync_server.ANSWER_KEYS", 8, 64),
    "bulk_keys": Threshold("gossip.replication.range_sync_server.BULK_KEYS", 2, 30),
    "truncated_events": Threshold("crdt.store.CUT_AT_ONCE", 2, 30),
    "baseline_replicas": Threshold("crdt.store.WIDE gossip.replication.baselines.WIDE", 1, 4),
    "direct_datagrams": Threshold("gossip.replication.push_pull.DIRECT_DATAGRAMS", 1, 8),
    "push_datagrams": Threshold("gossip.replication.push_pull.PUSH_DATAGRAMS", 1, 4),
    "pruned_keys": Threshold("gossip.replication.push_pull.PRUNED", 1, 10),
    "expired_keys": Threshold("gossip.replication.expiry.ENDED_AT_ONCE", 1, 4),
    "scanned_values": Threshold("gossip.replication.counter_rights.LOOKED_AT", 2, 8),
    "backup_keys": Threshold("crdt.backup.TAKEN_AT_ONCE crdt.backup.PIECE_KEYS", 2, 30),
    "admission_requests": Threshold("gossip.readiness.ASKED_AT_ONCE", 1, 3),
    "uncached_parts": Threshold("crdt.counter.FEW_PARTS", 1, 3),
    "repair_after": Threshold("gossip.replication.push_pull.REPAIR_AFTER", 1.0, 5.0),
    "exited_member_wait": Threshold("gossip.replication.stability.ENDED_FOR", 0.5, 5.0),
    "expired_retention": Threshold("gossip.replication.expiry.KEEP", 5.0, 20.0),
    "clock_trusted_after": Threshold(
        "gossip.cluster_clock.EVEN_FOR gossip.cluster_clock.ASK_EVERY", 5.0, 20.0
    ),
    "session_key_lifetime": Threshold("gossip.encryption.key_rotation.RENEW_AFTER", 20.0, 60.0),
}
"""The thresholds of replication and garbage collection, which most plans lower."""

OTHER_THRESHOLDS: Mapping[str, Threshold] = {
    "chunk_transfers": Threshold("gossip.chunking.MAX_TRANSFERS", 4, 8),
    "rtt_filters": Threshold("gossip.coordinates.MAX_FILTERED", 1, 3),
    "cached_owners": Threshold("gossip.coordination.ownership.OWNERS_KEPT", 1, 4),
    "invalidated_keys": Threshold("gossip.coordination.invalidations.KEYS_MAX", 1, 2),
    "quota_responses": Threshold("gossip.coordination.quota_borrowing.ANSWERS_KEPT", 1, 4),
    "undecryptable_sources": Threshold("gossip.decrypt_failures.SOURCES_MAX", 1, 2),
    "rate_limited_sources": Threshold("gossip.rate_limit.SOURCES_MAX", 1, 3),
    "remembered_warnings": Threshold("gossip.operator_warnings.TROUBLES_MAX", 1, 2),
    "stream_heads": Threshold("gossip.messaging.broadcasts.MAX_HEADS", 2, 3),
    "repair_datagrams": Threshold("gossip.messaging.broadcasts.REPAIR_DATAGRAMS", 1, 3),
    "relayed_event_bytes": Threshold("gossip.messaging.broadcasts.MAX_KEPT_BYTES", 200, 5000),
    "waiting_events": Threshold("gossip.messaging.event_stream.MAX_WAITING", 2, 8),
    "repaired_streams": Threshold("gossip.messaging.gap_repair.MAX_GAPS", 1, 2),
    "queued_events": Threshold("gossip.messaging.transmit_queue.MAX_QUEUED", 4, 16),
    "partial_events": Threshold("gossip.messaging.reassembly.MAX_BEGUN", 1, 2),
    "burst_recipients": Threshold("gossip.messaging.bursts.DIRECT", 2, 3),
    "open_queries": Threshold("gossip.messaging.queries.MAX_OPEN", 1, 2),
    "pending_queries": Threshold("gossip.messaging.queries.MAX_ASKED", 1, 2),
    "unacknowledged_responses": Threshold("gossip.messaging.queries.MAX_UNACKED", 1, 2),
    "suspect_probes": Threshold("gossip.probing.prober.MAX_SUSPECT_PROBES", 2, 6),
    "relayed_probes": Threshold("gossip.probing.prober.MAX_RELAYED", 2, 6),
    "admission_contexts": Threshold("gossip.readiness.CONTEXTS_MAX", 1, 2),
    "own_shard_writes": Threshold("gossip.sharding.coordinator.OWN_MAX", 1, 3),
    "moved_shard_bytes": Threshold("gossip.sharding.rebalancing.MOVED_BYTES", 20, 400),
    "shard_chunk_bytes": Threshold("crdt.shard.PART_BYTES", 10, 200),
    "sorted_keys": Threshold("crdt.key_index.SORTED_AT_ONCE", 1, 8),
    "hashed_leaves": Threshold("crdt.leaf_hashes.HASHED_AT_ONCE", 1, 8),
    "pulled_keys": Threshold("crdt.batch.MISSING_KEYS", 1, 8),
    "undeleted_counters": Threshold("crdt.backup.WRITTEN_AT_ONCE", 1, 2),
    "presence_grace": Threshold("gossip.coordination.presence.GRACE", 0.5, 5.0),
    "service_renewal": Threshold("gossip.coordination.services.RENEW", 2.0, 20.0),
    "service_check": Threshold("gossip.coordination.services.LOOK", 1.0, 5.0),
    "service_restore": Threshold("gossip.coordination.services.RESTORE", 1.0, 5.0),
}
"""The capacities of tables and queues, and rare timers, which fewer plans lower."""

THRESHOLDS = {**REPLICATION_THRESHOLDS, **OTHER_THRESHOLDS}
"""All thresholds by their names in plans."""


def check_thresholds(overrides: Mapping[str, Any]) -> dict[str, int]:
    """Return the thresholds in the units of their constants.

    Raises:
        SimError: A name is unknown, or a value is below the minimum of its threshold.
    """
    values = {}
    for name, value in overrides.items():
        if name not in THRESHOLDS:
            known = ", ".join(THRESHOLDS)
            raise SimError(f"thresholds: unknown name {name!r}; expected one of {known}")
        low = THRESHOLDS[name].low
        if type(value) not in (int, type(low)) or not value >= low:
            raise SimError(f"thresholds: {name} must be a number of at least {low}, got {value!r}")
        values[name] = nanoseconds(value, f"thresholds: {name}") if type(low) is float else value
    return values


_LOCK = RLock()
"""The constants are global to the process, so the threads of a Dask worker run one plan at a
time.
"""


@contextmanager
def lowered_thresholds(overrides: Mapping[str, Any]) -> Iterator[None]:
    """Patch the constants named in `overrides` for the duration of the block."""
    with _LOCK, ExitStack() as patches:
        for name, value in check_thresholds(overrides).items():
            for path in THRESHOLDS[name].constants.split():
                module, _, constant = path.rpartition(".")
                patches.enter_context(
                    patch.object(import_module(f"coterie.{module}"), constant, value)
                )
        yield
