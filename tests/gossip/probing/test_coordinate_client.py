"""Tests for piggybacking network coordinates on acks, and for estimating round-trip times."""

import pytest

from coterie.gossip import Timing
from coterie.gossip.latency.coordinates import Coordinate
from coterie.gossip.member import State
from coterie.gossip.members.membership import Membership
from coterie.gossip.probing.coordinate_client import (
    ACKS_PER_COORDINATE,
    MAX_COORDINATE_BURST,
    RESEND_ACKS_PER_MEMBER,
    CoordinateClient,
)
from coterie.gossip.support.timers import Timers
from coterie.gossip.wire.messages import Ack, Position, Probe
from tests.gossip.components import new_membership
from tests.gossip.virtual_network import VirtualNetwork, address_of, claim, hashes, identity

ORIGIN = Coordinate()
REMOTE_COORDINATE = Coordinate((0.010, *[0.0] * 7), error=0.1)


def make_client(*names: str) -> tuple[CoordinateClient, Membership]:
    membership = new_membership(claim("me"), identity("me"), Timing.lan(), Timers())
    for name in names:
        membership.apply(claim(name, address=address_of(name)), 0)
    return CoordinateClient(membership), membership


def recipients(client: CoordinateClient, *names: str) -> list[str]:
    """Simulate an ack to each of `names`, and return the names that were sent the coordinate."""
    return [name for name in names if client.piggyback(name)]


def test_coordinate_is_sent_to_each_member_once() -> None:
    client, _ = make_client("a", "b")
    assert recipients(client, "a", "b", "a", "b", "a") == ["a", "b"]


def test_coordinate_is_not_sent_to_unknown_members() -> None:
    client, _ = make_client("a")
    assert recipients(client, "stranger", "a") == ["a"]
    client.check()


def test_coordinate_piggybacking_is_rate_limited() -> None:
    names = [f"n{number}" for number in range(200)]
    client, _ = make_client(*names)
    assert names[:MAX_COORDINATE_BURST] == recipients(client, *names[:MAX_COORDINATE_BURST])
    limit = MAX_COORDINATE_BURST + 200 // ACKS_PER_COORDINATE
    assert (
        limit - 2
        <= MAX_COORDINATE_BURST + len(recipients(client, *names[MAX_COORDINATE_BURST:]))
        <= limit
    )


def test_coordinate_is_resent_after_a_significant_move() -> None:
    client, _ = make_client("a", "b")
    recipients(client, "a", "b")
    client.on_position(Position(REMOTE_COORDINATE), "a")
    client.on_rtt_sample("a", 0.050)
    assert recipients(client, "a", "b", "a", "b") == ["a", "b"]


def test_coordinate_is_not_resent_after_a_small_move() -> None:
    client, _ = make_client("a")
    client.on_position(Position(REMOTE_COORDINATE), "a")
    for _ in range(500):
        client.on_rtt_sample("a", 0.020)
    recipients(client, "a")
    client.on_rtt_sample("a", 0.0201)
    assert recipients(client, "a") == []


def test_coordinate_is_resent_periodically_in_case_of_loss() -> None:
    client, _ = make_client("a", "b")
    acks = ["a", "b"] * (RESEND_ACKS_PER_MEMBER * 2)
    assert recipients(client, *acks).count("a") == 2


def test_forget_discards_the_remote_coordinate_and_resends_the_local_coordinate() -> None:
    client, _ = make_client("a", "b")
    recipients(client, "a")
    client.on_position(Position(REMOTE_COORDINATE), "a")
    client.on_position(Position(ORIGIN), "b")
    assert client.rtt("a", "b") is not None
    client.forget("a")
    assert client.rtt("a", "b") is None
    assert recipients(client, "a") == ["a"]


def test_only_coordinates_of_live_members_are_stored() -> None:
    client, membership = make_client("a", "b")
    membership.apply(claim("b", state=State.LEFT), 0)
    for name in ("a", "b", "stranger"):
        client.on_position(Position(REMOTE_COORDINATE), name)
    assert list(client._known) == ["a"]


