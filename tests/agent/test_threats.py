"""What somebody can do who records the datagrams between agents, and sends them again."""

from __future__ import annotations

import os
import time
from collections.abc import Iterable, Iterator

import pytest

from coterie.gossip.encryption.secure_channel import Channel
from coterie.gossip.wire.envelope import CALL, INTRODUCTION, PAIR, Dropped
from coterie.node.key_derivation import cluster_key, new_secret
from tests.agent.recording import Member, Recorded, Relay
from tests.node.waiting import until

pytestmark = pytest.mark.slow

BURST = 50
"""How many datagrams are sent at once: a socket holds some hundred."""


@pytest.fixture(scope="module")
def relay() -> Iterator[Relay]:
    relay = Relay("abc")
    relay.start()
    yield relay
    relay.close()


@pytest.fixture(scope="module")
def members(relay: Relay, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Member]]:
    """Three agents that know each other, and have said much."""
    folder = tmp_path_factory.mktemp("agents")
    (folder / "secret").write_text(new_secret())
    (folder / "secret").chmod(0o600)
    members = [Member(name, folder, relay) for name in "abc"]
    try:
        for member in members:
            member.start(*(other.name for other in members if other.process is not None))
        meet(members)
        one = members[0]
        one.client.request("PUT", "v1", "maps", "kept", "gone", body='"said in private"')
        one.client.request("PUT", "v1", "maps", "kept", "here", body="1")
        until(lambda: all(len(kept(member)) == 2 for member in members))
        one.client.request("DELETE", "v1", "maps", "kept", "gone")
        until(lambda: all(kept(member) == {"here": 1} for member in members))
        until(lambda: {first for *_, d in relay.recorded for first in [d[:1]]} >= {CALL, PAIR})
        yield members
    finally:
        for member in members:
            member.stop()


def meet(members: list[Member]) -> None:
    everyone = {member.name: "alive" for member in members}
    until(lambda: all(member.states() == everyone for member in members))


def kept(member: Member) -> object:
    return member.client.get("v1", "maps", "kept")["value"]


def send(relay: Relay, members: list[Member], datagrams: Iterable[Recorded]) -> None:
    """Send these, and return when they have been read."""
    by_name = {member.name: member for member in members}
    left = list(datagrams)
    while left:
        part, left = left[:BURST], left[BURST:]
        before = {member.name: member.statistics()["datagrams_received"] for member in members}
        for each in part:
            relay.send(*each)
        for name, count in before.items():
            least = count + sum(each.receiver == name for each in part)
            until(lambda n=name, m=least: by_name[n].statistics()["datagrams_received"] >= m)


def test_the_secret_opens_no_data_of_a_recording(relay: Relay, members: list[Member]) -> None:
    secret = cluster_key((members[0].folder / "secret").read_bytes(), None)
    channel = Channel(secret, os.urandom, time.time_ns)
    for *_, datagram in relay.recorded.copy():
        if datagram[:1] == CALL:
            plain, _ = channel.open_call(datagram)
            assert b"private" not in plain
        elif datagram[:1] in (PAIR, INTRODUCTION):
            with pytest.raises(Dropped):
                channel.pairs.open(datagram, channel.call_keys)
        assert b"private" not in datagram


def test_nothing_recorded_counts_again(relay: Relay, members: list[Member]) -> None:
    said = relay.recorded.copy()
    pairs = [each for each in said if each.datagram[:1] in (PAIR, INTRODUCTION)]
    calls = [each for each in said if each not in pairs]
    a, b, c = members
    third = {frozenset("ab"): "c", frozenset("ac"): "b", frozenset("bc"): "a"}
    seen = [member.seen() for member in members]

    ways = {
        "at once": pairs,
        "elsewhere": [e._replace(receiver=third[frozenset(e[:2])]) for e in pairs],
        "reflected": [Recorded(e.receiver, e.sender, e.datagram) for e in pairs],
    }
    for way, datagrams in ways.items():
        before = sum(member.dropped() for member in members)
        send(relay, members, datagrams)
        assert sum(member.dropped() for member in members) - before == len(datagrams), way
    send(relay, members, calls)
    send(relay, members, [Recorded(e.receiver, e.sender, e.datagram) for e in calls])
    assert [member.seen() for member in members] == seen
    assert kept(a) == kept(b) == kept(c) == {"here": 1}


def test_nothing_changed_on_the_way_counts(relay: Relay, members: list[Member]) -> None:
    seen = [member.seen() for member in members]
    for form in PAIR, INTRODUCTION, CALL:
        each = next(each for each in relay.recorded[::-1] if each.datagram[:1] == form)
        datagram, bits = each.datagram, int.from_bytes(each.datagram, "big")
        size = len(datagram)
        flipped = [(bits ^ 1 << place).to_bytes(size, "big") for place in range(size * 8)]
        cut = [datagram[:length] for length in range(1, size)]
        receiver = next(member for member in members if member.name == each.receiver)
        before = receiver.dropped()
        send(relay, members, [each._replace(datagram=changed) for changed in (*flipped, *cut)])
        assert receiver.dropped() - before == len(flipped) + len(cut)
    assert [member.seen() for member in members] == seen


def test_a_former_cluster_does_not_come_back(relay: Relay, members: list[Member]) -> None:
    """Two of its members begin anew, with the same secret and names, at the same addresses. This is
    the last test here, since the third one stays away.
    """
    a, b, _ = members
    a.stop()
    a.start("b", "c")
    meet(members)
    until(lambda: kept(a) == {"here": 1})
    seen = [member.seen() for member in members]
    send(relay, members, relay.recorded.copy())
    assert [member.seen() for member in members] == seen

    for member in members:
        member.stop()
    said = relay.recorded.copy()
    b.start()
    a.start("b")
    meet([a, b])
    send(relay, [a, b], [each for each in said if each.receiver != "c"])
    send(relay, [a, b], [each._replace(receiver="a") for each in said if each.receiver == "c"])
    for member in a, b:
        assert member.states() == {"a": "alive", "b": "alive"}
        assert kept(member) == {}
        assert member.client.get("v1", "status")["quorum"]["expected"] == 2
