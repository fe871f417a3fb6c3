"""Chunked frames arrive complete or not at all, under loss, duplication and reordering."""

from __future__ import annotations

import tracemalloc
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from coterie.gossip import Address
from coterie.gossip.timers import Timers
from coterie.gossip.transport import chunking as module
from coterie.gossip.transport.chunking import MAX_RETRIES, WINDOW, Chunker
from coterie.gossip.wire.envelope import Dropped
from coterie.gossip.wire.messages import (
    MAX_CHUNKS,
    Chunk,
    ChunkRequest,
    Message,
    decode_reassembled,
)

HERE, THERE = Address("10.0.0.1", 1), Address("10.0.0.2", 2)
TIMEOUT = 100


class Endpoint:
    """A chunker that records the messages it sends and the frames it reassembles."""

    def __init__(self, first: int = 0) -> None:
        self.timers = Timers()
        self.sent: list[Message] = []
        self.delivered: list[bytes] = []
        self.chunks = Chunker(
            timers=self.timers, first=first, timeout=TIMEOUT, chunk_bytes=10,
            send=lambda _, message: self.sent.append(message),
        )  # fmt: skip

    def receive(self, message: Message, now: int = 0) -> None:
        if isinstance(message, Chunk):
            frame = self.chunks.on_chunk(message, "bob", HERE, now)
            if frame is not None:
                self.delivered.append(frame)
        elif isinstance(message, ChunkRequest):
            self.chunks.on_chunk_request(message)

    def wake(self, now: int) -> None:
        for action in self.timers.due(now):
            action(now)

    def take_sent(self) -> list[Message]:
        sent, self.sent = self.sent, []
        return sent


def exchange(
    sender: Endpoint, receiver: Endpoint, random: Random, loss: float, duplication: float
) -> int:
    """Exchange messages until both sides are idle, and return the elapsed time."""
    for now in range(0, 200 * TIMEOUT, TIMEOUT):
        in_flight = sender.take_sent()
        while in_flight:
            random.shuffle(in_flight)
            for message in in_flight:
                for _ in range((random.random() >= loss) * (1 + (random.random() < duplication))):
                    receiver.receive(message, now)
            for message in receiver.take_sent():
                if random.random() >= loss:
                    sender.receive(message, now)
            in_flight = sender.take_sent()
        if receiver.timers.next is None:
            return now
        receiver.wake(now + TIMEOUT)
        for message in receiver.take_sent():
            sender.receive(message, now)
    raise AssertionError("the exchange did not finish")


