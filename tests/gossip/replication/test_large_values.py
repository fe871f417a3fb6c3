"""Values of some megabytes, written by several members at the same time."""

import pytest

from tests.gossip.conversation import Conversation

SIZE = 2_000_000


@pytest.mark.parametrize("keys", [("k", "k", "k"), ("k0", "k1", "k2")])
def test_each_of_them_travels_once_to_each_member(keys):
    talk = Conversation(delay=0.01)
    peers = talk.cluster(3)
    talk.until(talk.settled, 60)
    talk.run(5)
    for byte, (peer, key) in enumerate(zip(peers, keys, strict=True)):
        peer.map("m")[key] = bytes([byte]) * SIZE
    took = 0.0
    while not talk.agreed():
        for peer in peers:
            talk.solicit(peer)  # as `sync` does
        talk.run(0.1)
        took += 0.1
        assert took < 60
    sent = sum(peer._outbox.bytes for peer in peers)
    assert sent < 1.5 * SIZE * len(peers) * (len(peers) - 1)
