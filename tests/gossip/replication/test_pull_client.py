"""The requesting side of a pull."""

import pytest

from coterie.crdt import CausalContext
from coterie.gossip.replication.flow_control import STREAM_WINDOW
from coterie.gossip.wire.messages import Delta, DeltaEnd, Pull
from tests.crdt.messages import encode_message
from tests.gossip.virtual_network import VirtualNetwork


@pytest.mark.parametrize("offset", [-1000, 0, 1000])
def test_only_the_response_to_a_request_of_this_process_ends_a_pull(offset):
    """Each process starts its request numbers at random, so a predecessor's may be higher."""
    net = VirtualNetwork()
    peer = net.peer("n0")
    friend = net.friend(peer)
    ahead = encode_message(CausalContext([("other", 1, 5)]))
    friend.sends(peer, Pull(1, STREAM_WINDOW, ahead))
    request_ids = []

    def has_pulled():
        request_ids.extend(pull.request_id for pull in friend.take_received(Pull))
        return any(request_ids)

    net.until(has_pulled, 5)
    friend.sends(peer, Delta(max(request_ids) + offset, DeltaEnd.NEEDS_RANGE_SYNC, ahead))
    net.run(0.01)
    server = peer.components.replication.range_sync_client.server
    assert server == (None if offset else friend.name)
