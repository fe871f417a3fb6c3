"""A starting process recognizes another directory's shards from a few of its records."""

import pytest

from coterie.crdt import HybridClock
from coterie.gossip.lifecycle.saved_state import summarize, summary_keys
from coterie.gossip.persistence import SHARD_PREFIX
from coterie.gossip.sharding.replicas import ShardReplicas


@pytest.mark.parametrize("steps", ["write", "complete write", "complete write revoke"])
def test_single_write_counts_as_a_shard_even_in_an_incomplete_replica(steps):
    disk = {}
    replicas = ShardReplicas("a", HybridClock(), disk.__setitem__)
    actions = {
        "write": lambda: replicas.write(7, b"\x02key", b"value", 1),
        "complete": lambda: replicas.set_complete(7),
        "revoke": lambda: replicas.revoke(1 << 7),
    }
    for step in steps.split():
        actions[step]()
    records = {SHARD_PREFIX + key: value for key, value in disk.items() if value is not None}
    summary = summarize({key: records[key] for key in summary_keys() if key in records})
    assert summary.has_shards
    assert not summary.has_only_retained_shards
