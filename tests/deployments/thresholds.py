"""The low thresholds with which a short history reaches the code for much data and long waits.

No promise depends on any of these values.
"""

from __future__ import annotations

from random import Random

from coterie.sim.plans.thresholds import THRESHOLDS

COMPACTION = {
    "gossip.sharding.shard_numbers.SHARDS": 16,
    "gossip.sharding.writer_table.MIN_SHARDS_PER_WRITER": 2,
    "gossip.counters.archived_parts.ARCHIVE_DELAY_NS": 500_000_000,
    "gossip.replication.baselines.MAX_CONTEXT_WIDTH": 1,
    "gossip.replication.pull_responses.MIN_OVERWRITES_FOR_COMPACTION": 16,
}
"""With these values, a short history compacts its metadata several times."""

SLICES = (
    "backup_keys collected_keys compacted_part direct_datagrams expired_keys moved_shard_bytes"
    " pruned_keys pulled_keys push_datagrams range_hash_min_keys range_keys replaced_dots"
    " scanned_values shard_chunk_bytes truncated_events undeleted_counters"
).split()
"""The thresholds of random plans that split work into steps, between which other events race."""

SLICE_PROBABILITY = 0.4


def draw_thresholds(random: Random) -> dict[str, int]:
    """Return the values for a small history, by the paths of their constants."""
    values = {**COMPACTION}
    for name in SLICES:
        constants, low, high = THRESHOLDS[name]
        if random.random() < SLICE_PROBABILITY:
            values |= dict.fromkeys(constants.split(), random.randint(low, high))
    return values
