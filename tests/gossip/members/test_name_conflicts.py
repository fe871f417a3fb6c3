"""Tests for two processes with the same name: both report the conflict, and neither fails."""

from coterie.gossip.effects import Readiness
from tests.gossip.virtual_network import VirtualNetwork, address_of


def test_conflicting_members_both_report_the_conflict_without_a_refutation_loop() -> None:
    net = VirtualNetwork()
    peers = net.cluster(3)
    twin = net.peer("n1", address=address_of("xx"), join=[address_of("n0")])
    net.run(10)
    sent, claims_before = (
        net.sent,
        [peers[1].components.membership.me, twin.components.membership.me],
    )
    net.run(60)
    assert peers[1].statistics().name_conflicts > 0 < twin.statistics().name_conflicts
    assert {conflict.rival for conflict in net.conflicts} == {peers[1].address, twin.address}
    assert 2 <= len(net.conflicts) <= 14  # Each side reports at most every ten seconds.
    assert claims_before == [peers[1].components.membership.me, twin.components.membership.me]
    assert (net.sent - sent) / 60 < 60
    assert net.member_events("MemberFailed") == []


def test_conflict_with_the_only_seed_is_reported() -> None:
    """Simulate two processes on the same host that both use the hostname as their name."""
    net = VirtualNetwork()
    first = net.peer("n0")
    net.run(1)
    second = net.peer("n0", address=address_of("xx"), join=[first.address])
    net.run(60)
    assert {conflict.rival for conflict in net.conflicts} == {first.address, second.address}
    assert len(net.conflicts) <= 14  # Each side reports at most every ten seconds.


def test_joiner_is_not_ready_while_its_name_conflicts_with_the_seed() -> None:
    net = VirtualNetwork()
    first = net.peer("n0")
    net.run(1)
    second = net.peer("n0", address=address_of("xx"), join=[first.address], bootstrap=True)
    net.run(60)
    assert first.readiness.ready
    assert second.readiness == Readiness(False, f"{first.address} has this member's name")
    # The seed exits.
    net._endpoints.pop(first.address)
    net.run(15)
    assert second.readiness.ready
