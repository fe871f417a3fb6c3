"""A member that is alone holds the counts of its limiters, without losing accuracy or hits."""

import pytest

from coterie.gossip.coordination.rate_counters import MAX_HELD_KEYS, MAX_PUBLISHED_PER_SECOND
from coterie.gossip.timing import SECOND
from coterie.gossip.wire.messages import KEY_BYTES
from tests.gossip.virtual_network import VirtualNetwork, address_of

KEY, WINDOW_NS = bytes(KEY_BYTES), 365 * 24 * 3600 * SECOND


@pytest.fixture
def net():
    net = VirtualNetwork()
    net.peer("n0", recovered={})
    net.run(5)
    return net


@pytest.fixture
def disk(net):
    return net.disks["n0"]


def hit(net, key=KEY):
    peer = net.peers["n0"]
    peer.components.rate_counters.add(key, WINDOW_NS, 1)
    net.perform_effects(peer)


def hold_second_hit(net):
    for _ in range(2):
        hit(net)
        net.run(0.05)
    assert net.peers["n0"].components.rate_counters.has_unpublished()


def counted(peer):
    current, _previous = peer.components.rate_counters.counted(KEY, WINDOW_NS)
    return current


def saved_hits(disk):
    net = VirtualNetwork()
    peer = net.peer("n0", recovered=dict(disk))
    net.run(0.01)
    return counted(peer)


def test_steady_hits_need_few_wakeups(net):
    before = net.wakeups["n0"]
    for _ in range(500):
        hit(net)
        net.run(0.01)
    assert net.wakeups["n0"] - before < 40


@pytest.mark.parametrize("other_keys", [0, MAX_HELD_KEYS // 5])
@pytest.mark.parametrize("joins_at", [None, 5])
def test_every_hit_is_saved_within_a_second(net, disk, other_keys, joins_at):
    for step in range(20):
        hit(net)
        for number in range(other_keys):
            hit(net, bytes([1, step, number]).ljust(KEY_BYTES))
        if step == joins_at:
            net.peer("n1", join=[address_of("n0")])
        net.run(0.1)
        assert saved_hits(disk) >= step + 1 - 7


def test_new_member_gets_the_held_counts_at_once(net):
    hold_second_hit(net)
    joiner = net.peer("n1", join=[address_of("n0")])
    net.until(lambda: joiner.readiness.ready, 0.3)
    net.run(0.03)
    assert counted(joiner) == 2
    hit(net)
    net.run(0.04)
    assert counted(joiner) == 3


def test_partition_that_heals_ends_the_hold(net):
    other = net.peer("n1", join=[address_of("n0")])
    membership = net.peers["n0"].components.membership
    net.until(net.has_converged, 30)
    net.cut({"n0"}, {"n1"})
    net.until(lambda: not membership.others(), 60)
    net.heal()
    hits = 0
    while not membership.others():
        hit(net)
        hits += 1
        net.run(0.02)
    assert not net.peers["n0"].components.rate_counters.has_unpublished()
    net.until(lambda: counted(other) == hits, 5)


def test_leave_saves_the_held_counts(net, disk):
    hold_second_hit(net)
    peer = net.peers["n0"]
    net.leave(peer)
    net.until(lambda: peer.phase == "left", 5)
    assert saved_hits(disk) == 2


def test_flood_of_keys_is_published_at_the_usual_rate(net):
    for step in range(30):
        for number in range(200):
            hit(net, bytes([1, step, number]).ljust(KEY_BYTES))
        net.run(0.01)
    published = len(net.peers["n0"].components.rate_counters._published)
    assert published <= 0.3 * MAX_PUBLISHED_PER_SECOND + 2 * MAX_HELD_KEYS
