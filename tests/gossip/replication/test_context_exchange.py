"""A reported causal context counts only for the process that reported it."""

from coterie.gossip.wire.messages import Claims
from tests.gossip.virtual_network import SECOND, WALL, peer_with_puppet


def test_late_context_of_a_previous_process_is_not_credited_to_its_successor():
    net, peer, previous = peer_with_puppet()
    peer.map("m")["key"] = 1
    successor = net.puppet(previous.name, epoch=WALL + SECOND)
    successor.sends(peer, Claims((successor.claim,)))
    replication = peer.components.replication

    replication.receive_context(previous.name, previous.epoch, peer.store.summary(), net.now)
    assert peer.held_by(peer.context()) == ()
    replication.receive_context(successor.name, successor.epoch, peer.store.summary(), net.now)
    assert peer.held_by(peer.context()) == (successor.name,)
