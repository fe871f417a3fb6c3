"""Large events travel in parts, and many events a second in few datagrams."""

from __future__ import annotations

from collections.abc import Iterable

import pytest

from coterie.gossip import Peer, UserEvent, UserEventsLost
from coterie.gossip.messaging.bursts import DIRECT, MAX_AHEAD, TO_ALL
from coterie.gossip.messaging.bursts import PATIENCE as PATIENT
from coterie.gossip.messaging.gap_repair import PATIENCE
from coterie.gossip.messaging.reassembly import MAX_BEGUN
from coterie.gossip.wire.messages import Claims
from coterie.gossip.wire.user_messages import (
    Broadcast,
    Heads,
    Lacking,
    Part,
    decode_numbered,
    encode_event,
)
from tests.gossip.conversation import SECOND, WALL, Conversation, Puppet, where

TEXT = "".join(chr(32 + number % 90) for number in range(64 * 1024))


def together(count: int, seed: int = 1) -> tuple[Conversation, list[Peer]]:
    talk = Conversation(seed=seed)
    return talk, talk.cluster(count)


def parts_of(puppet: Puppet, first: int, size: int = 2000) -> list[Part]:
    """The parts of an event with so many bytes of payload."""
    payload = b"\xc5" + size.to_bytes(2, "big") + bytes(size)
    _, frames = encode_event(Broadcast(puppet.name, WALL, first, "t", payload))
    return [part for frame in frames if isinstance(part := decode_numbered(frame), Part)]


def says_each(puppet: Puppet, peer: Peer, parts: Iterable[Part]) -> None:
    """Say each part in a datagram of its own."""
    for part in parts:
        puppet.says(peer, part)


@pytest.mark.parametrize("count", [1, 2, 6, pytest.param(24, marks=pytest.mark.long)])
def test_a_large_event_is_soon_everywhere_and_once(count: int) -> None:
    talk, peers = together(count)
    talk.broadcast(peers[-1], "topic " * 40, TEXT)
    talk.broadcast(peers[-1], "t", "after it")
    talk.run(0.1 if count <= DIRECT else 1.5)
    for name in talk.peers:
        assert talk.received(name) == [(peers[-1].name, TEXT), (peers[-1].name, "after it")]
    talk.run(30)
    assert len(talk.users) == 2 * count


def test_large_events_come_in_order_whatever_the_network_does() -> None:
    talk, peers = together(5)
    talk.loss, talk.duplicate, talk.jitter = 0.3, 0.3, 0.05
    said = [f"{number}" + "x" * (number % 3 * 9000) for number in range(30)]
    for text in said:
        for origin in peers[:2]:
            talk.broadcast(origin, "n", text)
        talk.run(0.05)
    talk.run(20)
    for name in talk.peers:
        for who in ("n0", "n1"):
            assert [text for of, text in talk.received(name) if of == who] == said, (name, who)
    assert talk.effects("n3", UserEventsLost) == []


def test_each_member_gets_a_large_event_about_once() -> None:
    talk, peers = together(6)
    talk.run(5)
    sent = talk.sent
    talk.broadcast(peers[0], "t", TEXT)
    talk.run(0.5)
    datagrams = len(TEXT) / 900 * 5
    assert datagrams < talk.sent - sent < 1.5 * datagrams


def test_a_burst_goes_out_at_a_limited_pace_and_in_few_datagrams() -> None:
    talk, peers = together(6)
    talk.run(5)
    sent = talk.sent
    talk.broadcast(peers[0], "t", TEXT)
    assert talk.sent - sent <= TO_ALL
    talk.run(5)
    sent = talk.sent
    for number in range(400):
        talk.broadcast(peers[0], "n", number)
        talk.run(0.0005)
    talk.run(0.1)
    for name in talk.peers:
        assert talk.received(name, "n") == [("n0", number) for number in range(400)]
    assert talk.sent - sent < 1000


def test_where_the_origin_ends_in_the_middle_the_rest_is_told_as_lost() -> None:
    talk = Conversation()
    peer = talk.peer("n0")
    friend = talk.friend(peer)
    parts = parts_of(friend, 1)
    says_each(friend, peer, parts[:2])
    talk.run(PATIENCE * talk.timing.gossip_interval / SECOND + 1)
    assert talk.received("n0") == []
    assert talk.effects("n0", UserEventsLost) == [UserEventsLost(friend.name, len(parts) - 2)]
    assert peer._broadcasts._assembly.begun == {}
    friend.says(peer, Broadcast(friend.name, WALL, parts[-1].sequence + 1, "t", b"\x07"))
    assert talk.received("n0") == [(friend.name, 7)]


def test_a_member_that_got_a_part_from_a_dead_origin_gets_the_rest_from_others() -> None:
    talk, peers = together(4)
    talk.broadcast(peers[0], "t", "before it")
    talk.run(0.1)
    talk.blocked = lambda _, to: to == where("n3")
    talk.broadcast(peers[0], "t", TEXT)
    talk.run(0.1)
    talk.kill("n0")
    talk.heal()
    talk.until(lambda: talk.received("n3")[1:] == [("n0", TEXT)], 20)


