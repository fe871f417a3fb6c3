"""A shard keeps a tombstone for as long as another replica may have the write that it hides."""

from coterie.crdt.core.keys import encode_key
from coterie.crdt.core.values import DELETED
from coterie.gossip.sharding.expiry import Garbage
from coterie.gossip.sharding.shard_numbers import shard_of
from tests.gossip.sharding.cluster import ShardedCluster


def test_tombstone_is_purged_only_after_every_other_replica_has_seen_it():
    cluster = ShardedCluster(1)
    rebalancer = cluster["n0"].components.rebalancer
    key = encode_key("key")
    assert cluster.put("n0", "key", 1) is None
    shard = rebalancer.replicas.by_shard[shard_of(key)].shard
    before_delete = shard.seen.copy()
    assert cluster.put("n0", "key", DELETED) is None
    garbage = Garbage(expired={}, tombstones={key: shard.writes(key)})
    stamp, _ = shard.latest(key)

    rebalancer.expiry.purge(shard_of(key), garbage, stamp + 1, [shard.seen, before_delete])
    assert key in shard.tombstones
    rebalancer.expiry.purge(shard_of(key), garbage, stamp + 1, [shard.seen])
    assert key not in shard.tombstones
