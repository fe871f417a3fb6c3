"""A frame that is sent in chunks arrives complete or not at all, and uses bounded memory."""

import tracemalloc
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.gossip.transport import transport
from coterie.gossip.transport.receiver import Receiver
from coterie.gossip.transport.send_queue import BULK_CHANNEL, CHANNELS, CHUNK_HEADER_BYTES, Transfer
from coterie.gossip.wire.envelope import Dropped
from coterie.gossip.wire.messages import (
    MAX_CHUNKS,
    Chunk,
    Claims,
    Join,
    Segment,
    decode_reassembled,
)
from tests.gossip.frames import frame
from tests.gossip.virtual_network import WALL, VirtualNetwork, claim

CHUNK_BYTES = 10


def split(data):
    """Return the chunks in which the transport sends the frame `data`."""
    transfer, chunks = Transfer([data], CHUNK_BYTES + CHUNK_HEADER_BYTES), []
    while not transfer.is_sent:
        chunks += map(decode_reassembled, transfer.take().frames)
    return chunks


def reassemble(receiver, positioned_chunks):
    """Pass pairs of a stream position and a chunk to `receiver`, and return the complete frames."""
    return [
        message.data
        for position, chunk in positioned_chunks
        for messages in receiver.reorder(Segment(1, position, lag=position - 1), [chunk], 0)
        for message in messages
    ]


def announcement(name, count=1):
    """Return `count` chunks of a frame that announces the member `name`."""
    data = frame(Claims((claim(name),)))
    size = -(-len(data) // count)
    return [
        Chunk(BULK_CHANNEL, index, count, data[index * size : (index + 1) * size])
        for index in range(count)
    ]


@pytest.fixture
def net():
    return VirtualNetwork()


# The receiver.


@pytest.mark.parametrize("size", [23, 30, 31, 320, 321, 3333])
def test_frame_is_reassembled_and_its_buffer_is_freed(size):
    receiver, data = Receiver(1), Random(size).randbytes(size)
    chunks = split(data)
    assert len(chunks) == -(-size // CHUNK_BYTES)
    assert reassemble(receiver, enumerate(chunks, 1)) == [data]
    assert (receiver.partial_bytes, receiver.stream_active_at) == (0, None)


@pytest.mark.slow
@given(st.integers(30, 300), st.randoms(use_true_random=False))
def test_loss_duplication_and_reordering_never_corrupt_a_frame(size, random):
    receiver = Receiver(1)
    frames = [b"1" + random.randbytes(size), b"2" + random.randbytes(size)]
    sent = [*enumerate([*split(frames[0]), *split(frames[1])], 1)]
    delivered = reassemble(receiver, random.choices(sent, k=2 * len(sent)))
    assert delivered == frames[: len(delivered)]
    # Retransmissions complete the frames, and deliver no frame a second time.
    assert delivered + reassemble(receiver, sent) == frames


def test_late_duplicate_does_not_restart_a_frame():
    receiver, sent = Receiver(1), [*enumerate(split(bytes(100)), 1)]
    assert reassemble(receiver, sent + sent[:-1]) == [bytes(100)]
    assert (receiver.partial_bytes, receiver.stream_active_at) == (0, None)


@pytest.mark.parametrize(
    "chunks",
    [
        [Chunk(BULK_CHANNEL, 0, 0, b"")],
        [Chunk(BULK_CHANNEL, 1, 1, b"x")],
        [Chunk(BULK_CHANNEL, MAX_CHUNKS - 1, 3, b"x")],
        [
            Chunk(BULK_CHANNEL, 0, 3, b"x"),
            Chunk(BULK_CHANNEL, 2, 3, b"y"),
            Chunk(BULK_CHANNEL, 1, 3, b"z"),
        ],
        [Chunk(len(CHANNELS), 0, 1, b"x")],
    ],
)
def test_inconsistent_chunks_are_ignored_and_the_next_frame_arrives(chunks):
    stream = enumerate([*chunks, *split(bytes(40))], 1)
    assert reassemble(Receiver(1), stream) == [bytes(40)]


def test_frame_of_empty_maps_is_rejected_before_it_expands():
    bomb = b"\x92\x04\xdd\x00\x40\x00\x00" + b"\x80" * 0x400000
    tracemalloc.start()
    try:
        with pytest.raises(Dropped, match="malformed"):
            decode_reassembled(bomb)
        assert tracemalloc.get_traced_memory()[1] < 64 * 1024 * 1024
    finally:
        tracemalloc.stop()


# Whole peers.


def test_peer_handles_a_frame_that_exceeds_a_datagram(net):
    peer = net.peer("n0")
    net.friend(peer).streams(peer, Claims(tuple(claim(f"m{number}") for number in range(20))))
    assert len(peer.members()) == 22


def test_large_segment_is_not_acknowledged_after_only_its_first_part(net):
    peer = net.peer("n0")
    friend = net.friend(peer)
    friend.sends(peer, Segment(2, 1), announcement("new", 2)[0])
    friend.sends(peer, Segment(1, 1, span=2), Claims((claim("new"),)))
    assert peer.components.transport._receivers["friend"].take_ack() == (2, 1, b"")


def test_first_part_does_not_replace_a_large_segment_that_waits_for_a_gap(net):
    peer = net.peer("n0")
    friend = net.friend(peer)
    friend.sends(peer, Segment(2, 2, lag=1, span=2), Claims((claim("new"),)))
    friend.sends(peer, Segment(3, 2, lag=1), announcement("new", 2)[0])
    friend.sends(peer, Segment(1, 1))
    assert "new" in net.views()["n0"]


def test_chunk_outside_the_stream_is_dropped(net):
    peer = net.peer("n0")
    friend = net.friend(peer)
    for chunk in announcement("new", 2):
        friend.sends(peer, chunk)
    assert "new" not in net.views()["n0"]
    assert peer.statistics().dropped == {"malformed": 2}


def test_chunks_from_before_and_after_a_restart_are_not_combined(net):
    peer = net.peer("n0")
    first_half, second_half = announcement("new", 2)
    net.friend(peer).sends(peer, Segment(1, 1), first_half)
    restarted = net.puppet("friend", epoch=WALL + 1)
    restarted.sends(peer, Join(restarted.claim, 1))
    restarted.sends(peer, Segment(2, 2, lag=0), second_half)
    assert "new" not in net.views()["n0"]
    restarted.sends(peer, Segment(3, 3), first_half)
    restarted.sends(peer, Segment(4, 4), second_half)
    assert "new" in net.views()["n0"]


def test_incomplete_frames_use_bounded_memory(net, monkeypatch):
    monkeypatch.setattr(transport, "MAX_INCOMING_BYTES", 400)
    peer = net.peer("n0")
    senders = [net.friend(peer, f"p{number}") for number in range(4)]
    for index in range(6):
        for sender in senders:
            sender.streams(peer, Chunk(BULK_CHANNEL, index, MAX_CHUNKS, bytes(40)))
            receivers = peer.components.transport._receivers.values()
            assert 0 < sum(receiver.partial_bytes for receiver in receivers) <= 400


def test_frame_above_the_memory_limit_is_dropped_and_the_next_frame_arrives(net, monkeypatch):
    monkeypatch.setattr(transport, "MAX_INCOMING_BYTES", 400)
    peer = net.peer("n0")
    friend = net.friend(peer)
    friend.streams(peer, Claims(tuple(claim(f"m{number}") for number in range(20))))
    for chunk in announcement("new", 2):
        friend.streams(peer, chunk)
    assert [*net.views()["n0"]] == ["friend", "n0", "new"]
