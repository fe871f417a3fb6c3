"""Tests for joining a cluster and for healing partitions."""

from __future__ import annotations

import pytest

from coterie.gossip.members import reconnect
from coterie.gossip.wire.messages import Join
from tests.gossip.conversation import SECOND, VirtualNetwork, where


@pytest.mark.parametrize("count", [2, 5, 12])
def test_cluster_forms_through_a_single_seed(count: int) -> None:
    net = VirtualNetwork()
    peers = net.cluster(count)
    assert net.now < 20 * SECOND
    assert all(len(peer.members()) == count for peer in peers)
    joined = {(who, about) for _, who, _, about in net.member_events("MemberJoined")}
    assert len(joined) == len(net.member_events("MemberJoined")) == count * (count - 1)


def test_join_is_retried_until_the_seed_starts() -> None:
    net = VirtualNetwork()
    early = net.peer("n1", join=[where("n0"), where("n1")])
    net.run(300)
    assert net.views() == {"n1": {"n1": "alive"}}
    assert early.statistics().datagrams_sent <= 301
    net.peer("n0")
    assert net.until(net.settled, 10) < 5


def test_join_addresses_beyond_the_limit_are_contacted_once(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reconnect, "MAX_JOIN_ADDRESSES", 2)
    net = VirtualNetwork()
    peer = net.peer("n0", join=[where("n1"), where("n2")])
    puppets = [net.puppet(f"n{i}") for i in (1, 2, 3)]
    net.run(0.1)
    peer.join([puppet.address for puppet in puppets], net.now)
    net.run(60)
    *kept, further = (len(puppet.take_received(Join)) for puppet in puppets)
    assert min(kept) > 50
    assert further == 1


HALVES = (["n0", "n1"], ["n2", "n3", "n4"])


def test_halves_started_during_a_partition_merge() -> None:
    net = VirtualNetwork()
    net.cut(["n0", "n1"], ["n2", "n3"])
    for name in ("n0", "n1", "n2", "n3"):
        net.peer(name, join=[where("n0"), where("n2")])
    net.run(60)
    assert set(net.views()["n0"]) == {"n0", "n1"}
    assert set(net.views()["n3"]) == {"n2", "n3"}
    net.heal()
    assert net.until(net.settled, 30) < 20
    assert net.failed_since(0) == []


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 4))]
)
def test_partition_heals_without_new_failures(seed: int) -> None:
    net = VirtualNetwork(seed=seed)
    peers = net.cluster(5)
    net.cut(*HALVES)
    net.run(30)
    assert list(net.views()["n0"].values()) == ["alive"] * 2 + ["failed"] * 3
    peers[0].set("s").add("left")
    peers[4].set("s").add("right")
    net.run(1)
    healed = net.now / SECOND
    net.heal()
    assert net.until(lambda: net.settled() and net.agreed(), 40) < 25
    assert peers[1].set("s").value == peers[3].set("s").value == {"left", "right"}
    net.run(20)
    assert net.failed_since(healed) == []


def test_partition_heals_despite_packet_loss() -> None:
    net = VirtualNetwork()
    net.cluster(5)
    net.cut(*HALVES)
    net.run(30)
    net.loss = 0.2
    net.heal()
    net.until(lambda: all(len(set(view.values())) == 1 for view in net.views().values()), 60)
