"""A batch stays atomic for a member that lacks it, even after the batch has left the log."""

from coterie.crdt import LWWMap
from coterie.crdt.store.formats import decode_fragment
from coterie.gossip import Timing
from coterie.gossip.wire.messages import Delta, DeltaEnd, Pull
from tests.crdt.cluster import new_store
from tests.crdt.disk import Disk, load_store
from tests.gossip.replication.clusters import log_length
from tests.gossip.virtual_network import (
    EMPTY_SUMMARY,
    SECOND,
    VirtualNetwork,
    peer_with_puppet,
)


def write_batch(store):
    with store.batch():
        store.open("m", LWWMap).update({"a": 1, "b": 1})


def overwrite_half_of_the_batch(store):
    """Write one key of the batch again, and return the message that carries this write."""
    store.open("m", LWWMap)["a"] = 2
    ((_, message),) = store.encode_messages(store.take_unsent(), 1000)
    return decode_fragment(message)


def test_write_after_a_restart_depends_on_a_truncated_batch():
    store = new_store("a")
    write_batch(store)
    store.take_unsent()
    store.truncate_log(store.context.copy())
    disk = Disk()
    disk.save(store)
    restarted = load_store(disk.read(1), "restarted")
    assert new_store("b").is_missing_batches(overwrite_half_of_the_batch(restarted))


def test_write_depends_on_a_truncated_batch_as_soon_as_a_member_recovers():
    net = VirtualNetwork(timing=Timing(horizon=SECOND))
    writer, absent = net.cluster(2)
    net.cut({absent.name})
    write_batch(writer.store)
    net.until(lambda: not log_length(writer), 60)

    membership = absent.components.membership
    refutation = membership.me._replace(incarnation=membership.me.incarnation + 1)
    writer.components.membership.apply(membership.identity.signed(refutation), net.now)
    assert absent.store.is_missing_batches(overwrite_half_of_the_batch(writer.store))


def test_pull_falls_back_to_a_range_sync_if_every_fragment_needs_the_others():
    net, peer, client = peer_with_puppet()
    client.acks_probes = False
    peer.map("m").update({str(number): bytes(1000) for number in range(100)})
    # A range sync tells a member where a batch ends, but not which keys the batch has changed.
    replica = peer.store.replica
    last = peer.context().last(replica)
    peer.store.batches.learn([(replica, last, last)])

    client.sends(peer, Pull(7, 1, EMPTY_SUMMARY))
    net.run(0.1)
    ends = [delta.end for delta in client.take_received(Delta) if delta.request_id == 7]
    assert ends == [DeltaEnd.NEEDS_RANGE_SYNC]
