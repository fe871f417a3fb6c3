"""Tests of a sender and a receiver that are joined by an unreliable link."""

from collections import Counter
from heapq import heappop, heappush
from itertools import count
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.gossip.latency.rtt import RttEstimator
from coterie.gossip.timing import MILLISECOND, SECOND, Timing
from coterie.gossip.transport.congestion import INITIAL_WINDOW_BYTES
from coterie.gossip.transport.receiver import Receiver
from coterie.gossip.transport.send_queue import (
    BULK_CHANNEL,
    EXPRESS_CHANNEL,
    MAX_UNRELIABLE_BYTES,
    SendQueue,
    Transfer,
)
from coterie.gossip.transport.sender import MAX_TIMEOUTS, MAX_TRANSMISSIONS, Sender
from coterie.gossip.wire.messages import (
    MAX_SEGMENT_SPAN,
    Delta,
    ReassembledFrame,
    SegmentAck,
    decode_reassembled,
    encode,
)

CAPACITY = 1000


class Link:
    """Carries segments and acks in virtual time, and collects the delivered messages."""

    def __init__(self, *, rtt=0.02, loss=0.0, jitter=0.0, duplicate=0.0, mtu=2000, seed=0):
        self.rtt, self.loss, self.jitter, self.duplicate = rtt, loss, jitter, duplicate
        self.mtu = mtu
        self.now = self.datagrams = 0
        self.delivered = []
        self.counts = Counter()
        self.receiver = Receiver(1)
        self.sender = Sender(
            "b",
            1,
            first=100,
            capacity=CAPACITY,
            rtt=RttEstimator(Timing.lan()),
            transmit=self._transmit,
            counts=self.counts,
        )
        self._random, self._events, self._order = Random(seed), [], count()

    def transfer(self, *messages, channel=BULK_CHANNEL):
        transfer = Transfer([*map(encode, messages)], CAPACITY, channel=channel)
        self.sender.queue.add_transfer(transfer)
        return transfer

    def run(self, seconds=3600):
        """Run until the sender is idle or `seconds` have passed."""
        end = self.now + seconds * SECOND
        while True:
            self.sender.flush(self.now)
            deadline = self.sender.deadline()
            times = [at for at in (deadline, *(e[0] for e in self._events[:1])) if at is not None]
            if not times or min(times) > end:
                return
            self.now = max(self.now, min(times))
            if self._events and self._events[0][0] <= self.now:
                self._arrive(heappop(self._events)[2])
            else:
                self.sender.on_timer(self.now)

    def _transmit(self, datagrams):
        for frames, _ in datagrams:
            self.datagrams += 1
            if sum(map(len, frames)) <= self.mtu:
                self._carry([*map(decode_reassembled, frames)])

    def _carry(self, messages):
        for _ in range(1 + (self._random.random() < self.duplicate)):
            if self._random.random() >= self.loss:
                delay = round((self.rtt / 2 + self.jitter * self._random.random()) * SECOND)
                heappush(self._events, (self.now + delay, next(self._order), messages))

    def _arrive(self, messages):
        header, *rest = messages
        if isinstance(header, SegmentAck):
            self.sender.on_ack(header, self.now)
            return
        if self.receiver.is_partly_delivered(header):
            return
        for ready in self.receiver.reorder(header, rest, self.now) if header.position else [rest]:
            self.delivered += [
                decode_reassembled(each.data) if isinstance(each, ReassembledFrame) else each
                for each in ready
            ]
        self.receiver.record(header.number)
        self._carry([self.receiver.take_ack()])


def message(number, size):
    return Delta(number, 0, Random(number).randbytes(size))


@given(
    sizes=st.lists(st.integers(0, 8000), min_size=1, max_size=12),
    rtt=st.sampled_from([0.0, 0.001, 0.1, 2.0]),
    loss=st.sampled_from([0.0, 0.05, 0.2]),
    jitter=st.sampled_from([0.0, 0.2]),
    seed=st.integers(0, 1000),
)
def test_transfers_arrive_once_and_in_order(sizes, rtt, loss, jitter, seed):
    link = Link(rtt=rtt, loss=loss, jitter=jitter, duplicate=0.1, seed=seed)
    messages = [message(number, size) for number, size in enumerate(sizes)]
    transfers = [link.transfer(*messages[:3]), link.transfer(*messages[3:])]
    link.run()
    assert link.delivered == messages
    assert not any(transfer.is_active or transfer.is_abandoned for transfer in transfers)
    assert link.sender.bytes_in_flight == 0


@pytest.mark.slow
@given(
    sizes=st.lists(st.sampled_from([0, 400, 990, 3000, 20_000, 70_000]), min_size=1, max_size=8),
    mtu=st.sampled_from([1200, 9216, 65_000]),
    loss=st.sampled_from([0.0, 0.1]),
    jitter=st.sampled_from([0.0, 0.2, 1.0]),
    seed=st.integers(0, 1000),
)
def test_large_datagrams_and_their_parts_deliver_each_frame_once(sizes, mtu, loss, jitter, seed):
    link = Link(rtt=0.001, mtu=mtu, loss=loss, jitter=jitter, duplicate=0.1, seed=seed)
    link.sender.path.on_delivered(MAX_SEGMENT_SPAN)
    link.sender.raise_initial_window(120_000)
    messages = [message(number, size) for number, size in enumerate(sizes)]
    transfers = [link.transfer(*messages[:3]), link.transfer(*messages[3:])]
    link.run()
    assert link.delivered == messages
    assert [(transfer.unacked, transfer.is_abandoned) for transfer in transfers] == [(0, False)] * 2
    assert link.sender.is_idle
    assert not link.receiver._early


