"""Event broadcast: delivers each user event to every member, in order and without duplicates.

The origin immediately sends an event to a few random members, and every member forwards the event
in the same way on first receipt. The event reaches the whole cluster within a few round trips. It
is then piggybacked on a limited number of further datagrams (see `transmit_queue.py`). Large events
and high event rates use a cheaper path: the origin sends them as a burst, which the receivers
acknowledge and do not forward (see `bursts.py`).

Large events are split into parts. Each part has its own sequence number, and the parts are
reassembled after ordering (see `reassembly.py`).

Each origin numbers its events, starting from 1 after every restart. Receivers deliver events in
sequence and buffer early arrivals. The origin decides where the stream starts for each receiver:
right after the last event that was sent before the origin learned of the receiver. A new member
thus gets no events from before it joined, and existing members get every event. A receiver has to
request its starting point, unless it receives event number 1. A new origin may not know all
existing members yet, because table sync omits the failed ones. For a short time after its first
event, it therefore starts the stream at 1 for each process that is older than itself.

To reveal lost events, members advertise the highest sequence number of each origin in a
`HighWaterMarks` message. The message is sent with exponential backoff after each event, to members
that recover from a suspicion or failure, and occasionally with an `Ack` for as long as the member
runs. A member that detects a gap requests the missing events (see `gap_repair.py`). Events that no
member has retained are reported as lost.

An origin that has left cannot repair a gap, so it resends its latest small events with each notice
of its leave.

A member may relay events to clients that outlive it, such as the workers of a host agent. A client
has missed the events between two relays. A relay therefore asks each member for the start of its
stream, and also fetches the retained events from before that start. The application gets none of
those, but the relay reports every advance of a stream as a `StreamEntry`, and the client picks the
entries that follow its own position.

Retained events, buffered events, pending requests and the size of a repair response are all
bounded.

A running process may raise its epoch, so only its random replica ID identifies an origin.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Collection
from typing import Any, NamedTuple, cast

from coterie.gossip.effects import Effect, StreamEntry
from coterie.gossip.member import REPLICA_BYTES, Claim
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.wire.user_messages import (
    MAX_EVENT_BYTES,
    MAX_MARKS,
    Broadcast,
    BurstAck,
    Event,
    EventNack,
    EventPart,
    HighWaterMarks,
    Query,
    SequencedMessage,
    StreamStart,
    decode_sequenced,
    encode_event,
    encode_user_message,
)

from .bursts import STEP_INTERVAL_NS, Bursts
from .event_stream import EventStream, ResumePoint
from .gap_repair import MAX_EVENTS_PER_NACK, GapRepair
from .reassembly import Reassembler

MAX_EVENTS_IN_FLIGHT = 1024
"""Maximum number of local events in flight. An event is in flight for a gossip interval, or until
the slowest burst receiver acknowledges it. A stream retains more events than this, so any event of
a burst can still be repaired.
"""

MAX_BYTES_IN_FLIGHT = 384 * 1024
"""Maximum size of the events in flight, not counting the last event. A stream retains more."""

TICK_ROUNDS = 13
"""Number of times that `HighWaterMarks` is sent after an event. The delay doubles each time. With a
gossip interval of 0.2 s, the rounds start after 25 ms and span more than three minutes.
"""

PIGGYBACK_PERIOD = 8
"""Once any event has been seen, every Nth `Ack` on average carries `HighWaterMarks`. An event held
by a single member then reaches the whole cluster in about 30 s, at a cost of 4 to 75 bytes per
second.
"""

MAX_RETAINED_EVENT_BYTES = 4 * 1024 * 1024
"""Maximum total size of the events retained for remote origins. The events of the least recently
active origin are evicted first.
"""

MAX_UNKNOWN_ORIGIN_EVENTS = 64
"""Maximum number of events buffered until a claim about their unknown origin arrives."""

RECOVERY_SENDERS = 8
"""Average number of members, cluster-wide, that send `HighWaterMarks` to a recovered member."""

DISCOVERY_INTERVALS = 25
"""Number of gossip intervals after the first local event during which a newly seen, older process
still gets all local events. The limit prevents a replay of old events when two clusters merge.
"""

BURST_ACK_TICKS = 4
"""Number of ticks after the last event of a burst in which an ack is sent to the origin. The ack is
repeated in case a datagram is lost.
"""

BURST_ANNOUNCEMENT_INTERVALS = 3
"""Number of gossip intervals after a burst at which the origin announces it to the skipped members.
Until then, members fetch the burst from its receivers, which spreads the load.
"""

MAX_BACKLOG_DATAGRAMS = 3
"""Maximum number of datagrams of queued events sent to each member per tick."""

RESEND_INTERVALS = 300
"""Maximum age of the events that a leave resends, in gossip intervals. This is twice the time that
an event held only by its origin needs to reach the cluster (see `PIGGYBACK_PERIOD`).
"""

MAX_RESENT_BYTES = 8 * 1024
"""Maximum size of the events resent with one leave notice. They bypass congestion control."""


class TooManyEvents(Exception):  # noqa: N818  (signals backpressure, not an error)
    """Too many events are in flight, or too many queries are open.

    Nothing was sent. The condition is temporary, so the caller can retry later.
    """


class EventInFlight(NamedTuple):
    """A local event, or a part of one, that counts toward `MAX_EVENTS_IN_FLIGHT`."""

    published_at: int
    sequence: int
    size: int


class ReceiverStart(NamedTuple):
    """Where the local stream starts for one process of another member."""

    process: bytes | int
    first_owed: int


def _process_of(member: Claim) -> bytes | int:
    """Return a value that identifies the process of `member`: its replica ID, if it has one."""
    return member.extensions[:REPLICA_BYTES] or member.epoch


class Broadcasts:
    """Broadcasts local events, and orders and delivers remote events.

    `deliver` is called with each event in order. `on_lost` is called with an origin and the number
    of its events that could not be recovered.
    """

    def __init__(
        self,
        shared: PeerContext,
        *,
        deliver: Callable[[Event, int], None],
        on_lost: Callable[[str, int], None],
    ) -> None:
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(Broadcasts)
        self._random = shared.random.stream("broadcasts")
        self._outbox = shared.outbox
        self._transport = shared.outbox.transport
        self._deliver = deliver
        self._on_lost = on_lost
        self.is_relay = False
        """Whether to report each `StreamEntry`. Set this before the peer joins."""
        self.counts: Counter[str] = Counter()
        self._own = EventStream(self._membership.me.epoch, next=1)
        self._bursts = Bursts(shared, lambda: self._own)
        self._reassembler = Reassembler(
            on_lost=lambda origin: self._report_lost(origin, 1), counts=self.counts
        )
        self._in_flight: deque[EventInFlight] = deque()
        self._in_flight_bytes = 0
        self._resendable: deque[EventInFlight] = deque()
        """The latest local events that have a single part, up to `MAX_RESENT_BYTES` in total."""
        self._resendable_bytes = 0
        self.last_large_event = 0
        """The sequence number of the latest local event that has several parts."""
        self._stream_starts: dict[str, ReceiverStart] = {}
        """For each member, the first local event that it must receive."""
        self._table_version = -1
        """A version of the member table whose members are all in `_stream_starts`."""
        self._streams: OrderedDict[str, EventStream] = OrderedDict()
        """The stream of each remote origin, least recently active first."""
        self._retained_bytes = 0
        """The sum of `retained_bytes` over `_streams`. At most `MAX_RETAINED_EVENT_BYTES`."""
        self._repair = GapRepair(shared, self._streams, self._on_repair_timeout)
        self._unknown_origin_events: OrderedDict[
            tuple[str, int, int], tuple[SequencedMessage, str]
        ] = OrderedDict()
        """The buffered events and their senders, by origin, epoch and sequence number."""
        self._burst_acks_due: dict[str, int] = {}
        """The number of acks still to be sent to each origin of a burst."""
        self._ticks_since_event = TICK_ROUNDS
        self._next_tick_at = 0

    # Local events.

    def time_until_capacity(self, now: int) -> int:
        """Return the nanoseconds until the next event can be published, which is usually 0."""
        in_flight = self._in_flight
        interval = self._timing.gossip_interval
        acked = self._bursts.acked_through(now)
        while in_flight:
            oldest = in_flight[0]
            if oldest.published_at > now - interval or oldest.sequence > acked:
                break
            self._in_flight_bytes -= in_flight.popleft().size
        if len(in_flight) < MAX_EVENTS_IN_FLIGHT and self._in_flight_bytes < MAX_BYTES_IN_FLIGHT:
            return 0
        return max(in_flight[0].published_at + interval - now, STEP_INTERVAL_NS)

    @property
    def all_sent(self) -> bool:
        """Whether every local event has been transmitted."""
        is_queued = self._own.highest and self._transport.has_unsent_frames()
        return self._bursts.is_idle and not is_queued

    def is_in_transit(self, large_event: int, now: int) -> bool:
        """Return whether a responsive receiver may still lack a part of the local `large_event`."""
        return self._bursts.sent < large_event or self._bursts.awaits_ack(large_event, now)

    def publish(
        self, event: Event, now: int, on_numbered: Callable[[Any, int], None] = lambda *_: None
    ) -> int:
        """Broadcast `event` to all members, including this member, and return its sequence number.

        The origin, epoch and sequence number are filled in here. `on_numbered` receives the
        completed event before it is sent.

        Raises:
            TooManyEvents: The limit on events in flight has been reached.
        """
        if self.time_until_capacity(now):
            raise TooManyEvents(
                f"cannot publish: too many events are in flight (limit: {MAX_EVENTS_IN_FLIGHT})"
            )
        me = self._membership.me
        self._renumber(me.epoch, now)
        own = self._own
        first = own.highest + 1
        event, frames = encode_event(event._replace(origin=me.name, epoch=me.epoch, sequence=first))
        on_numbered(event, now)
        self._record_missing_starts()
        if first == 1:
            deadline = now + DISCOVERY_INTERVALS * self._timing.gossip_interval
            # While this timer runs, `_record_start` starts the stream at 1 for older processes.
            self._timers.set("discovery", deadline, lambda _: None)
        for number, frame in enumerate(frames, first):
            own.retain(number, frame)
            self._in_flight.append(EventInFlight(now, number, len(frame)))
            self._in_flight_bytes += len(frame)
        own.highest = event.sequence
        own.next = event.sequence + 1
        self.counts["sent"] += 1
        if len(frames) > 1:
            self.last_large_event = event.sequence
        else:
            self._add_resendable(self._in_flight[-1])
        is_burst = own.count_arrival(now // self._timing.gossip_interval)
        has_unsent_events = self._bursts.sent < first - 1
        if is_burst or len(frames) > 1 or has_unsent_events:
            self._bursts.send(now)
            self._restart_ticks(now)
            if self._bursts.skipped_members():
                due = now + BURST_ANNOUNCEMENT_INTERVALS * self._timing.gossip_interval
                self._timers.set("burst", due, self._announce_burst)
        else:
            self._bursts.on_sent_individually(first)
            self._gossip(frames[0], (), now)
        own.replica = me.extensions[:REPLICA_BYTES]
        self._report_entry(own, event)
        self._deliver(event, now)
        return event.sequence

    def _add_resendable(self, event: EventInFlight) -> None:
        self._resendable.append(event)
        self._resendable_bytes += event.size
        while self._resendable and self._resendable_bytes > MAX_RESENT_BYTES:
            self._resendable_bytes -= self._resendable.popleft().size

    def resend_latest(self, to: Claim, leave_began_at: int, reserved_bytes: int) -> list[bytes]:
        """Resend the latest small events to the member `to`, except for the last datagram.

        Return the frames of that datagram, for the caller to send with `reserved_bytes` of its own.
        """
        since = leave_began_at - RESEND_INTERVALS * self._timing.gossip_interval
        first_owed = self._first_owed(to)
        retained = self._own.retained
        frames = [
            retained[sequence]
            for published_at, sequence, _ in self._resendable
            if published_at >= since and sequence >= first_owed and sequence in retained
        ]
        if frames:
            # The receiver has no later chance to ask where its stream starts.
            frames.append(encode_user_message(self._stream_start(to)))
        capacity = self._outbox.max_fragment_bytes - reserved_bytes
        batch: list[bytes] = []
        for frame in frames:
            if batch and sum(map(len, batch)) + len(frame) > capacity:
                self._outbox.send(to, *batch, gossip=False)
                batch = []
            batch.append(frame)
        return batch

    def _renumber(self, epoch: int, now: int) -> None:
        """Resend the retained local events if the local epoch has changed.

        The epoch changes when it turns out to be lower than the epoch of a previous process. Peers
        that know the previous process have ignored all events sent under the old epoch.
        """
        if self._own.epoch != epoch:
            self._resend_from(1, now)

    def on_renamed(self, now: int) -> None:
        """Continue the local stream under a new name.

        Peers have already accepted the events sent under the previous name, so the stream under the
        new name starts with the first unsent event.
        """
        self._timers.stop("discovery")
        own = self._own
        first = self._bursts.sent + 1
        if first in own.retained:
            unsent = decode_sequenced(own.retained[first])
            if isinstance(unsent, EventPart):
                # A partly sent event must start over with its first part.
                first -= unsent.part_index
        self._resend_from(first, now)

    def _resend_from(self, first: int, now: int) -> None:
        """Restart the local stream at `first`, under the current name and epoch."""
        self._stream_starts = {
            name: ReceiverStart(process, first)
            for name, (process, _) in self._stream_starts.items()
        }
        old = self._own
        me = self._membership.me
        own = EventStream(me.epoch, old.next, old.highest)
        self._own = own
        for sequence in old.retained.irange(first):
            event = decode_sequenced(old.retained[sequence])
            event = event._replace(origin=me.name, epoch=me.epoch)
            own.retain(sequence, encode_user_message(event))
        self._bursts.sent = next(iter(own.retained), own.highest + 1) - 1
        if own.retained:
            self._bursts.send(now)
            self._restart_ticks(now)

    # Dissemination.

    def _gossip(self, frame: bytes, exclude: Collection[str], now: int) -> None:
        """Send an event to a few random members not in `exclude`, and queue it for piggybacking."""
        others = [other for other in self._membership.others() if other.name not in exclude]
        chosen = self._random.sample(others, min(self._timing.gossip_fanout, len(others)))
        for other in chosen:
            self._transport.send(other, frame)
        if 0 < len(chosen) < self._timing.retransmits(len(self._membership)):
            self._outbox.transmit_queue.add(frame, len(chosen))
        self._restart_ticks(now)

    def _restart_ticks(self, now: int) -> None:
        """Reset the tick backoff after a new event."""
        self._ticks_since_event = 0
        due = now + self._tick_interval()
        if "tick" not in self._timers or due < self._next_tick_at:
            self._schedule_tick(due)

    def _tick_interval(self) -> int:
        """Return the delay until the next tick.

        The delay starts at an eighth of the gossip interval and doubles each round. While events
        are queued, the delay is capped at the gossip interval.
        """
        interval = self._timing.gossip_interval
        delay = (interval << self._ticks_since_event) // 8
        return min(delay, interval) if self._outbox.transmit_queue.frames else delay

    def _schedule_tick(self, due: int) -> None:
        self._next_tick_at = due
        self._timers.set("tick", due, self._tick)

    def _tick(self, now: int) -> None:
        """Gossip queued events, send `HighWaterMarks` to a member, and acknowledge bursts."""
        self._renumber(self._membership.me.epoch, now)
        others = self._membership.others()
        transmit_queue = self._outbox.transmit_queue
        chosen = self._random.sample(others, min(self._timing.gossip_fanout, len(others)))
        for other in chosen[:1]:
            # The marks must not overtake the events, so they take the same queue.
            self._transport.send(other, self._encode_high_water_marks(), key="high-water marks")
        for other in chosen:
            for _ in range(MAX_BACKLOG_DATAGRAMS):
                if transmit_queue.frames and not self._transport.is_congested(other.name):
                    self._outbox.send(other)
        for name, remaining in list(self._burst_acks_due.items()):
            self._send_burst_ack(name)
            self._burst_acks_due[name] = remaining - 1
            if remaining == 1:
                del self._burst_acks_due[name]
        self._ticks_since_event += 1
        if self._ticks_since_event < TICK_ROUNDS or (transmit_queue.frames and others):
            self._schedule_tick(now + self._tick_interval())

    def _announce_burst(self, _now: int) -> None:
        """Send `HighWaterMarks` to each member that was not a receiver of the latest burst.

        The receivers send their marks to random members, so a member can miss all of them.
        """
        for other in self._bursts.skipped_members():
            self._transport.send(other, self._encode_high_water_marks(), key="high-water marks")

    def _send_burst_ack(self, name: str) -> None:
        """Send origin `name` a cumulative ack for the events delivered so far."""
        origin = self._membership.get(name)
        stream = self._streams.get(name)
        if origin is not None and stream is not None and stream.next and stream.next > 1:
            self._outbox.send(origin, encode_user_message(BurstAck(stream.epoch, stream.next - 1)))

    def on_burst_ack(self, ack: BurstAck, sender: str, now: int) -> None:
        """Handle a cumulative ack for local events from `sender`."""
        if ack.epoch == self._own.epoch:
            self._bursts.on_burst_ack(sender, min(ack.sequence, self._bursts.sent), now)

    def _encode_high_water_marks(self) -> bytes:
        """Encode the marks of the local stream, the most recent origins and a sample of others."""
        marks: list[tuple[str, int, int]] = []
        if self._bursts.sent:
            marks.append((self._membership.me.name, self._own.epoch, self._bursts.sent))
        names = list(self._streams)
        if len(names) > MAX_MARKS - 1:
            half = MAX_MARKS // 2
            names = names[-half:] + self._random.sample(names[:-half], MAX_MARKS - 1 - half)
        for name in names:
            stream = self._streams[name]
            # Advertise only events that were received, not events that are merely known to exist.
            highest_received = max([(stream.next or 1) - 1, *stream.waiting])
            if highest_received:
                marks.append((name, stream.epoch, highest_received))
        return encode_user_message(HighWaterMarks(tuple(marks)))

    def piggyback(self) -> bytes | None:
        """Return a `HighWaterMarks` frame to piggyback on an `Ack`, or None most of the time."""
        if not (self._own.highest or self._streams) or self._random.randrange(PIGGYBACK_PERIOD):
            return None
        return self._encode_high_water_marks()

    # Remote events.

    def on_event(self, event: SequencedMessage, sender: str, now: int) -> None:
        """Handle a received event: forward it if it is new, and deliver the events now in order."""
        if event.origin == self._membership.me.name:
            return
        if isinstance(event, EventPart) and not event.is_consistent:
            self.counts["malformed"] += 1
            return
        listed = self._membership.get(event.origin)
        if listed is None or listed.epoch < event.epoch:
            self._unknown_origin_events[event.origin, event.epoch, event.sequence] = event, sender
            if len(self._unknown_origin_events) > MAX_UNKNOWN_ORIGIN_EVENTS:
                self._unknown_origin_events.popitem(last=False)
                self.counts["of strangers"] += 1
            return
        stream = self._stream_for(listed, event.epoch)
        if stream is None or not stream.is_new(event.sequence):
            self.counts["known"] += 1
            return
        if stream.next is None and event.sequence == 1:
            stream.begin(1)
        can_buffer = event.sequence == stream.next or self._repair.has_capacity(event.origin)
        frame = encode_user_message(event)
        if len(frame) > MAX_EVENT_BYTES:
            self.counts["oversized"] += 1
            return
        bytes_before = stream.retained_bytes
        if not can_buffer or not stream.add(event, frame):
            # The buffer is full. Gap repair requests the event again later.
            self.counts["out of turn"] += 1
            stream.observe(event.sequence)
            self._repair.request_missing(event.origin, stream, sender, now)
            return
        self._account_retained(event.origin, stream.retained_bytes - bytes_before)
        self._forward_and_deliver(event, frame, stream, sender, now)

    def _forward_and_deliver(
        self, event: SequencedMessage, frame: bytes, stream: EventStream, sender: str, now: int
    ) -> None:
        """Gossip or acknowledge a newly buffered event, and deliver the events now in order."""
        interval = self._timing.gossip_interval
        is_repaired = self._repair.was_requested(event.origin, event.sequence)
        if is_repaired:
            # A repaired event is old and has already spread, so it is not forwarded.
            self.counts["repaired"] += 1
            self._burst_acks_due[event.origin] = BURST_ACK_TICKS
        elif isinstance(event, EventPart) or stream.count_arrival(now // interval):
            # The event belongs to a burst, which is acknowledged instead of being forwarded.
            if sender == event.origin:
                self._burst_acks_due[sender] = BURST_ACK_TICKS
            self._restart_ticks(now)
        else:
            self._gossip(frame, (event.origin, sender), now)
        self._advance(event.origin, stream, sender, now)
        if is_repaired and (not stream.has_gaps or event.sequence % MAX_EVENTS_PER_NACK == 0):
            # The origin may be blocked on this ack.
            self._send_burst_ack(event.origin)

    def _stream_for(self, origin: Claim, epoch: int) -> EventStream | None:
        """Return or create the stream for `epoch` of `origin`, or None if `epoch` is outdated."""
        if origin.epoch != epoch:
            return None
        previous = self._streams.get(origin.name)
        replica = origin.extensions[:REPLICA_BYTES]
        if previous is not None and previous.epoch == epoch:
            return previous
        # After a name conflict, the name can pass to a different process with a lower epoch.
        if previous is not None and previous.epoch > epoch and previous.replica == replica:
            return None
        self._repair.stop(origin.name)
        dropped_parts = self._reassembler.drop(origin.name)
        stream = EventStream(epoch, replica=replica)
        self._streams[origin.name] = stream
        if previous is not None:
            self._retained_bytes -= previous.retained_bytes
            # If the stream continues, it must repeat a partial event from the first part.
            resume_at = None if previous.next is None else previous.next - dropped_parts
            stream.replaced = ResumePoint(previous.replica, resume_at)
            # A process keeps its sequence numbers if it raises its epoch, or gets its name back.
            for old_replica, old_next in filter(None, (previous.replaced, stream.replaced)):
                if old_next and replica and old_replica == replica:
                    stream.next = old_next
                    stream.highest = old_next - 1
            if replica and previous.replica == replica and resume_at:
                stream.first_owed = previous.first_owed
        self._prune_streams()
        return stream

    def _account_retained(self, origin: str, added_bytes: int) -> None:
        self._streams.move_to_end(origin)
        self._retained_bytes += added_bytes
        for stream in self._streams.values():
            if self._retained_bytes <= MAX_RETAINED_EVENT_BYTES:
                break
            self._retained_bytes -= stream.retained_bytes
            stream.retained.clear()
            stream.retained_bytes = 0

    def _advance(self, origin: str, stream: EventStream, source: str, now: int) -> None:
        """Deliver the events that are in order, and request repair of any remaining gap."""
        for numbered in stream.ready():
            event = self._reassembler.add(numbered)
            if event is not None:
                self._report_entry(stream, event)
                if event.sequence >= stream.first_owed:
                    self.counts["received"] += 1
                    self._deliver(event, now)
        if stream.has_gaps:
            self._repair.request_missing(origin, stream, source, now)
        else:
            self._repair.stop(origin)

    # Relays.

    def _report_entry(self, stream: EventStream, event: Event | None = None) -> None:
        """Report `event`, or else that `stream` has skipped to its next number."""
        if not self.is_relay:
            return
        process = stream.replica or stream.epoch
        skipped_to = (stream.next or 1) - 1
        entry = StreamEntry(process, stream.epoch, skipped_to, stream.first_owed)
        if isinstance(event, Broadcast):
            entry = entry._replace(
                sequence=event.sequence, topic=event.topic, payload=event.payload
            )
        if not isinstance(event, Query):
            # The public type omits the entry, because no other driver can make a peer a relay.
            self._outbox.effects.append(cast("Effect", entry))

    def _request_starts(self, now: int) -> None:
        """Ask the members where their streams start. An idle origin may not advertise its own."""
        for member in self._membership.others():
            stream = self._stream_for(member, member.epoch)
            if stream is not None and stream.next is None:
                self._repair.request_missing(member.name, stream, member.name, now)

    def open_origins(self) -> list[bytes | int]:
        """Return the other processes from which further events may arrive."""
        incomplete = [each for each in self._streams.values() if (each.next or 1) <= each.highest]
        running = map(_process_of, self._membership.others())
        return [*running, *(each.replica or each.epoch for each in incomplete)]

    # Repair.

    def on_high_water_marks(self, message: HighWaterMarks, sender: str, now: int) -> None:
        """Compare a peer's highest sequence numbers with the local streams, and repair any gaps."""
        for origin, epoch, sequence in message.marks:
            listed = self._membership.get(origin)
            if listed is None or origin == self._membership.me.name:
                continue
            stream = self._stream_for(listed, epoch)
            if stream is None:
                continue
            if sequence > stream.highest or (stream.has_gaps and origin not in self._repair):
                stream.observe(sequence)
                self._repair.request_missing(origin, stream, sender, now)

    def _on_repair_timeout(self, origin: str, stream: EventStream, source: str, now: int) -> None:
        """Skip the missing events after a repair timeout, and deliver the buffered events."""
        # A relay also asks origins that have no known events.
        if stream.highest:
            self._skip(origin, stream, None)
            self._advance(origin, stream, source, now)

    def _skip(self, origin: str, stream: EventStream, to: int | None) -> None:
        """Skip missing events, and report them as lost."""
        missed = stream.skip(to)
        if missed:
            self._reassembler.drop(origin)
            self._report_lost(origin, missed)

    def _report_lost(self, origin: str, missed: int) -> None:
        stream = self._streams[origin]
        self._report_entry(stream)
        if (stream.next or 1) > stream.first_owed:
            self.counts["lost"] += missed
            self._on_lost(origin, missed)

    def on_event_nack(self, nack: EventNack, requester: Claim) -> None:
        """Retransmit the requested events that are still retained."""
        if nack.origin == self._membership.me.name:
            stream: EventStream | None = self._own
        else:
            stream = self._streams.get(nack.origin)
        if stream is None or stream.epoch != nack.epoch:
            return
        frames: list[bytes] = []
        if stream is self._own:
            start = self._stream_start(requester)
            if not nack.numbers or nack.numbers[0] < start.first_retained:
                frames.append(encode_user_message(start))
        retained = [stream.retained[number] for number in nack.numbers if number in stream.retained]
        self._transport.send(requester, *frames, *retained[:MAX_EVENTS_PER_NACK])

    def _stream_start(self, to: Claim) -> StreamStart:
        own = self._own
        oldest = next(iter(own.retained), own.highest + 1)
        return StreamStart(self._membership.me.name, own.epoch, self._first_owed(to), oldest)

    def _first_owed(self, member: Claim) -> int:
        """Return the first local event for `member`. An unknown process gets only future events."""
        start = self._stream_starts.get(member.name)
        if start is None or start.process != _process_of(member):
            return self._own.highest + 1
        return start.first_owed

    def on_stream_start(self, start: StreamStart, sender: str, now: int) -> None:
        """Apply the origin's starting point for this member, and skip events no longer retained."""
        stream = self._streams.get(start.origin)
        if sender != start.origin or stream is None or stream.epoch != start.epoch:
            return
        if stream.next is None:
            stream.first_owed = start.first_owed
            earliest = min(start.first_owed, start.first_retained)
            stream.begin(earliest if self.is_relay else start.first_owed)
            self._report_entry(stream)
        stream.observe(max(start.first_owed, start.first_retained) - 1)
        while stream.next is not None and stream.next < start.first_retained:
            if stream.next not in stream.waiting:
                self._skip(start.origin, stream, start.first_retained)
            self._advance(start.origin, stream, sender, now)
        self._advance(start.origin, stream, sender, now)

    # Membership changes.

    def on_joined(self, member: Claim) -> None:
        """Record where the local stream starts for a new member, which gets all later events."""
        self._record_start(member)
        if self.is_relay:
            self._timers.set("starts", 0, self._request_starts)
        if len(self._stream_starts) > 2 * len(self._membership) + 16:
            starts = self._stream_starts.items()
            self._stream_starts = {name: at for name, at in starts if self._membership.get(name)}
        if self._unknown_origin_events:
            # A deadline of 0 makes the timer fire on the next wake-up.
            self._timers.set("unknown origins", 0, self._retry_unknown_origins)

    def _record_start(self, member: Claim) -> None:
        # A process that rejoins keeps its starting point, even if it has raised its epoch.
        process = _process_of(member)
        previous = self._stream_starts.get(member.name)
        if previous is not None and previous.process == process:
            return
        is_older = previous is None and member.epoch < self._membership.me.epoch
        if is_older and "discovery" in self._timers:
            self._stream_starts[member.name] = ReceiverStart(process, 1)
            self._outbox.send(member, self._encode_high_water_marks())
        else:
            self._stream_starts[member.name] = ReceiverStart(process, self._own.highest + 1)

    def _record_missing_starts(self) -> None:
        """Record the start for members that were first seen as failed, and so never joined."""
        if self._table_version != self._membership.version:
            self._table_version = self._membership.version
            for member in (*self._membership.others(), *self._membership.failed()):
                self._record_start(member)

    def _retry_unknown_origins(self, now: int) -> None:
        """Process the buffered events whose origins were unknown on arrival."""
        waiting = self._unknown_origin_events
        self._unknown_origin_events = OrderedDict()
        for event, sender in waiting.values():
            self.on_event(event, sender, now)

    def on_recovered(self, name: str) -> None:
        """Send `HighWaterMarks` to a recovered member, which may have missed events."""
        if self.is_relay:
            self._timers.set("starts", 0, self._request_starts)
        member = self._membership.get(name)
        if member is None or not (self._own.highest or self._streams):
            return
        self._record_start(member)
        is_chosen = self._random.randrange(len(self._membership)) < RECOVERY_SENDERS
        if is_chosen or self._own.highest:
            self._outbox.send(member, self._encode_high_water_marks())

    def _prune_streams(self) -> None:
        """Drop the streams of reaped origins once enough of them have accumulated."""
        if len(self._streams) > 2 * len(self._membership) + 16:
            for name in [name for name in self._streams if self._membership.get(name) is None]:
                self._retained_bytes -= self._streams.pop(name).retained_bytes
                self._repair.stop(name)
                self._reassembler.drop(name)

    def check(self) -> None:
        for stream in self._streams.values():
            stream.check()
        retained = sum(stream.retained_bytes for stream in self._streams.values())
        assert retained == self._retained_bytes <= MAX_RETAINED_EVENT_BYTES, (
            "invalid count of retained bytes"
        )
        self._repair.check()
        self._reassembler.check()
        self._bursts.check()
        assert len(self._unknown_origin_events) <= MAX_UNKNOWN_ORIGIN_EVENTS, (
            "too many events from unknown origins"
        )
