"""The replay check must know of the writes that a peer makes in any case, whatever it receives."""

from coterie.crdt import CausalContext
from coterie.sim.invariants.peer_state import has_pending_writes
from tests.gossip.virtual_network import VirtualNetwork


def test_removal_of_erased_parts_is_pending_once_their_tombstones_are_stable():
    net = VirtualNetwork()
    peer, _ = net.cluster(2)
    peer.counter("visits").increment()
    net.until(lambda: peer.store.stable.covers(peer.context()), 30)
    erased_parts = peer.components.lanes._erased_parts
    erased_parts._obsolete = ["part"]

    erased_parts._applied = CausalContext([("unstable", 1, 1)])
    assert not has_pending_writes(peer)
    erased_parts._applied = peer.context()
    assert has_pending_writes(peer)
