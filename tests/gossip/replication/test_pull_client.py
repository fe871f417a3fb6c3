"""The requesting side of a pull."""

import pytest

from coterie.crdt import CausalContext
from coterie.gossip.replication.flow_control import STREAM_WINDOW
from coterie.gossip.replication.pull_client import MAX_FETCHER_TIMEOUTS
from coterie.gossip.replication.range_sync_client import MAX_TIMEOUTS
from coterie.gossip.wire.messages import Delta, DeltaEnd, Pull, RangeRequest
from tests.crdt.messages import encode_message
from tests.gossip.virtual_network import SECOND, VirtualNetwork, peer_with_puppet

AHEAD = encode_message(CausalContext([("other", 1, 5)]))


def provoke_pull(net, peer, friend):
    """Show `peer` that `friend` is ahead, and return the request ID of the resulting pull."""
    friend.sends(peer, Pull(1, STREAM_WINDOW, AHEAD))
    request_ids = []

    def has_pulled():
        request_ids.extend(pull.request_id for pull in friend.take_received(Pull))
        return any(request_ids)

    net.until(has_pulled, 5)
    return max(request_ids)


@pytest.mark.parametrize("offset", [-1000, 0, 1000])
def test_only_the_response_to_a_request_of_this_process_ends_a_pull(offset):
    """Each process starts its request numbers at random, so a predecessor's may be higher."""
    net = VirtualNetwork()
    peer = net.peer("n0")
    friend = net.friend(peer)
    request_id = provoke_pull(net, peer, friend)
    friend.sends(peer, Delta(request_id + offset, DeltaEnd.NEEDS_RANGE_SYNC, AHEAD))
    net.run(0.01)
    server = peer.components.replication.range_sync_client.server
    assert server == (None if offset else friend.name)


def test_elected_fetcher_repeats_its_request_before_it_gives_up():
    net, peer, friend = peer_with_puppet()
    request_id = provoke_pull(net, peer, friend)
    friend.sends(peer, Delta(request_id, DeltaEnd.TOO_LARGE, AHEAD))
    client = peer.components.replication._pull_client
    while client._is_fetching_from(friend.name):
        assert net.now < 30 * SECOND
        net.step()
    pulls = [pull for pull in friend.take_received(Pull) if pull.request_id]
    assert len(pulls) == 1 + MAX_FETCHER_TIMEOUTS


def test_range_sync_repeats_its_request_before_it_gives_up_on_the_server():
    net, peer, friend = peer_with_puppet()
    net.friend(peer, "bystander")
    request_id = provoke_pull(net, peer, friend)
    friend.sends(peer, Delta(request_id, DeltaEnd.NEEDS_RANGE_SYNC, AHEAD))
    client = peer.components.replication.range_sync_client
    while client.server == friend.name:
        assert net.now < 60 * SECOND
        net.step()
    assert len(friend.take_received(RangeRequest)) == MAX_TIMEOUTS
