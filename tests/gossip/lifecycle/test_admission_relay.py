"""Readiness of members that reach each other only through a third member."""

import pytest

from coterie.gossip import Address
from coterie.gossip.effects import OperatorWarning
from coterie.gossip.support.rate_limit import REQUEST_BURST
from coterie.gossip.wire.messages import (
    Ack,
    IndirectAdmission,
    IndirectAdmissionRequest,
    Join,
    ProbeRequest,
)
from tests.gossip.virtual_network import EMPTY_SUMMARY, WALL, VirtualNetwork, address_of


def is_between_spokes(source: Address, destination: Address) -> bool:
    return address_of("hub") not in (source, destination)


@pytest.mark.parametrize("spokes", [2, 6])
@pytest.mark.parametrize("delay", [0.001, 0.05])
def test_spoke_becomes_ready_with_the_writes_of_the_other_spokes(spokes, delay) -> None:
    net = VirtualNetwork(delay=delay)
    net.blocked = is_between_spokes
    net.peer("hub")
    for number in range(spokes):
        spoke = net.peer(f"s{number}", join=[address_of("hub")])
        net.until(lambda spoke=spoke: spoke.readiness.ready, 9)
        assert sorted(spoke.map("data")) == [f"s{earlier}" for earlier in range(number)]
        spoke.map("data")[spoke.name] = 1
    net.until(net.has_same_data, 15)
    assert not any(net.effects(name, OperatorWarning) for name in net.peers)


@pytest.mark.parametrize("blocked", [("n1", "new"), ("new", "n1")])
def test_member_becomes_ready_across_a_one_way_link(blocked) -> None:
    net = VirtualNetwork()
    net.cluster(3)
    net.blocked = lambda *path: path == tuple(map(address_of, blocked))
    new = net.peer("new", join=[address_of("n0")])
    net.until(lambda: new.readiness.ready, 5)


def test_indirect_admission_announces_data_that_the_relay_lacks() -> None:
    net = VirtualNetwork()
    net.blocked = is_between_spokes
    net.peer("hub")
    north = net.peer("north", join=[address_of("hub")])
    net.until(lambda: north.readiness.ready, 5)
    # The write is lost on its way to the hub.
    net.loss = 1.0
    north.map("data")["key"] = "value"
    net.run(0.01)
    net.loss = 0.0
    west = net.peer("west", join=[address_of("hub")])
    net.until(lambda: west.readiness.ready, 9)
    assert west.map("data")["key"] == "value"


def test_relay_does_not_admit_on_behalf_of_a_silent_member() -> None:
    net = VirtualNetwork()
    net.cluster(3)
    new = net.peer("new", join=[address_of("n0")])
    puppet = net.puppet("mute")
    puppet.admits, puppet.acks_probes = False, True
    for peer in net.peers.values():
        puppet.sends(peer, Join(puppet.claim, 1))
    net.run(20)
    assert new.readiness.reason == "mute has not answered yet"


def test_relay_forwards_only_messages_from_their_author() -> None:
    net = VirtualNetwork()
    hub = net.peer("hub")
    north, west, third = (net.friend(hub, name) for name in ("north", "west", "third"))
    request = IndirectAdmissionRequest("west", WALL, "north", bytes(8))
    response = IndirectAdmission("west", WALL, "north", WALL, 1, bytes(8), EMPTY_SUMMARY, 2, b"")
    third.sends(hub, request, response)
    west.sends(hub, request)
    north.sends(hub, response)
    net.run(0.01)
    assert north.take_received(IndirectAdmissionRequest) == [request]
    assert west.take_received(IndirectAdmission) == [response]


def test_indirect_admission_for_an_earlier_epoch_is_ignored() -> None:
    net = VirtualNetwork()
    new = net.peer("new", join=[address_of("hub")])
    hub, north = net.puppet("hub"), net.puppet("north")
    north.admits = False
    for puppet in (north, hub):
        puppet.sends(new, Join(puppet.claim, 1))
    net.run(0.01)
    epoch = new.components.membership.me.epoch
    response = IndirectAdmission("new", epoch, "north", WALL, 1, bytes(8), EMPTY_SUMMARY, 2, b"")
    hub.sends(new, response._replace(requester_epoch=epoch - 1))
    assert new.readiness.reason == "north has not answered yet"
    hub.sends(new, response)
    assert new.readiness.ready


def test_indirect_requests_do_not_use_up_the_rate_limit_of_indirect_probes() -> None:
    net = VirtualNetwork()
    hub = net.peer("hub")
    north, west = net.friend(hub, "north"), net.friend(hub, "west")
    for _ in range(REQUEST_BURST + 1):
        west.sends(hub, IndirectAdmissionRequest("west", WALL, "north", bytes(8)))
    west.sends(hub, ProbeRequest(7, "north", WALL))
    net.run(0.01)
    assert len(north.take_received(IndirectAdmissionRequest)) == REQUEST_BURST
    assert [ack.sequence for ack in west.take_received(Ack)] == [7]
