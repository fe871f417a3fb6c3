"""A starting member fetches the list of missing members only from other members."""

from coterie.gossip.lifecycle.missing_members import FETCH_TIMEOUT_NS
from coterie.gossip.member import State
from coterie.gossip.wire.messages import Claims
from tests.gossip.virtual_network import SECOND, peer_with_puppet, resigned


def test_member_that_takes_the_name_of_its_source_stops_waiting_for_the_list():
    net, peer, source = peer_with_puppet()
    missing_members = peer.components.missing_members
    missing_members.fetch(source.claim, b"the hash", net.now)
    source.sends(peer, Claims((resigned(source.claim, state=State.LEFT),)))
    peer.components.membership.rename(source.name, net.now)
    assert missing_members.wait_reason()

    net.run(2 * FETCH_TIMEOUT_NS / SECOND)
    assert not missing_members.wait_reason()