def test_a_member_asks_for_the_parts_that_it_lacks_and_for_no_others() -> None:
    talk = Conversation()
    peer = talk.peer("n0")
    friend = talk.friend(peer)
    parts = parts_of(friend, 1, 9000)
    says_each(friend, peer, (part for part in parts if part.place not in (3, 5)))
    talk.run(0.1)
    assert friend.heard(Lacking) == [Lacking(friend.name, WALL, (4, 6))]
    says_each(friend, peer, (parts[5], parts[3]))
    assert talk.received("n0") == [(friend.name, bytes(9000))]
    (event,) = talk.effects("n0", UserEvent)
    assert (event.sequence, event.size) == (parts[-1].sequence, 9003)


def test_what_goes_with_no_beginning_is_passed_over() -> None:
    talk = Conversation()
    peer = talk.peer("n0")
    friend = talk.friend(peer)
    lone = Part(friend.name, WALL, 1, 1, 2, b"x")
    friend.says(peer, lone, Part(friend.name, WALL, 1, 0, 2, b"x"), lone._replace(sequence=2))
    friend.says(peer, Broadcast(friend.name, WALL, 3, "t", b"\x07"))
    assert talk.received("n0") == [(friend.name, 7)]
    assert peer.statistics().users["malformed"] == 2


def test_begun_events_are_bounded_and_the_oldest_is_told_as_lost() -> None:
    talk = Conversation()
    peer = talk.peer("n0")
    friend = talk.friend(peer)
    for number in range(MAX_BEGUN + 1):
        puppet = talk.puppet(f"p{number}")
        friend.says(peer, Claims((puppet.claim,)), parts_of(puppet, 1)[0])
    assert len(peer._broadcasts._assembly.begun) == MAX_BEGUN
    assert talk.effects("n0", UserEventsLost) == [UserEventsLost("p0", 1)]


def test_nothing_is_told_of_what_was_not_sent_yet() -> None:
    talk, peers = together(3)
    talk.listening = True
    number = talk.broadcast(peers[0], "t", TEXT)
    told = [head for _, said in talk.overheard() if isinstance(said, Heads) for head in said.heads]
    assert all(sequence < number for _, _, sequence in told)
    assert not peers[0]._broadcasts.all_sent
    talk.run(0.1)
    assert peers[0]._broadcasts.all_sent


# Members that are slower than the origin.


def flood(talk: Conversation, peer: Peer, numbers: range) -> float:
    """Say these numbers as fast as there is room; how many seconds that took."""
    began = talk.now
    for number in numbers:
        while wait := peer.broadcast_wait(talk.now):
            talk.run(wait / SECOND)
        talk.broadcast(peer, "n", [number, "x" * 100])
        talk.run(0.0002)
    return (talk.now - began) / SECOND


def numbers(talk: Conversation, name: str) -> list[int]:
    return [value[0] for _, value in talk.received(name, "n")]


def test_the_origin_waits_for_a_member_that_takes_nothing_for_a_while() -> None:
    talk, peers = together(4)
    flood(talk, peers[0], range(100))
    talk.run(0.1)
    talk.blocked = lambda _, to: to == where("n3")  # it gets no processor time
    began = talk.now
    while not peers[0].broadcast_wait(talk.now):
        talk.broadcast(peers[0], "n", [len(numbers(talk, "n0")), "x" * 100])
        talk.run(0.001)
    stopped = len(numbers(talk, "n0"))
    assert len(peers[0]._broadcasts._bursts._ahead) <= MAX_AHEAD
    talk.run(1.0)
    assert peers[0].broadcast_wait(talk.now)
    talk.heal()
    assert flood(talk, peers[0], range(stopped, stopped + 1000)) < 5
    talk.run(1.0)
    assert talk.now - began < PATIENT
    for name in talk.peers:
        assert numbers(talk, name) == [*range(stopped + 1000)]
    assert talk.effects("n3", UserEventsLost) == []


def test_the_origin_does_not_wait_for_ever() -> None:
    talk, peers = together(4)
    talk.blocked = lambda _, to: to == where("n3")
    took = flood(talk, peers[0], range(2000))
    assert 1 < took < PATIENT / SECOND + 3
    talk.run(0.5)
    assert numbers(talk, "n1") == [*range(2000)]


def test_seldom_events_do_not_count_as_not_taken() -> None:
    talk, peers = together(3)
    flood(talk, peers[0], range(50))
    talk.run(1)
    for number in range(500):
        talk.broadcast(peers[0], "t", number)
        talk.run(0.05)
    assert flood(talk, peers[0], range(50, 500)) < 0.2


def test_who_leaves_at_once_has_sent_all_of_it() -> None:
    talk, peers = together(5)
    talk.broadcast(peers[0], "t", TEXT)
    talk.leave(peers[0])
    talk.run(1)
    assert peers[0].phase == "left"
    for name in ("n1", "n2", "n3", "n4"):
        assert talk.received(name) == [("n0", TEXT)]