@pytest.mark.parametrize("size", [1, 10, 11, 320, 321, 640, 3333])
def test_frame_is_reassembled_and_its_buffer_is_freed(size: int) -> None:
    sender, receiver = Endpoint(), Endpoint()
    frame = Random(size).randbytes(size)
    sender.chunks.send_chunked(THERE, frame)
    assert len(sender.sent) == min(WINDOW, -(-size // 10))
    assert exchange(sender, receiver, Random(1), 0, 0) == 0
    assert receiver.delivered == [frame]
    assert receiver.timers.next is None
    assert not receiver.chunks._incoming


@given(st.integers(1, 900), st.randoms(use_true_random=False))
@settings(max_examples=60, deadline=None)
def test_loss_duplication_and_reordering_never_corrupt_a_frame(size: int, random: Random) -> None:
    sender, receiver = Endpoint(), Endpoint()
    frames = [b"1" + random.randbytes(size), b"2" + random.randbytes(size)]
    for frame in frames:
        sender.chunks.send_chunked(THERE, frame)
    exchange(sender, receiver, random, 0.3, 0.3)
    for frame in receiver.delivered:
        assert frame in frames
    assert len(receiver.delivered) == len(set(receiver.delivered))


def test_late_duplicate_does_not_restart_a_transfer() -> None:
    sender, receiver = Endpoint(), Endpoint()
    sender.chunks.send_chunked(THERE, bytes(100))
    chunks = sender.take_sent()
    for chunk in [*chunks, *chunks]:
        receiver.receive(chunk)
    assert receiver.delivered == [bytes(100)]
    assert receiver.timers.next is None
    assert receiver.take_sent() == []


def test_chunks_from_before_and_after_a_restart_are_not_combined() -> None:
    """Transfer numbers start at a random value, because both runs have the same address."""
    before, after, receiver = Endpoint(first=1000), Endpoint(first=77), Endpoint()
    before.chunks.send_chunked(THERE, b"a" * 40)
    after.chunks.send_chunked(THERE, b"b" * 40)
    for chunk in before.take_sent()[:2] + after.take_sent():
        receiver.receive(chunk)
    assert receiver.delivered == [b"b" * 40]


def test_stalled_transfer_is_retried_and_then_dropped() -> None:
    sender, receiver = Endpoint(), Endpoint()
    sender.chunks.send_chunked(THERE, bytes(1000))
    first, *_ = sender.take_sent()
    receiver.receive(first)
    for turn in range(1, 20):
        receiver.wake(turn * TIMEOUT)
    requests = receiver.take_sent()
    assert requests == [ChunkRequest(1, tuple(range(1, WINDOW + 1)))] * MAX_RETRIES
    assert receiver.timers.next is None
    assert not receiver.chunks._incoming


def test_only_missing_chunks_are_requested() -> None:
    sender, receiver = Endpoint(), Endpoint()
    sender.chunks.send_chunked(THERE, bytes(100))
    for chunk in sender.take_sent():
        if isinstance(chunk, Chunk) and chunk.chunk_index not in (3, 7):
            receiver.receive(chunk)
    assert receiver.take_sent() == [ChunkRequest(1, (3, 7))], "expected an immediate request"
    receiver.wake(TIMEOUT)
    assert receiver.take_sent() == [ChunkRequest(1, (3, 7))], "expected a retry"


@pytest.mark.parametrize(
    "chunks",
    [
        [Chunk(1, 0, 0, b"")],
        [Chunk(1, 1, 1, b"x")],
        [Chunk(1, MAX_CHUNKS - 1, 3, b"x")],
        [Chunk(1, 0, 2, b"x"), Chunk(1, 1, 3, b"y"), Chunk(1, 0, 2, b"z"), Chunk(1, 2, 3, b"y")],
    ],
)
def test_inconsistent_chunks_are_ignored(chunks: list[Chunk]) -> None:
    receiver = Endpoint()
    for chunk in chunks:
        receiver.receive(chunk)
    assert receiver.delivered == []
    receiver.receive(Chunk(1, 1, 2, b"y"))
    assert receiver.delivered == ([b"xy"] if len(chunks) > 1 else [])


def test_invalid_requests_are_ignored_and_a_response_is_limited_to_one_window() -> None:
    sender = Endpoint()
    sender.chunks.send_chunked(THERE, bytes(35))
    sender.take_sent()
    for request in (ChunkRequest(99, (0,)), ChunkRequest(1, ()), ChunkRequest(1, (4, 1023))):
        sender.receive(request)
    assert sender.take_sent() == []
    sender.receive(ChunkRequest(1, (0,) * MAX_CHUNKS))
    assert len(sender.take_sent()) == WINDOW


def test_incomplete_transfers_use_bounded_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(module, "MAX_INCOMING_BYTES", 100)
    receiver = Endpoint()
    for index in range(3):
        for number in range(1, 5):
            receiver.receive(Chunk(number, index, MAX_CHUNKS, bytes(20)))
            arriving = receiver.chunks._incoming.values()
            buffered = sum(len(part) for transfer in arriving for part in transfer.parts.values())
            assert receiver.chunks._incoming_bytes == buffered <= 100
    receiver.receive(Chunk(9, 0, 2, bytes(100)))
    receiver.receive(Chunk(9, 1, 2, b"whole"))
    # A transfer that exceeds the limit on its own is dropped. Otherwise the newest survives.
    assert receiver.delivered == []
    receiver.receive(Chunk(10, 0, 2, bytes(50)))
    receiver.receive(Chunk(10, 1, 2, bytes(30)))
    assert receiver.delivered == [bytes(80)]


def test_number_of_transfers_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "MAX_TRANSFERS", 3)
    sender, receiver = Endpoint(), Endpoint()
    for number in range(1, 9):
        sender.chunks.send_chunked(THERE, bytes(20))
        receiver.receive(Chunk(number, 0, 2, b"x"))
    sender.take_sent()
    sender.receive(ChunkRequest(5, (0,)))
    assert sender.take_sent() == []
    sender.receive(ChunkRequest(6, (0,)))
    assert len(sender.take_sent()) == 1
    assert [number for _, number in receiver.chunks._incoming] == [6, 7, 8]
    for number in range(20, 40):
        receiver.receive(Chunk(number, 0, 1, b"x"))
    assert len(receiver.chunks._done) == 3
    assert len(receiver.timers._live) <= 3


def test_frame_of_empty_maps_is_rejected_before_it_expands() -> None:
    bomb = b"\x92\x0b\xdd\x00\x40\x00\x00" + b"\x80" * 0x400000
    tracemalloc.start()
    try:
        with pytest.raises(Dropped, match="malformed"):
            decode_reassembled(bomb)
        assert tracemalloc.get_traced_memory()[1] < 64 * 1024 * 1024
    finally:
        tracemalloc.stop()
