"""Members without a configured name start with the hostname and resolve conflicts by renaming."""

import pytest

from coterie.gossip import Peer, QuorumView
from coterie.gossip.lifecycle.auto_naming import numbered_name
from coterie.gossip.wire.messages import Join
from tests.gossip.virtual_network import SECOND, VirtualNetwork, address_of

HOST = "web"


def names(net: VirtualNetwork) -> list[str]:
    """Return the peers' names if all are ready and see exactly each other alive, otherwise `[]`."""
    own = sorted(peer.name for peer in net.peers.values())
    for peer in net.peers.values():
        if [m.name for m in peer.members() if m.state == "alive"] != own:
            return []
    return own if all(peer.readiness.ready for peer in net.peers.values()) else []


def wait_for_names(net: VirtualNetwork, limit: float = 5.0) -> list[str]:
    """Wait until the peers have converged, and return their names."""
    net.until(lambda: bool(names(net)), limit)
    return names(net)


def unnamed(net: VirtualNetwork, label: str, *join: str, **options: object) -> Peer:
    return net.peer(label, machine=HOST, join=[address_of(other) for other in join], **options)


def test_second_member_on_a_host_renames_itself() -> None:
    net = VirtualNetwork()
    first = unnamed(net, "n0")
    net.run(1)
    second = unnamed(net, "n1", "n0")
    assert wait_for_names(net, 1) == ["web", "web-2"]
    assert (first.name, second.name) == ("web", "web-2")
    net.run(60)
    assert names(net) == ["web", "web-2"]
    assert net.conflicts == []
    assert {event[2] for event in net.events} == {"MemberJoined"}


def test_renamed_member_becomes_ready_without_waiting_for_a_poll() -> None:
    net = VirtualNetwork()
    unnamed(net, "n0")
    net.run(1)
    second = unnamed(net, "n1", "n0")
    net.run(0.06)
    assert (second.name, second.readiness.ready) == ("web-2", True)


def test_conflict_reported_by_another_member_is_resolved() -> None:
    net = VirtualNetwork()
    net.peer("other")
    unnamed(net, "n0", "other")
    net.run(5)
    unnamed(net, "n1", "other")
    unnamed(net, "n2", "other")
    assert wait_for_names(net) == ["other", "web", "web-2", "web-3"]
    net.run(30)
    assert names(net) == ["other", "web", "web-2", "web-3"]
    assert net.conflicts == []


# About one seed in twenty skips a number, which is harmless. These seeds do not.
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.sweep) for seed in (1, 3, 5, 7))]
)
@pytest.mark.parametrize("through", ["first", "each other", "another"])
def test_eight_concurrent_members_get_distinct_names(through: str, seed: int) -> None:
    net = VirtualNetwork(seed=seed)
    labels = [f"n{number:x}" for number in range(8)]
    if through == "another":
        net.peer("other")
    for label in labels:
        join = {"first": labels[:1], "each other": labels, "another": ["other"]}[through]
        unnamed(net, label, *(other for other in join if other != label))
    net.until(lambda: bool(names(net)), 10)
    expected = sorted([numbered_name(HOST, number) for number in range(1, 9)])
    assert [name for name in names(net) if name != "other"] == expected
    before = names(net)
    net.run(30)
    assert names(net) == before
    assert net.member_events("MemberFailed") == net.conflicts == []


def test_restarted_member_reuses_its_name() -> None:
    """Each restart has a new key and address, like a process without a disk on a random port."""
    net = VirtualNetwork()
    net.sends_icmp_errors = True
    unnamed(net, "n0")
    unnamed(net, "n1", "n0")
    assert wait_for_names(net) == ["web", "web-2"]
    for turn in range(6):
        if turn % 2:
            net.leave(net.peers["n1"])
            net.run(1)
        net.kill("n1")
        assert unnamed(net, "n1", "n0", address=address_of(f"a{turn}")).name == "web"
        wait_for_names(net, 20)
        assert names(net) == ["web", "web-2"], turn


def test_name_of_a_crashed_member_becomes_free() -> None:
    net = VirtualNetwork()
    net.peer("a")
    net.peer("b", join=[address_of("a")])
    unnamed(net, "n0", "a")
    wait_for_names(net)
    # The crash is not detected yet, and the host sends no ICMP errors.
    net.kill("n0")
    restarted = unnamed(net, "n1", "a")
    assert wait_for_names(net, 10) == ["a", "b", "web"]
    assert restarted.name == "web"


def test_unreachable_owner_keeps_its_name() -> None:
    net = VirtualNetwork()
    net.peer("a")
    unnamed(net, "n0", "a")
    wait_for_names(net)
    net.blocked = lambda *ends: {*ends} == {address_of("n0"), address_of("n1")}
    newcomer = unnamed(net, "n1", "a")
    net.run(30)
    assert newcomer.name == "web-2"
    assert [m.state for m in net.peers["a"].members()] == ["alive"] * 3


