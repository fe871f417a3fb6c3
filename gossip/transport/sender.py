"""The sending side of the transport to one member: numbering, loss detection and retransmission.

Every datagram gets a new number, even if it repeats earlier contents, so each ack yields an
unambiguous round-trip time (RTT). A datagram is presumed lost when a later datagram has been
acknowledged and a little more than an RTT has passed. If no ack arrives at all, the first timeout
sends one more datagram to elicit an ack. Further timeouts count everything in flight as lost.

References: RFC 9002, sections 5 and 6; RFC 8985 (RACK).
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from heapq import heappop, heappush
from typing import NamedTuple

from coterie.gossip.latency.rtt import RttEstimator
from coterie.gossip.timing import MILLISECOND, SECOND
from coterie.gossip.wire.messages import MAX_ACK_SPAN, MAX_STREAM_SPAN, Segment, SegmentAck, encode

from .congestion import CongestionController
from .send_queue import Frames, SendQueue, Transfer

DATAGRAM_OVERHEAD_BYTES = 128
"""Approximate size of the IP, UDP, encryption and segment headers of a datagram."""

MIN_REORDER_WINDOW_NS = MILLISECOND
"""Minimum time to wait for a datagram that a later datagram has overtaken."""

MAX_TIMEOUTS = 10
"""Number of consecutive timeouts after which all queued data is abandoned."""

MAX_TRANSMISSIONS = 48
"""Number of transmissions of one segment after which all queued data is abandoned. This limit ends
a transfer over a path that carries only small datagrams.
"""

IDLE_RESTART_NS = 5 * SECOND
"""After this long without data, the path may have changed, so congestion control starts over."""

MAX_LOST_RECORDS = 512
"""Maximum number of lost datagrams that are remembered, so that a late ack still counts."""


@dataclass(slots=True)
class StreamSegment:
    """A part of a transfer that has been transmitted and not acknowledged."""

    frames: Frames
    transfer: Transfer
    transmissions: int = 0


class SentDatagram(NamedTuple):
    sent_at: int
    size: int
    position: int
    """The position of the contents in the reliable stream, or 0 for unreliable frames."""


class Sender:
    """Sends the queued frames to the process `name`, as fast as congestion control allows.

    Args:
        first: The number before the first datagram and the first stream position. It must exceed
            all numbers that an earlier sender has used for the same process.
        capacity: The number of bytes of frames that fit in a datagram.
        transmit: Sends one datagram with the given frames.
        counts: Counts lost and retransmitted datagrams.
    """

    def __init__(
        self,
        name: str,
        epoch: int,
        *,
        first: int,
        capacity: int,
        rtt: RttEstimator,
        transmit: Callable[[Frames], None],
        counts: Counter[str],
    ) -> None:
        self.name, self.epoch = name, epoch
        self.queue = SendQueue()
        self.congestion = CongestionController()
        self.number = first
        """The number of the latest datagram."""
        self.timeouts = 0
        """Number of timeouts since the latest ack."""
        self.acked_at = 0
        """The time of the latest ack."""
        self.bytes_in_flight = 0
        """The total size of the datagrams in `_in_flight`."""
        self._capacity = capacity
        self._rtt = rtt
        self._transmit = transmit
        self._counts = counts
        self._position = first
        """The latest position in the reliable stream."""
        self._in_flight: OrderedDict[int, SentDatagram] = OrderedDict()
        self._lost: OrderedDict[int, SentDatagram] = OrderedDict()
        self._segments: OrderedDict[int, StreamSegment] = OrderedDict()
        """The unacknowledged segments of the reliable stream, by position."""
        self._to_retransmit: list[int] = []
        """A heap of the stream positions whose latest transmission was lost."""
        self._highest_acked = first
        self._limited_through = first
        """The latest datagram after which the window or the pacer held data back."""
        self._latest_rtt = self._reorder_window = 0
        self._timer_base = 0
        """The time from which the retransmission timeout runs."""
        self._is_stream_turn = False

    # Sending.

    def flush(self, now: int) -> None:
        """Transmit queued data until the window is full or the pacer requires a pause."""
        if not self._in_flight and now - self._timer_base > IDLE_RESTART_NS and self.queue:
            self.congestion = CongestionController()
        congestion = self.congestion
        while self._has_data():
            if self.bytes_in_flight >= congestion.window or congestion.next_send_at > now:
                self._limited_through = self.number
                return
            self._send_next(now)

    def _has_data(self) -> bool:
        return bool(self.queue.frames) or self._has_stream_data()

    def _has_stream_data(self) -> bool:
        lost, segments = self._to_retransmit, self._segments
        while lost and lost[0] not in segments:
            heappop(lost)
        if lost:
            return True
        is_span_full = bool(segments) and self._position - next(iter(segments)) >= MAX_STREAM_SPAN
        return not is_span_full and self.queue.has_transfers

    def _send_next(self, now: int) -> None:
        """Send one datagram. Unreliable frames and the stream alternate, so neither starves."""
        self._is_stream_turn = not self._is_stream_turn
        if self.queue.frames and not (self._is_stream_turn and self._has_stream_data()):
            self._send(self.queue.take_frames(self._capacity), now)
        elif self._to_retransmit:
            self._send_segment(heappop(self._to_retransmit), now)
        else:
            transfer = self.queue.take_turn()
            self._position += 1
            self._segments[self._position] = StreamSegment(transfer.take(), transfer)
            self._send_segment(self._position, now)
            if transfer.is_sent and transfer.on_sent is not None:
                transfer.on_sent(now)

    def _send_segment(self, position: int, now: int) -> None:
        segment = self._segments[position]
        if segment.transmissions == MAX_TRANSMISSIONS:
            self.abandon()
            return
        if segment.transmissions:
            self._counts["retransmitted"] += 1
        segment.transmissions += 1
        self._send(segment.frames, now, position)

    def _send(self, frames: Frames, now: int, position: int = 0) -> None:
        self.number += 1
        if position:
            has_more = position < self._position or self.queue.has_transfers
            lag = position - next(iter(self._segments))
            header = Segment(self.number, position, lag, int(has_more))
        else:
            header = Segment(self.number)
        size = sum(map(len, frames)) + DATAGRAM_OVERHEAD_BYTES
        if not self._in_flight:
            self._timer_base = now
        self._in_flight[self.number] = SentDatagram(now, size, position)
        self.bytes_in_flight += size
        self.congestion.on_sent(size, self._rtt.smoothed(self.name) or 0, now)
        self._transmit((encode(header), *frames))

    # Acknowledgements.

    def on_ack(self, ack: SegmentAck, now: int) -> None:
        """Update the RTT and the window, and detect the losses that `ack` reveals."""
        if ack.highest > self.number:
            return
        missing = int.from_bytes(ack.missing, "little")

        def take_acked(records: OrderedDict[int, SentDatagram]) -> dict[int, SentDatagram]:
            numbers = []
            for number in records:
                age = ack.highest - number
                if age < 0:
                    break
                if age < ack.span and not missing >> age & 1:
                    numbers.append(number)
            return {number: records.pop(number) for number in numbers}

        acked, late = take_acked(self._in_flight), take_acked(self._lost)
        while self._lost and ack.highest - next(iter(self._lost)) >= MAX_ACK_SPAN:
            self._lost.popitem(last=False)
        if not acked and not late:
            return
        self.timeouts = 0
        self._timer_base = self.acked_at = now
        newest = acked.get(ack.highest) or late.get(ack.highest)
        if newest is not None:
            self._latest_rtt = now - newest.sent_at
            self.congestion.seed_base_rtt(self._rtt.distance(self.name))
            self._rtt.record_exchange(self.name, self._latest_rtt)
            self.congestion.on_rtt_sample(self._latest_rtt, newest.sent_at, now)
        for number, sent in acked.items():
            self.bytes_in_flight -= sent.size
            was_limited = number <= self._limited_through
            self.congestion.on_acked(sent.size, sent.sent_at, was_limited=was_limited)
        if late:
            self._on_spurious_loss(min(late))
        for sent in (*acked.values(), *late.values()):
            segment = self._segments.pop(sent.position, None)
            if segment is not None:
                segment.transfer.unacked -= 1
        self._highest_acked = max(self._highest_acked, ack.highest)
        self._detect_losses(now)

    def _on_spurious_loss(self, number: int) -> None:
        """Tolerate more reordering, because the datagram `number` arrived after all."""
        if number < self._highest_acked:
            smoothed = self._rtt.smoothed(self.name) or 0
            self._reorder_window = min(2 * smoothed, self._reorder_window + smoothed // 4)
        if not self._lost or next(reversed(self._lost)) < number:
            self.congestion.undo_loss()

    # Loss detection.

    def _loss_deadline(self) -> int | None:
        """Return when the oldest datagram in flight counts as lost, if it has been overtaken."""
        number = next(iter(self._in_flight), None)
        if number is None or number > self._highest_acked:
            return None
        rtt = max(self._latest_rtt, self._rtt.smoothed(self.name) or 0)
        margin = max(MIN_REORDER_WINDOW_NS, rtt // 8, self._reorder_window)
        return self._in_flight[number].sent_at + rtt + margin

    def _detect_losses(self, now: int) -> None:
        while (deadline := self._loss_deadline()) is not None and deadline <= now:
            self._lose_oldest(now)

    def _lose_oldest(self, now: int) -> None:
        number, sent = self._in_flight.popitem(last=False)
        self.bytes_in_flight -= sent.size
        self._counts["lost"] += 1
        self._lost[number] = sent
        if len(self._lost) > MAX_LOST_RECORDS:
            self._lost.popitem(last=False)
        if sent.position in self._segments:
            heappush(self._to_retransmit, sent.position)
        self.congestion.on_lost(sent.sent_at, now)

    def _timeout_deadline(self) -> int:
        return self._timer_base + self._rtt.timeout(self.name, self.timeouts)

    def deadline(self) -> int | None:
        """Return the time at which to call `on_timer`, or None if the sender is idle."""
        deadline = self._loss_deadline()
        if deadline is None and self._in_flight:
            deadline = self._timeout_deadline()
        if self.bytes_in_flight < self.congestion.window and self._has_data():
            paced = self.congestion.next_send_at
            return paced if deadline is None else min(deadline, paced)
        return deadline

    def on_timer(self, now: int) -> None:
        """Handle the losses and the timeout that are due. The caller must `flush` afterwards."""
        self._detect_losses(now)
        if not self._in_flight or self._loss_deadline() is not None:
            return
        if now < self._timeout_deadline():
            return
        self.timeouts += 1
        if self.timeouts >= MAX_TIMEOUTS:
            self.abandon()
        elif self.timeouts > 1:
            while self._in_flight:
                self._lose_oldest(now)
            self.congestion.on_blackout()
        elif self._has_data():
            self._send_next(now)
        elif self._segments:
            self._send_segment(next(iter(self._segments)), now)
        self._timer_base = now

    def abandon(self) -> None:
        """Discard everything that is queued or in flight."""
        for segment in self._segments.values():
            segment.transfer.cancel()
        self.queue.clear()
        self._segments.clear()
        self._to_retransmit.clear()
        self._in_flight.clear()
        self.bytes_in_flight = self.timeouts = 0
