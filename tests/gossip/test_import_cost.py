"""A large import must not make the garbage collector scan the whole store again and again."""

import gc

from coterie.crdt import LWWMap
from tests.gossip.virtual_network import VirtualNetwork


def test_unsent_and_unsaved_entries_leave_no_objects_for_the_collector():
    (peer,) = VirtualNetwork().cluster(1)
    users = peer.open_value("users", LWWMap)

    def count_tracked():
        # The collector needs one pass for each level of nested tuples.
        gc.collect()
        gc.collect()
        return len(gc.get_objects())

    before = count_tracked()
    users.update({f"user:{number}": number for number in range(5000)})
    assert len(peer.store.queues.unsent) == len(peer.store.queues.unsaved) == 5000
    assert count_tracked() - before < 500
