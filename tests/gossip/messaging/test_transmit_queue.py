"""Tests for the queue of piggybacked events, and for sharing datagrams with rumors."""

from coterie.gossip.messaging.transmit_queue import MAX_QUEUED_EVENTS, TransmitQueue
from coterie.gossip.wire.claims import encode_claim
from coterie.gossip.wire.messages import Claims
from coterie.gossip.wire.user_messages import Broadcast, encode_user_message
from tests.gossip.virtual_network import WALL, VirtualNetwork, claim


def test_least_transmitted_events_are_sent_first_up_to_the_limit() -> None:
    transmit_queue = TransmitQueue()
    for text in (b"first" * 4, b"second" * 4):
        transmit_queue.add(text, 0)
    transmit_queue.add(b"third" * 4, 2)
    assert transmit_queue.take(44, 3) == [b"first" * 4, b"second" * 4]
    assert transmit_queue.take(39, 3) == [b"first" * 4]
    assert transmit_queue.take(24, 3) == [b"second" * 4]
    assert len(transmit_queue) == 3
    assert transmit_queue.take(99, 3) == [b"third" * 4, b"first" * 4, b"second" * 4]
    assert transmit_queue.take(99, 3) == []


def test_oversized_event_is_skipped_and_stays_queued() -> None:
    transmit_queue = TransmitQueue()
    transmit_queue.add(b"x" * 50, 0)
    transmit_queue.add(b"y" * 20, 1)
    assert transmit_queue.take(49, 9) == [b"y" * 20]
    assert transmit_queue.take(15, 9) == []
    assert transmit_queue.take(50, 9) == [b"x" * 50]


def test_full_queue_drops_the_most_transmitted_event() -> None:
    transmit_queue = TransmitQueue()
    transmit_queue.add(b"old", 7)
    for _ in range(MAX_QUEUED_EVENTS):
        transmit_queue.add(b"x" * 20, 0)
    assert len(transmit_queue) == MAX_QUEUED_EVENTS
    assert transmit_queue.dropped == 1
    assert b"old" not in transmit_queue.take(10**6, 9)


def test_rumors_and_events_do_not_starve_each_other() -> None:
    """With both queues backlogged, events get a third of the datagrams and rumors get the rest."""
    net = VirtualNetwork()
    peer = net.peer("n0")
    friend = net.friend(peer)
    net.run(60)
    membership, outbox = peer.components.membership, peer.components.outbox
    for number in range(200):
        event = Broadcast("n0", WALL, number + 1, "t", b"x" * 700)
        outbox.transmit_queue.add(encode_user_message(event), 0)
    rumors = events = 0
    for _ in range(30):
        for number in range(40):
            membership.rumors.spread(f"m{number}", encoded_claim(number))
        outbox.send(friend.claim)
        *_, transmit = peer.effects()
        messages = net.wiretap.open(transmit.datagram).messages
        rumors += sum(len(m.claims) > 4 for m in messages if isinstance(m, Claims))
        events += sum(isinstance(message, Broadcast) for message in messages)
    assert events == 10
    assert rumors == 20


def encoded_claim(number: int) -> bytes:
    return encode_claim(claim(f"m{number}", tags=(("key", "v" * 20),)))
