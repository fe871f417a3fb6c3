"""The status of a shard holder stays for as long as the holder may return with data."""

from coterie.crdt.store.formats import decode_fragment
from tests.gossip.sharding.cluster import ShardedCluster
from tests.gossip.virtual_network import VirtualNetwork


def test_newcomer_keeps_the_status_of_a_holder_that_it_has_never_known():
    cluster = ShardedCluster(1)
    assert cluster.put("n0", "key", 1) is None
    net = VirtualNetwork()
    newcomer = net.peer("newcomer")
    # The newcomer receives the holder's status, but no claim about the holder.
    holder = cluster["n0"].store
    for _, message in holder.encode_messages({key: [] for key in holder.entries}, 100_000):
        newcomer.store.join(decode_fragment(message))
    net.run(5)

    announcements = newcomer.components.placement.announcements
    announcements.collect_garbage()
    assert "n0" in announcements.statuses


def test_shards_do_not_wait_for_the_former_name_of_a_running_holder():
    cluster = ShardedCluster(2, disks=True)
    assert cluster.put("n0", "key", 1) is None
    cluster.net.until(cluster.is_balanced, 30)
    net = cluster.net
    placement = cluster["n0"].components.placement
    net.cut({"n1"})
    net.until(lambda: "n1" in placement.awaited(), 30)
    # The holder restarts and is renamed during the partition, so n0 sees no rename.
    holder = net.peer("n1", recovered=dict(net.disks["n1"]))
    announcements = holder.components.placement.announcements
    net.until(lambda: holder.store.replica in announcements.authors_of("n1"), 60)
    holder.components.membership.rename("renamed", net.now)
    net.heal()

    net.until(lambda: "renamed" in placement.running, 60)
    assert cluster["n0"].member("n1").state == "failed"
    assert "n1" not in placement.awaited()
