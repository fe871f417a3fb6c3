"""Replays: a recorded datagram can be sent again from any address, and must bring little.

What is asked here is how much a small datagram brings, where to, and how often.
"""

from __future__ import annotations

from itertools import chain

from coterie.gossip import Address, Peer, Transmit
from coterie.gossip.wire.envelope import MAX_DATAGRAM
from coterie.gossip.wire.messages import (
    BUCKETS,
    Buckets,
    Claims,
    Message,
    Probe,
    Pull,
    Want,
)
from tests.gossip.conversation import Conversation, claim
from tests.gossip.frames import frame

STRANGER = Address("192.0.2.9", 99)
LARGE = "".join(chr(ord("a") + number % 26) for number in range(200_000))


def brings(talk: Conversation, peer: Peer, datagram: bytes, source: Address) -> list[Transmit]:
    """What a peer sends when it gets this datagram from there."""
    peer.receive(datagram, source, talk.now)
    return [effect for effect in peer.effects() if isinstance(effect, Transmit)]


def size(sent: list[Transmit]) -> int:
    return sum(len(transmit.datagram) for transmit in sent)


def recorded(talk: Conversation, sender: str, kind: type[Message]) -> list[bytes]:
    """The datagrams of a peer, as they went over the wire, that have such a message."""
    found = []
    for datagram in talk.wire:
        who, _, _, messages, _ = talk.wiretap.open(datagram)
        if who == sender and any(isinstance(message, kind) for message in messages):
            found.append(datagram)
    return found


def written() -> tuple[Conversation, Peer, Peer]:
    """One of two wrote something large, and it was fetched, while somebody listened."""
    talk = Conversation()
    one, other = talk.cluster(2)
    talk.listening = True
    one.map("m")["large"] = LARGE
    for number in range(2000):
        one.map("m")[f"key {number}"] = "value" * 10
    talk.run(5)
    assert talk.agreed()
    return talk, one, other


def test_whoever_repeats_what_a_member_said_gets_no_answer() -> None:
    talk, one, other = written()
    dropped = one.statistics().dropped.get("repeated", 0)
    spoken = [recorded(talk, other.name, kind) for kind in (Want, Pull, Probe)]
    assert all(spoken)
    for old in chain(*spoken):
        for source in (other.address, STRANGER):
            assert brings(talk, one, old, source) == []
    repeated = one.statistics().dropped["repeated"] - dropped
    assert repeated == 2 * sum(map(len, spoken))


def test_who_pulls_in_anothers_name_does_not_keep_it_from_being_answered() -> None:
    talk = Conversation()
    one, other = talk.cluster(2)
    forger = talk.puppet(other.name + "x")
    forger.name, forger.epoch = other.name, other._membership.me.epoch
    forger.says(one, Pull(2**64 - 1, 1, one.store.summary()))
    talk.cut([one.name], [other.name])
    one.map("m")["large"] = LARGE
    talk.run(0.5)  # what was pushed is lost, so that it has to be pulled
    talk.heal()
    talk.until(talk.agreed, 10)
    assert one.statistics().dropped.get("stale", 0) == 0


def test_a_pull_of_an_earlier_boot_is_not_answered() -> None:
    talk, one, other = written()
    old = recorded(talk, other.name, Pull)[-1]
    talk.kill(other.name)
    talk.peer(other.name, join=[one.address], address=other.address)
    talk.until(talk.agreed, 10)
    assert size(brings(talk, one, old, STRANGER)) <= MAX_DATAGRAM


def test_who_is_not_where_it_says_is_told_one_datagram_of_what_differs() -> None:
    talk = Conversation()
    peer = talk.peer("n0")
    friend = talk.friend(peer)
    for number in range(250):
        friend.says(peer, Claims((claim(f"m{number}"),)))
    question = friend.sealed(frame(Buckets((b"01234567",) * BUCKETS)))
    assert size(brings(talk, peer, question, STRANGER)) <= 2 * MAX_DATAGRAM
    assert size(brings(talk, peer, question, friend.address)) > 20 * MAX_DATAGRAM