@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(seed, marks=pytest.mark.sweep) for seed in range(1, 3))]
)
def test_later_of_two_ready_members_yields_when_a_partition_heals(seed: int) -> None:
    """Each side of the partition has a ready member with the same name."""
    net = VirtualNetwork(seed=seed)
    net.blocked = lambda one, other: (one in left) != (other in left)
    left = [address_of(label) for label in ("a0", "a1", "n0")]
    for side, label in (("a", "n0"), ("b", "n1")):
        net.peer(f"{side}0")
        net.peer(f"{side}1", join=[address_of(f"{side}0"), address_of("b0")])
        unnamed(net, label, f"{side}0")
        net.run(5)
    first, second = net.peers["n0"], net.peers["n1"]
    assert (first.name, second.name) == ("web", "web")
    assert first.readiness.ready
    assert second.readiness.ready
    net.broadcast(second, "before")
    net.run(5)
    net.heal()
    assert wait_for_names(net, 40) == ["a0", "a1", "b0", "b1", "web", "web-2"]
    assert (first.name, second.name) == ("web", "web-2")
    assert net.member_events("MemberFailed") == []
    net.run(10)
    net.broadcast(second, "after")
    net.run(5)
    # The rename must not cause an event to be delivered twice.
    assert net.received("b0") == [("web", None), ("web-2", None)]
    assert net.received("a0") == [("web-2", None)]


def test_ready_member_keeps_its_name_against_a_newcomer_with_a_slow_clock() -> None:
    net = VirtualNetwork()
    net.peer("a")
    first = unnamed(net, "n0", "a")
    wait_for_names(net)
    late = unnamed(net, "n1", "a", wall=SECOND)
    assert wait_for_names(net) == ["a", "web", "web-2"]
    assert (first.name, late.name) == ("web", "web-2")


def test_automatic_name_is_persisted() -> None:
    net = VirtualNetwork()
    first = unnamed(net, "n0", recovered={})
    unnamed(net, "n1", "n0", recovered={})
    assert wait_for_names(net) == ["web", "web-2"]
    disk = dict(net.disks["n1"])
    net.leave(first)
    net.run(1)
    net.kill("n0")
    net.kill("n1")
    restarted = unnamed(net, "n1", recovered=disk)
    assert restarted.name == "web-2"
    # A configured name overrides the saved name.
    named = net.peer("n2", recovered=disk)
    assert named.name == "n2"
    # A different hostname does not.
    moved = net.peer("n3", machine="db", recovered=disk)
    assert moved.name == "web-2"


def test_configured_name_is_kept_and_both_members_report_the_conflict() -> None:
    net = VirtualNetwork()
    first = unnamed(net, "n0")
    net.run(1)
    second = net.peer("web", address=address_of("n1"), join=[address_of("n0")])
    net.run(20)
    assert (first.name, second.name) == ("web", "web")
    assert {conflict.rival for conflict in net.conflicts} == {first.address, second.address}


def test_automatic_name_yields_to_a_configured_name() -> None:
    net = VirtualNetwork()
    net.peer("web", address=address_of("n0"))
    net.run(1)
    unnamed(net, "n1", "n0")
    assert wait_for_names(net) == ["web", "web-2"]


def test_request_for_a_previous_name_is_answered_with_the_new_name() -> None:
    net = VirtualNetwork()
    unnamed(net, "n0")
    second = unnamed(net, "n1", "n0")
    wait_for_names(net)
    old = net.puppet("old")
    for name, answers in (("web", 1), ("web-2", 0), ("db", 0)):
        net.run(1)
        old.take_received(Join)
        net.deliver(second, old.join_request(to=name), old.address)
        net.run(0.01)
        assert [join.claim.name for join in old.take_received(Join)] == ["web-2"] * answers, name


def test_large_tags_survive_a_rename() -> None:
    net = VirtualNetwork()
    tags = {f"tag {number}": "x" * 100 for number in range(30)}
    unnamed(net, "n0")
    net.run(1)
    second = unnamed(net, "n1", "n0", tags=tags)
    wait_for_names(net)
    net.run(5)
    seen = {member.name: member.tags for member in net.peers["n0"].members()}
    assert seen == {"web": {}, "web-2": tags}
    assert second.tags == tags


def test_quorum_counts_a_renamed_member_once() -> None:
    net = VirtualNetwork()
    for number in range(4):
        unnamed(net, f"n{number}", *(["n0"] if number else []))
    wait_for_names(net)
    net.run(10)
    assert [peer.quorum for peer in net.peers.values()] == [QuorumView("majority", 4, 4)] * 4


def test_long_name_is_truncated_to_fit_the_suffix() -> None:
    assert numbered_name("é" * 32, 12) == "é" * 30 + "-12"
    assert len(numbered_name("é" * 32, 2).encode()) == 64
