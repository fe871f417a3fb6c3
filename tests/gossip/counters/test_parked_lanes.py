"""Tests the takeover of a lane that a single member with a fixed port has parked."""

from functools import partialmethod

import pytest

from coterie.crdt import PNCounter
from coterie.gossip import Peer
from tests.gossip.virtual_network import VirtualNetwork, address_of


@pytest.fixture
def net(monkeypatch):
    """Return a network in which n0 has counted to 100 and has left."""
    monkeypatch.setattr(Peer, "start", partialmethod(Peer.start, has_fixed_port=True))
    net = VirtualNetwork()
    orders(start(net)).increment(100)
    stop(net)
    return net


def orders(peer):
    return peer.open_value("orders", PNCounter)


def start(net):
    return net.peer("n0", recovered=dict(net.disks.get("n0", {})))


def stop(net):
    peer = net.peers["n0"]
    peer.leave(net.now)
    net.perform_effects(peer)
    net.until(lambda: peer.phase == "left", 60)
    net.kill("n0")


@pytest.mark.parametrize("has_crashed", [False, True])
def test_first_member_restored_beside_its_cluster_loses_no_increment(net, has_crashed):
    snapshot = dict(net.disks["n0"])
    first = start(net)
    second = net.peer("n1", recovered={}, join=[address_of("n0")])
    net.run(3)
    orders(first).increment(5)
    net.run(1)
    if not has_crashed:
        stop(net)
    net.disks["n0"] = snapshot
    first = start(net)
    orders(first).increment(1)
    net.until(lambda: first.readiness.ready, 1.6)
    orders(first).increment(2)
    net.run(15)
    assert orders(first).value == orders(second).value == 108


def test_only_readiness_waits_for_the_cluster(net):
    peer = start(net)
    assert peer.has_caught_up
    assert not peer.lacks_initial_data
    assert not peer.is_awaiting_lane
    net.run(1.49)
    assert not peer.readiness.ready
    net.run(0.02)
    assert peer.readiness.ready


@pytest.mark.parametrize(("seconds", "parts"), [(2, 1), (0.1, 2)])
def test_increments_before_the_takeover_do_not_make_a_counter_grow(net, seconds, parts):
    for _ in range(6):
        counter = orders(start(net))
        counter.increment(3)
        net.run(seconds)
        counter.decrement(1)
        stop(net)
    counter = orders(start(net))
    assert counter.value == 112
    assert len(list(counter._keys())) == parts
