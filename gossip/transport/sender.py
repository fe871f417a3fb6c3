"""The sending side of the transport to one member: numbering, loss detection and retransmission.

A datagram carries either unreliable frames, which are sent once, or a part of the reliable stream,
which is kept until it is acknowledged.

Every datagram gets a new number, even if it repeats earlier contents, so each ack yields an
unambiguous round-trip time (RTT). A datagram is presumed lost when a later datagram has been
acknowledged and a little more than an RTT has passed. If no ack arrives at all, the first timeout
sends one more datagram to elicit an ack. Further timeouts count everything in flight as lost.

A large datagram (`path_mtu.py`) occupies as many stream positions as the ordinary datagrams that it
replaces. It is retransmitted as those datagrams, so a path that stops carrying it loses no data.

A steady flow to a nearby member that does not fill its window lets the receiver delay its acks.
Most acks then travel with data in the other direction, or cover several datagrams.

References: RFC 9002, sections 5 and 6; RFC 8985 (RACK).
"""

from collections import Counter, OrderedDict
from collections.abc import Callable
from functools import partial
from heapq import heappop, heappush
from typing import Any, NamedTuple

from coterie.gossip.latency.rtt import RttEstimator
from coterie.gossip.timing import MILLISECOND, SECOND
from coterie.gossip.wire.messages import (
    MAX_ACK_SPAN,
    MAX_STREAM_SPAN,
    SegmentAck,
    encode,
    new_segment,
)

from .congestion import INITIAL_WINDOW_BYTES, CongestionController
from .path_mtu import PathMtu
from .send_queue import Frames, SendQueue, StreamSegment

DATAGRAM_OVERHEAD_BYTES = 128
"""Approximate size of the IP, UDP, encryption and segment headers of a datagram."""

MIN_REORDER_WINDOW_NS = MILLISECOND
"""Minimum time to wait for a datagram that a later datagram has overtaken."""

MIN_OUTAGE_TIMEOUTS = 3
"""Number of consecutive timeouts from which the cause is presumed to be an outage."""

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

MAX_FAST_RTT_NS = 100 * MILLISECOND
"""A path is probed only this soon after an ack, and only if the ack took no longer."""

MAX_NEARBY_RTT_NS = 10 * MILLISECOND
"""A member with a longer RTT gets neither large datagrams nor permission to delay acks."""

ACK_INTERVAL_NS = 75 * MILLISECOND
"""The sender asks for an immediate ack when a datagram has been in flight for this long."""

MAX_ACK_DELAY_NS = 2 * ACK_INTERVAL_NS
"""How long a receiver may delay an ack. Only the last ack of a steady flow waits this long."""

MIN_LOSS_FREE_NS = 10 * SECOND
"""Acks are immediate for this long after a loss, because a delay slows down loss detection."""


class OutgoingDatagram(NamedTuple):
    frames: Frames
    span: int = 1
    """The size limit, in ordinary datagrams."""


class SentDatagram(NamedTuple):
    sent_at: int
    size: int
    position: int
    """The position of the contents in the reliable stream, or 0 for unreliable frames."""
    span: int
    may_delay_ack: bool


# These skip the Python-level `__new__` of the named tuples, since they run for every chunk.
_new_outgoing: Callable[[Any], OutgoingDatagram] = partial(tuple.__new__, OutgoingDatagram)
_new_sent: Callable[[Any], SentDatagram] = partial(tuple.__new__, SentDatagram)


