"""The queue of local updates that have not been pushed yet."""

from coterie.crdt import HybridClock, LWWMap, Store
from coterie.gossip.replication.push_queue import PushQueue


def test_sent_through_counts_exactly_the_updates_that_have_left_the_queue():
    store = Store("a", HybridClock())
    for key in "abc":
        store.open("m", LWWMap)[key] = 1
    queue = PushQueue(store)
    queue.collect()
    assert queue.sent_through == 0
    for counter in (1, 2, 3):
        queue.take_oldest(max_bytes=1)
        assert queue.sent_through == counter