def test_queue_size_follows_sent_and_cancelled_transfers():
    queue = SendQueue()
    first, second = Transfer([bytes(5000)], CAPACITY), Transfer([bytes(700)] * 2, CAPACITY)
    queue.add_transfer(first)
    queue.add_transfer(second)
    queue.take_turn().take()
    assert 5400 <= queue.size == first.unsent_bytes + 1400 < 6400
    first.cancel()
    first.cancel()
    assert (queue.size, queue.take_turn()) == (1400, second)


def test_first_flight_is_limited_to_the_initial_window():
    link = Link(loss=1.0)
    link.transfer(message(1, 100_000))
    link.run(0.1)
    assert INITIAL_WINDOW_BYTES <= link.sender.bytes_in_flight < INITIAL_WINDOW_BYTES + 1200


def test_long_link_fills_within_a_few_round_trips():
    link = Link(rtt=0.1)
    link.transfer(message(1, 2_000_000))
    link.run()
    assert link.now < 11 * 100 * MILLISECOND
    assert link.counts["retransmitted"] == 0


def test_acks_that_arrive_after_the_timeout_are_used():
    link = Link(rtt=2.0)
    link.transfer(message(1, 200_000))
    link.run()
    assert link.delivered == [message(1, 200_000)]
    assert link.counts["retransmitted"] <= 4


def test_unreliable_frames_are_not_retransmitted():
    link = Link(loss=1.0)
    link.sender.queue.add_frame(encode(message(1, 10)), "key")
    link.run()
    assert (link.datagrams, link.counts["lost"], link.sender.bytes_in_flight) == (1, 1, 0)


def test_unreliable_frame_does_not_wait_for_a_long_transfer():
    link = Link()
    link.transfer(message(1, 500_000))
    link.run(0.03)
    link.sender.queue.add_frame(encode(message(2, 10)), "key")
    link.run(0.04)
    assert link.delivered == [message(2, 10)]


def test_express_transfer_overtakes_a_large_frame():
    link = Link()
    link.transfer(message(1, 500_000))
    link.run(0.03)
    link.transfer(message(2, 5000), channel=EXPRESS_CHANNEL)
    link.run()
    assert link.delivered == [message(2, 5000), message(1, 500_000)]


def test_longer_route_does_not_slow_down_a_transfer_after_a_pause():
    link = Link(rtt=0.04)
    link.transfer(message(1, 100_000))
    link.run()
    link.rtt, link.now = 0.3, link.now + 60 * SECOND
    for _ in range(3):
        link.sender._rtt.record("b", 300 * MILLISECOND)
    start = link.now
    link.transfer(message(2, 300_000))
    link.run()
    assert link.now - start < 10 * 300 * MILLISECOND


def test_transfer_is_abandoned_in_an_outage_and_the_next_one_arrives():
    link = Link()
    first = link.transfer(message(1, 100_000))
    link.run(0.03)
    link.loss, before = 1.0, link.datagrams + link.sender.congestion.window // CAPACITY
    link.run()
    assert first.is_abandoned
    assert link.datagrams - before <= 3 * MAX_TIMEOUTS
    link.loss = 0.0
    link.transfer(message(2, 5000))
    link.run()
    assert link.delivered == [message(2, 5000)]


def test_transfer_is_abandoned_if_only_small_datagrams_arrive():
    link = Link(mtu=500)
    transfer = link.transfer(message(1, 900))
    for number in range(4 * MAX_TRANSMISSIONS):
        link.sender.queue.add_frame(encode(message(number, 1)), number)
        link.run(0.05)
    assert transfer.is_abandoned


def test_cancelled_frame_is_not_mixed_into_the_next():
    link = Link()
    first = link.transfer(message(1, 100_000))
    link.run(0.015)
    first.cancel()
    link.transfer(message(2, 100_000))
    link.run()
    assert link.delivered == [message(2, 100_000)]


def test_ack_for_an_unsent_number_is_ignored():
    link = Link(loss=1.0)
    transfer = link.transfer(message(1, 10))
    link.run(0.01)
    link.sender.on_ack(SegmentAck(link.sender.number + 5, 128, b""), link.now)
    assert transfer.is_active


def test_queued_frame_is_replaced_by_a_frame_with_the_same_key():
    queue = SendQueue()
    for key, frame in (("a", b"old"), ("b", b"other"), ("a", b"newer")):
        queue.add_frame(frame, key)
    assert (queue.take_frames(CAPACITY), queue.size) == ([b"newer", b"other"], 0)


def test_full_queue_drops_unreliable_frames():
    queue = SendQueue()
    for key in range(MAX_UNRELIABLE_BYTES // 1024 + 10):
        queue.add_frame(bytes(1024), key)
    assert queue.size == MAX_UNRELIABLE_BYTES
