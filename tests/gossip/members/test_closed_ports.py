"""Tests which ICMP errors end the silence of a join address."""

import pytest

from coterie.gossip import Address
from coterie.gossip.members.join_addresses import WellKnownPorts
from tests.gossip.virtual_network import VirtualNetwork

SEED = Address("10.9.9.9", 7847)


def join_requests(net, peer):
    peer.retry_join([SEED], net.now)
    return [effect.datagram for effect in peer.effects()]


def test_address_is_silent_until_both_of_its_ports_are_closed():
    net = VirtualNetwork()
    peer = net.peer("n0", join=[SEED], well_known_ports=WellKnownPorts(7847, 20_000))
    net.run(2)
    first, second = join_requests(net, peer)
    for quoted in (first, first, second[:25] + bytes(100)):
        peer.report_port_unreachable(quoted, net.now)
    assert peer.lacks_initial_data
    # A host that limits its errors reports only the first datagram of each request.
    peer.report_port_unreachable(join_requests(net, peer)[0], net.now)
    assert not peer.lacks_initial_data


def test_members_of_one_host_share_an_error():
    net = VirtualNetwork()
    first = net.peer("n0", join=[SEED])
    second = net.peer("n1", join=[SEED, first.address], address=first.address._replace(port=9))
    net.run(2)
    assert second.lacks_initial_data
    first.report_port_unreachable(join_requests(net, first)[0], net.now)
    net.perform_effects(first)
    net.run(0.1)
    assert not first.lacks_initial_data
    assert not second.lacks_initial_data


@pytest.mark.parametrize(
    ("interval", "age", "is_valid"), [(1, 1, True), (1, 1.5, False), (0.3, 1, False), (5, 0, False)]
)
def test_leave_relies_on_earlier_errors_only_if_the_host_limits_its_rate(interval, age, is_valid):
    net = VirtualNetwork()
    peer = net.peer("n0", join=[SEED])
    for seconds in (interval, age):
        peer.report_port_unreachable(join_requests(net, peer)[0], net.now)
        net.run(seconds)
    peer.components.closed_ports.on_leave(net.now)
    assert (SEED in peer.components.closed_ports.addresses) == is_valid