class Sender:
    """Sends the queued frames to the process `name`, as fast as congestion control allows.

    Args:
        first: The number before the first datagram and the first stream position. It must exceed
            all numbers that an earlier sender has used for the same process.
        capacity: The number of bytes of frames that fit in a datagram.
        transmit: Sends the datagrams of one flush.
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
        transmit: Callable[[list[OutgoingDatagram]], None],
        counts: Counter[str],
    ) -> None:
        self.name = name
        self.epoch = epoch
        self.queue = SendQueue()
        self.congestion = CongestionController()
        self.path = PathMtu()
        self.may_delay_ack = False
        """Whether the receiver may delay the ack of the latest datagram."""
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

        # The reliable stream.
        self._position = first
        """The latest position in the reliable stream."""
        self._segments: OrderedDict[int, StreamSegment] = OrderedDict()
        """The unacknowledged segments of the reliable stream, by position."""
        self._to_retransmit: list[int] = []
        """A heap of the stream positions whose latest transmission was lost."""

        # Loss detection. A datagram that is presumed lost moves from `_in_flight` to `_lost`.
        self._in_flight: OrderedDict[int, SentDatagram] = OrderedDict()
        self._lost: OrderedDict[int, SentDatagram] = OrderedDict()
        self._highest_acked = first
        self._latest_rtt = 0
        self._reorder_window = 0
        self._timer_base = 0
        """The time from which the retransmission timeout runs."""

        # Delayed acks. A flow is a series of datagrams without a pause of `MAX_ACK_DELAY_NS`.
        self._flow_ends_at = 0
        self._steady_from = 0
        """Acks are immediate before this time, because the flow is new or has lost a datagram."""
        self._ack_expected_at = 0
        """When the receiver stops delaying its ack. No timeout runs before this time."""

        # Transmission.
        self._initial_window = INITIAL_WINDOW_BYTES
        self._limited_through = first
        """The latest datagram after which the window or the pacer held data back."""
        self._is_stream_turn = False
        self._to_transmit: list[OutgoingDatagram] = []
        """The datagrams for the next call of `_transmit`. Empty after each flush."""

    # Sending.

    def flush(self, now: int) -> None:
        """Transmit queued data until the window is full or the pacer requires a pause."""
        if self._has_data():
            self._send_queued(now)
        if self._to_transmit:
            datagrams, self._to_transmit = self._to_transmit, []
            self._transmit(datagrams)

    def raise_initial_window(self, window: int) -> None:
        """Start from `window`, now and after each idle period, while large datagrams arrive."""
        self._initial_window = max(INITIAL_WINDOW_BYTES, window)
        self.congestion.raise_initial_window(window)

    def is_known_fast(self, now: int) -> bool:
        """Return whether the current data shows that a path probe will not congest the path."""
        is_fresh = (
            0 < self._latest_rtt <= MAX_FAST_RTT_NS and now - self.acked_at <= MAX_FAST_RTT_NS
        )
        return is_fresh and self.is_nearby()

    def is_nearby(self) -> bool:
        """Return whether a recent round trip was short. A busy process lengthens many of them."""
        if 0 < self._latest_rtt <= MAX_NEARBY_RTT_NS:
            return True
        distance = self._rtt.distance(self.name)
        return distance is not None and distance <= MAX_NEARBY_RTT_NS

    @property
    def highest_used(self) -> int:
        """The highest datagram number or stream position. A large datagram uses many positions."""
        return max(self.number, self._position)

    @property
    def is_idle(self) -> bool:
        """Whether nothing is queued or unacknowledged."""
        queue = self.queue
        return not (self._in_flight or self._segments or queue.frames or queue.transfer_bytes)

    def _send_queued(self, now: int) -> None:
        if not self._in_flight and now - self._timer_base > IDLE_RESTART_NS and self.queue:
            self.congestion = CongestionController(self._initial_window)
        if now >= self._flow_ends_at:
            self._steady_from = max(self._steady_from, now + ACK_INTERVAL_NS)
        congestion = self.congestion
        while self.bytes_in_flight < congestion.window and congestion.next_send_at <= now:
            self.may_delay_ack = self._can_wait_for_ack(now)
            self._send_next(now)
            if not self._has_data():
                self._flow_ends_at = now + MAX_ACK_DELAY_NS
                return
        self._limited_through = self.number

    def _can_wait_for_ack(self, now: int) -> bool:
        """Return whether a delayed ack is likely to save a datagram, and holds no data back."""
        if now < self._steady_from:
            return False
        # The window must keep room for the headers, and for a datagram that asks for the ack.
        if self.bytes_in_flight + self.queue.size > self.congestion.window * 3 // 4:
            return False
        if self._in_flight:
            oldest = next(iter(self._in_flight.values()))
            if now - oldest.sent_at >= ACK_INTERVAL_NS:
                return False
        return self.is_nearby()

    def _has_data(self) -> bool:
        return bool(self.queue.frames) or self._has_stream_data()

    def _has_stream_data(self) -> bool:
        lost = self._to_retransmit
        segments = self._segments
        while lost and lost[0] not in segments:
            heappop(lost)
        if lost:
            return True
        return self.queue.transfer_bytes > 0 and self._position < self._oldest() + MAX_STREAM_SPAN

    def _oldest(self) -> int:
        """Return the oldest stream position that is unacknowledged or unused."""
        return next(iter(self._segments)) if self._segments else self._position + 1

    def _send_next(self, now: int) -> None:
        """Send the next data. Unreliable frames and the stream alternate, so neither starves."""
        self._is_stream_turn = not self._is_stream_turn
        if self.queue.frames and not (self._is_stream_turn and self._has_stream_data()):
            self._pace(self._send(self.queue.take_frames(self._capacity), now), now)
        elif self._to_retransmit:
            self._retransmit(heappop(self._to_retransmit), now)
        else:
            self._send_run(now)

    def _send_run(self, now: int) -> None:
        """Send one new segment of a transfer, and as many more as congestion control allows."""
        transfer = self.queue.take_turn()
        congestion = self.congestion
        rtt = self._rtt.smoothed(self.name) or 0
        # A path that is slow or congested has a small window, and so gets small datagrams.
        max_span = 1 if self.timeouts else min(self.path.span, congestion.window // self._capacity)
        # A limit of 0 ends the loop after one segment, so that other data gets its turn.
        limit = 0
        if transfer.span > max_span and not self.queue.is_contended:
            limit = congestion.send_limit(self.bytes_in_flight, rtt, now)
        oldest = self._oldest()
        size = 0
        while transfer.unsent_bytes and (room := oldest + MAX_STREAM_SPAN - self._position) > 0:
            position = self._position + 1
            segment = transfer.take(min(max_span, room))
            self._segments[position] = segment
            segment.transmissions = 1
            self._position += segment.span
            size += self._send(segment.frames, now, position, position - oldest, segment.span)
            if size >= limit:
                break
        congestion.on_sent(size, rtt, now)
        if transfer.on_sent is not None and transfer.is_sent:
            transfer.on_sent(now)

    def _retransmit(self, position: int, now: int) -> None:
        self._split(position)
        segment = self._segments[position]
        if segment.transmissions == MAX_TRANSMISSIONS:
            self.abandon()
            return
        self._counts["retransmitted"] += 1
        segment.transmissions += 1
        self._pace(self._send(segment.frames, now, position, position - self._oldest()), now)

    def _split(self, position: int) -> None:
        """Replace the segment at `position`, if it is large, with a segment for each position."""
        segment = self._segments.get(position)
        if segment is not None and segment.span > 1:
            for at, frames in enumerate(segment.parts, position):
                self._segments[at] = StreamSegment(frames, segment.transfer)
            self._segments = OrderedDict(sorted(self._segments.items()))

    def _pace(self, size: int, now: int) -> None:
        self.congestion.on_sent(size, self._rtt.smoothed(self.name) or 0, now)

    def _send(
        self, frames: Frames, now: int, position: int = 0, lag: int = 0, span: int = 1
    ) -> int:
        """Add a datagram to `_to_transmit`, and return its size.

        The frames occupy `span` stream positions from `position`, which is 0 for unreliable frames.
        `lag` is the distance back to the oldest position that may still be retransmitted.
        """
        self.number += 1
        has_more = position > 0 and (
            position + span <= self._position or self.queue.transfer_bytes > 0
        )
        may_delay_ack = self.may_delay_ack
        header = new_segment((self.number, position, lag, int(has_more), span, int(may_delay_ack)))
        size = sum(map(len, frames)) + DATAGRAM_OVERHEAD_BYTES
        if not self._in_flight:
            self._timer_base = now
        self._in_flight[self.number] = _new_sent((now, size, position, span, may_delay_ack))
        self.bytes_in_flight += size
        if may_delay_ack:
            self._ack_expected_at = now + MAX_ACK_DELAY_NS
        elif self._ack_expected_at > now:
            self._ack_expected_at = now
        self._to_transmit.append(_new_outgoing(((encode(header), *frames), span)))
        return size

    # Acknowledgements.

    def on_ack(self, ack: SegmentAck, now: int, *, blocked_period: range = range(0)) -> None:
        """Update the RTT and the window, and detect the losses that `ack` reveals.

        A datagram that was sent during `blocked_period` yields no RTT, because its ack may
        have waited in the local socket.
        """
        if ack.highest > self.number:
            return
        acked = _take_acked(self._in_flight, ack)
        late = _take_acked(self._lost, ack) if self._lost else {}
        while self._lost and ack.highest - next(iter(self._lost)) >= MAX_ACK_SPAN:
            self._lost.popitem(last=False)
        if not acked and not late:
            return
        self.timeouts = 0
        self._timer_base = now
        self.acked_at = now
        newest = acked.get(ack.highest) or late.get(ack.highest)
        if newest is not None and not newest.may_delay_ack and newest.sent_at not in blocked_period:
            self._sample_rtt(newest.sent_at, now)
        for number, sent in acked.items():
            self.bytes_in_flight -= sent.size
            was_limited = number <= self._limited_through
            self.congestion.on_acked(sent.size, sent.sent_at, was_limited=was_limited)
        if late:
            self._on_spurious_loss(min(late))
            self.path.on_delivered(max(sent.span for sent in late.values()))
        self._release_segments((*acked.values(), *late.values()))
        self._highest_acked = max(self._highest_acked, ack.highest)
        if self._in_flight:
            self._detect_losses(now)

    def _sample_rtt(self, sent_at: int, now: int) -> None:
        self._latest_rtt = now - sent_at
        self.congestion.seed_base_rtt(self._rtt.distance(self.name))
        self._rtt.record_exchange(self.name, self._latest_rtt)
        self.congestion.on_rtt_sample(self._latest_rtt, sent_at, now)

    def _release_segments(self, delivered: tuple[SentDatagram, ...]) -> None:
        """Drop the stream data of the `delivered` datagrams, which needs no retransmission."""
        for sent in delivered:
            # A large segment may have been split since it was sent.
            position = sent.position
            while position < sent.position + sent.span:
                segment = self._segments.pop(position, None)
                if segment is not None:
                    segment.transfer.unacked -= segment.span
                position += 1 if segment is None else segment.span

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
        if sent.span > 1:
            self.path.on_lost(sent.span, now)
            self._initial_window = INITIAL_WINDOW_BYTES
            self._split(sent.position)
        for position in range(sent.position, sent.position + sent.span):
            if position in self._segments:
                heappush(self._to_retransmit, position)
        self._steady_from = now + MIN_LOSS_FREE_NS
        self.congestion.on_lost(sent.sent_at, now)

    def _timeout_deadline(self) -> int:
        start = max(self._timer_base, self._ack_expected_at)
        return start + self._rtt.timeout(self.name, self.timeouts)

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
        self.may_delay_ack = False
        if self.timeouts >= MAX_TIMEOUTS:
            self.abandon()
        elif self.timeouts > 1:
            while self._in_flight:
                self._lose_oldest(now)
            self.congestion.on_blackout()
        else:
            self._elicit_ack(now)
        if self.is_in_outage:
            self.congestion.on_outage(now)
        self._timer_base = now

    @property
    def is_in_outage(self) -> bool:
        return self.timeouts >= MIN_OUTAGE_TIMEOUTS

    def on_reachable(self, now: int) -> None:
        """Test whether an outage is over, ahead of the backoff. The caller must `flush`."""
        if self.is_in_outage:
            self.congestion.on_outage(now)
            self._elicit_ack(now)

    def _elicit_ack(self, now: int) -> None:
        """Send one datagram regardless of the window."""
        if self._has_data():
            self._send_next(now)
        elif self._segments:
            self._retransmit(self._oldest(), now)

    def abandon(self) -> None:
        """Discard everything that is queued or in flight."""
        for segment in self._segments.values():
            segment.transfer.cancel()
        self.queue.clear()
        self._segments.clear()
        self._to_retransmit.clear()
        self._in_flight.clear()
        self.bytes_in_flight = 0
        self.timeouts = 0


def _take_acked(records: dict[int, SentDatagram], ack: SegmentAck) -> dict[int, SentDatagram]:
    """Remove and return the `records` that `ack` covers. The records are in ascending order."""
    missing = int.from_bytes(ack.missing, "little")
    acked = {}
    for number, sent in records.items():
        age = ack.highest - number
        if age < 0:
            break
        if age < ack.span and not missing >> age & 1:
            acked[number] = sent
    for number in acked:
        del records[number]
    return acked
