"""A graceful leave is announced promptly, hands off the data, and is not treated as a failure."""

from dataclasses import replace

import pytest

from coterie.crdt import CrdtError, LWWMap
from coterie.crdt.store.formats import INTERNAL
from coterie.gossip import Peer, Timing
from coterie.gossip.member import LEFT
from tests.gossip.virtual_network import SECOND, VirtualNetwork, address_of


def time_leave(net: VirtualNetwork, peer: Peer, limit: float = 5) -> float:
    """Make `peer` leave, and return how many seconds it took."""
    began = net.now
    net.leave(peer)
    net.until(lambda: peer.phase == "left", limit)
    return (net.now - began) / SECOND


def test_leave_is_announced_promptly_and_is_not_a_failure() -> None:
    net = VirtualNetwork()
    peers = net.cluster(5)
    assert time_leave(net, peers[2]) < 0.2
    net.run(2)
    assert all(view["n2"] == "left" for view in net.views().values())
    assert len(net.member_events("MemberLeft", "n2")) == 4
    net.run(30)
    assert net.member_events("MemberSuspected") == net.member_events("MemberFailed") == []
    assert peers[2].next_wake is None


def test_member_can_rejoin_after_leaving() -> None:
    net = VirtualNetwork()
    peers = net.cluster(3)
    time_leave(net, peers[1])
    net.run(1)
    net.peer("n1", join=[address_of("n0")])
    net.until(net.has_converged, 10)
    assert len(net.member_events("MemberJoined", "n1")) == 4


def test_single_member_leaves_immediately_and_persists_its_last_write() -> None:
    net = VirtualNetwork()
    peer = net.peer("n0", recovered={})
    peer.set("s").add("x")
    net.run(1)
    peer.set("s").add("last")
    assert time_leave(net, peer) == 0
    assert net.peer("n0", recovered=net.disks["n0"]).set("s").value == {"x", "last"}


def test_isolated_member_leaves_after_the_timeout() -> None:
    net = VirtualNetwork()
    peers = net.cluster(3)
    peers[0].set("s").add("x")
    net.run(5)
    net.cut(["n0"], ["n1", "n2"])
    assert 1 < time_leave(net, peers[0]) <= 3.1


def test_isolated_member_with_the_only_copy_leaves_after_the_longest_handoff() -> None:
    net = VirtualNetwork()
    peers = net.cluster(3)
    peers[0].set("s").add("x")
    net.cut(["n0"], ["n1", "n2"])
    assert 25 <= time_leave(net, peers[0], limit=30) <= 25.2


def test_leave_completes_under_packet_loss() -> None:
    net = VirtualNetwork()
    peers = net.cluster(8)
    net.loss = 0.3
    assert time_leave(net, peers[3]) < 2.9
    net.loss = 0.0
    net.run(5)
    assert {view["n3"] for view in net.views().values()} == {"left"}


@pytest.mark.parametrize("loss", [0.0, 0.1])
def test_recent_writes_are_handed_off(loss: float) -> None:
    net = VirtualNetwork()
    peers = net.cluster(4)
    net.loss = loss
    peers[1].map("m").update({f"key {number:05}": number for number in range(5000)})
    net.leave(peers[1])
    net.until(lambda: peers[1].phase == "left", 5)
    net.kill("n1")
    net.loss = 0.0
    net.until(lambda: all(len(peers[at].map("m")) == 5000 for at in (0, 2, 3)), 20)
    assert peers[0].map("m")["key 04999"] == 4999


def test_consecutive_leaves_lose_no_data() -> None:
    net = VirtualNetwork()
    peers = net.cluster(3)
    peers[2].set("s").add("from n2")
    time_leave(net, peers[2])
    peers[1].set("s").add("from n1")
    time_leave(net, peers[1])
    assert peers[0].set("s").value == {"from n1", "from n2"}