def test_rtt_prefers_measurements_and_falls_back_to_coordinates() -> None:
    client, membership = make_client("a", "b", "c")
    client.on_position(Position(REMOTE_COORDINATE), "a")
    client.on_position(Position(ORIGIN), "b")
    assert client.rtt("a", "b") == client.rtt("b", "a") == pytest.approx(0.010, rel=0.01)
    assert client.rtt("me", "b") == pytest.approx(20e-6)
    membership.rtt.record("b", round(0.033 * 10**9))
    assert client.rtt("me", "b") == client.rtt("b", "me") == 0.033
    assert client.rtt("a", "c") is None
    assert client.rtt("me", "c") is None
    assert client.rtt("a", "stranger") is None
    assert (client.rtt("a", "a"), client.rtt("nobody", "nobody")) == (0.0, None)
    assert [member.rtt for member in membership.members()] == [
        client.rtt("me", "a"), 0.033, None, None,
    ]  # fmt: skip


def test_sample_without_a_remote_coordinate_is_ignored() -> None:
    client, _ = make_client("a")
    client.on_rtt_sample("a", 0.1)
    assert client._vivaldi.coordinate == ORIGIN


# Complete peers.


def test_coordinate_precedes_the_ack() -> None:
    net = VirtualNetwork()
    peer = net.peer("n0")
    friend = net.friend(peer)
    for sequence in (7, 8):
        friend.sends(peer, Probe(sequence, "n0", *hashes(peer), 0))
    net.run(0.001)
    friend.expects(
        Position(Coordinate.unpacked(ORIGIN.packed())),
        Ack(7, *hashes(peer)), Ack(8, *hashes(peer)),
    )  # fmt: skip


@pytest.mark.slow
def test_members_estimate_unmeasured_round_trip_times() -> None:
    """Use two sites, with a round-trip time of 20 ms between them and 1 ms within each."""
    net = VirtualNetwork()
    sites = {address_of(f"n{number}"): number % 2 for number in range(6)}
    net.delay_between = lambda a, b: 0.0005 if sites[a] == sites[b] else 0.010
    peers = net.cluster(6)
    net.run(400)
    n0 = peers[0]
    assert n0.rtt("n2", "n4") == pytest.approx(0.001, rel=0.35)
    assert n0.rtt("n1", "n2") == pytest.approx(0.020, rel=0.15)
    assert n0.rtt("n3", "n4") == pytest.approx(0.020, rel=0.15)
    assert all(member.rtt is not None for member in n0.members() if member.name != "n0")


def test_coordinate_state_is_discarded_when_a_member_leaves() -> None:
    net = VirtualNetwork()
    peers = net.cluster(3)
    net.run(10)
    client = peers[0].components.coordinates
    assert client._known.keys() == client._sent_revisions.keys() == {"n1", "n2"}
    net.leave(peers[1])
    net.run(2)
    assert client._known.keys() == client._sent_revisions.keys() == {"n2"}
    assert client._vivaldi._rtt_samples.keys() == {"n2"}


def test_malformed_coordinate_or_unknown_sender_is_ignored() -> None:
    net = VirtualNetwork()
    peer = net.peer("n0")
    friend = net.friend(peer)
    friend.sends(peer, Position(REMOTE_COORDINATE))
    assert peer.components.coordinates._known.keys() == {"friend"}
    before = peer.statistics().dropped
    good = Coordinate().packed()
    for bad in (b"\x92\x1e\xc4\x16\x0a" + good[1:], b"\x92\x1e\xc4\x02ab", b"\x91\x1e"):
        net.deliver(peer, friend.datagram(peer, bad), friend.address)
    assert peer.statistics().dropped == {**before, "malformed": 3}
    net.puppet("stranger").sends(peer, Position(REMOTE_COORDINATE))
    assert peer.components.coordinates._known.keys() == {"friend"}
    peer.check()