@pytest.mark.slow
@pytest.mark.parametrize(("members", "leaving"), [(14, 7), (12, 11)])
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.sweep)])
def test_concurrent_leaves_cause_no_failures(members: int, leaving: int, seed: int) -> None:
    """Check that the announcement reaches members that stay, not only those also leaving."""
    net = VirtualNetwork(seed=seed)
    peers = net.cluster(members)
    for peer in peers[:leaving]:
        net.leave(peer)
    took = net.until(lambda: all(peer.phase == "left" for peer in peers[:leaving]), 5)
    assert took <= 3.1
    net.run(20)
    assert net.member_events("MemberFailed") == []
    remaining = dict.fromkeys([peer.name for peer in peers[leaving:]], "alive")
    gone = dict.fromkeys([peer.name for peer in peers[:leaving]], "left")
    assert all(net.views()[name] == remaining | gone for name in remaining)


def test_invariants_hold_after_leaving_with_an_open_query() -> None:
    net = VirtualNetwork()
    peers = net.cluster(3)
    net.query(peers[0], "load", timeout=60)
    net.leave(peers[0])
    net.until(lambda: peers[0].phase == "left", 5)
    peers[0].check()


def test_write_during_a_leave_is_either_replicated_or_rejected() -> None:
    net = VirtualNetwork()
    survivor, leaver = net.cluster(2)
    leaver.counter("visits").increment()
    net.leave(leaver)
    written = 1
    while leaver.phase == "leaving":
        try:
            leaver.counter("visits").increment()
        except CrdtError:
            break
        written += 1
        net.run(0.001)
    net.run(1)
    assert survivor.counter("visits").value == written


def test_confirmation_ends_when_its_member_restarts() -> None:
    net = VirtualNetwork()
    leaver, _ = net.cluster(2)
    leaver.set("s").add("x")
    net.run(5)
    handoff, goal = leaver.components.handoff, leaver.store.context.copy()
    handoff.poll(goal, net.now)
    net.perform_effects(leaver)
    net.run(1)
    assert not handoff.may_lack_data(goal, net.now)

    net.kill("n1")
    restarted = net.peer("n1", join=[address_of("n0")])
    epoch = restarted.components.membership.me.epoch
    while leaver.components.membership.get("n1").epoch != epoch:
        net.step()
    assert not restarted.set("s")
    assert handoff.may_lack_data(goal, net.now)


@pytest.mark.parametrize("name", ["map", INTERNAL + "map"], ids=["application", "internal"])
@pytest.mark.parametrize("delay", [0, 5])
def test_leave_waits_for_a_partitioned_member_after_the_log_has_overflowed(name, delay) -> None:
    net = VirtualNetwork(timing=replace(Timing.lan(), horizon_events=50))
    leaver, other = net.cluster(2)
    net.run(5)
    net.cut(["n0"], ["n1"])
    leaver.set("s").add("x")
    busy = leaver.store.open(name, LWWMap)
    for count in range(500):
        busy["key"] = count
    net.until(lambda: net.views()["n0"]["n1"] == "failed", 30)
    net.run(delay)
    net.leave(leaver)
    net.run(5)
    net.heal()
    net.until(lambda: leaver.phase == "left", 25)
    assert other.set("s").value == {"x"}


@pytest.mark.parametrize("downtime", [2.5, 3.1, 3.5])
def test_member_that_restarts_late_in_a_leave_gets_time_to_confirm_the_data(downtime) -> None:
    net = VirtualNetwork(delay=0.001)
    leaver = net.peer("n0")
    net.peer("n1", join=[address_of("n0")], recovered={})
    net.run(5)
    net.kill("n1")
    leaver.set("s").add("x")
    net.leave(leaver)
    net.run(downtime)
    net.peer("n1", join=[address_of("n0")], recovered=net.disks["n1"])
    net.until(lambda: leaver.components.membership.me.state is LEFT, 25)
    assert leaver.components.handoff.has_confirmed_any("n1")
