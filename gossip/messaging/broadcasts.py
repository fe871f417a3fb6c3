"""Broadcast of events: from one user to those of all members, in order, each once.

*Dissemination.* The origin sends an event to a few members at once, and so does each member that
receives it for the first time; it is everywhere within a few round trips. After that it rides on
any datagram (`transmit_queue`), a limited number of times. Many events a second, and large ones,
take a cheaper way (`bursts`).

*Large events* travel as parts, each with a number of its own, and are put together again when these
are in order (`assembly`).

*Order.* Each origin numbers its events, anew in each boot. A member delivers them in that order,
and holds early ones back. The origin says where they begin for a member: it noted its latest event
when it first heard of that member. So a new member gets no event from before it joined, and all
others get every event. Only number 1 is delivered without that answer.

*Repair.* A member sends the latest numbers (`Heads`) after an event, at ever longer pauses; to a
member that recovered from a suspicion or failure; and now and then, for ever, beside an `Ack`. A
member that lacks events requests them by number (`repair`); those that no member has any more are
reported as lost.

Everything is bounded: kept events, early events, open requests, and the answer to one request.
"""

from __future__ import annotations

from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Collection
from typing import Any

from coterie.gossip.member import Claim
from coterie.gossip.outbox import FRAME_BYTES
from coterie.gossip.peer_context import Shared
from coterie.gossip.wire.user_messages import (
    MAX_EVENT_BYTES,
    MAX_HEADS,
    Begins,
    Event,
    Heads,
    Lacking,
    Numbered,
    Part,
    Taken,
    decode_numbered,
    encode_event,
    encode_user,
)

from .bursts import PAUSE, Bursts
from .event_stream import EventStream
from .gap_repair import ASKED, Repair
from .reassembly import Assembly

BURST = 1024
"""The most events of this member within a gossip interval, or on their way to a member that is
slower. More are kept, so a member that misses one of a burst can still get it.
"""

BURST_BYTES = 384 * 1024
"""The most bytes of them, beside the last event. More are kept."""

HEAD_ROUNDS = 13
"""The times that `Heads` is sent after an event, the pause doubling each time: with a gossip
interval of 0.2 s, from 25 ms on for more than three minutes.
"""

REMINDED = 8
"""One `Ack` out of so many carries `Heads`, once there were events. An event that one member holds
is then everywhere in half a minute; it costs 4 to 75 bytes a second."""

MAX_KEPT_BYTES = 4 * 1024 * 1024
"""The most bytes of kept events of all other origins; beyond that the events of the origin that was
silent for longest are dropped."""

MAX_EARLY = 64
"""The most events of unknown members, which wait until a claim about their origin arrives."""

REPAIR_DATAGRAMS = 32
"""The most datagrams in answer to one `Lacking`: one for each event that it asks for."""

REMIND = 8
"""The members, on average, that send `Heads` to one that recovered."""

TOLD_TAKEN = 4
"""The ticks in which the origin of a burst is told what has arrived, after the last event: one of
these datagrams may be lost."""

BACKLOG_DATAGRAMS = 3
"""The most datagrams to one member in a tick."""


class TooManyEvents(Exception):  # noqa: N818  (a state, not a fault)
    """More events in a gossip interval than can be repaired, or more queries than may be open;
    nothing was sent. Later there is room again.
    """


class Broadcasts:
    """Sends events to all members and delivers those of others; `deliver` gets each event in order,
    `lost` the number of events of an origin that were given up.
    """

    def __init__(
        self,
        shared: Shared,
        *,
        deliver: Callable[[Event, int], None],
        lost: Callable[[str, int], None],
    ) -> None:
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(Broadcasts)
        self._random = shared.random.stream("broadcasts")
        self._outbox = shared.outbox
        self._deliver = deliver
        self._lost = lost
        self.counts: Counter[str] = Counter()
        self._own = EventStream(self._membership.me.epoch, next=1)
        self._bursts = Bursts(shared, lambda: self._own)
        self._assembly = Assembly(lost=lambda origin: self._lose(origin, 1), counts=self.counts)
        self._young: deque[tuple[int, int, int]] = deque()
        """Of our last events: when they were made, the number, and the size."""
        self._young_bytes = 0
        self._bases: dict[str, tuple[int, int]] = {}
        """Of each member: its boot, and our latest event when that boot became known here."""
        self._streams: OrderedDict[str, EventStream] = OrderedDict()
        self._kept_bytes = 0
        self._repair = Repair(shared, self._streams, self._give_up)
        self._early: OrderedDict[tuple[str, int, int], tuple[Numbered, str]] = OrderedDict()
        self._takes: dict[str, int] = {}
        """The origins of bursts, and how often each is still told what has arrived."""
        self._rounds = HEAD_ROUNDS
        self._due = 0

    # Events of this member.

    def wait(self, now: int) -> int:
        """How long to wait until there is room for another event of ours; 0 for not at all."""
        young, interval = self._young, self._timing.gossip_interval
        taken = self._bursts.taken(now)
        while young and young[0][0] <= now - interval and young[0][1] <= taken:
            self._young_bytes -= young.popleft()[2]
        if len(young) < BURST and self._young_bytes < BURST_BYTES:
            return 0
        return max(young[0][0] + interval - now, PAUSE)

    @property
    def all_sent(self) -> bool:
        """Whether all events of this member were sent to others."""
        return self._bursts.idle

    def publish(
        self, event: Event, now: int, before: Callable[[Any, int], None] = lambda *_: None
    ) -> int:
        """Send an event to all members, this one included; returns its number. It gets its first
        three fields here, and is given to `before` with them. `TooManyEvents` when there is no
        room.
        """
        if self.wait(now):
            raise TooManyEvents(f"more than {BURST} events are under way")
        me = self._membership.me
        self._renumber(me.epoch, now)
        own = self._own
        first = own.greatest + 1
        event, frames = encode_event(event._replace(origin=me.name, boot=me.epoch, sequence=first))
        before(event, now)
        for number, frame in enumerate(frames, first):
            own.keep(number, frame)
            self._young.append((now, number, len(frame)))
            self._young_bytes += len(frame)
        own.greatest = event.sequence
        own.next = event.sequence + 1
        self.counts["sent"] += 1
        is_burst = own.is_burst(now // self._timing.gossip_interval)
        if is_burst or len(frames) > 1 or self._bursts.sent < first - 1:
            self._bursts.send(now)
            self._stir(now)
        else:
            self._bursts.sent_alone(first)
            self._pass_on(frames[0], (), now)
        self._deliver(event, now)
        return event.sequence

    def _renumber(self, epoch: int, now: int) -> None:
        """Send our kept events again when this boot got a new epoch: the old one turned out to be
        lower than that of an earlier boot, so other members ignored them.
        """
        if self._own.boot != epoch:
            self._bases = {name: (boot, 0) for name, (boot, _) in self._bases.items()}
            self._say_again(1, now)

    def renamed(self, now: int) -> None:
        """This member goes on under another name, and was known by the former one: what it sent is
        not sent again, and its next event is the first from the new name.
        """
        own, first = self._own, self._bursts.sent + 1
        if first in own.kept:
            unsent = decode_numbered(own.kept[first])
            first -= unsent.place if isinstance(unsent, Part) else 0
        self._bases = {name: (boot, first - 1) for name, (boot, _) in self._bases.items()}
        self._say_again(first, now)

    def _say_again(self, first: int, now: int) -> None:
        """Send our kept events from this number on under our present name and boot."""
        old, me = self._own, self._membership.me
        self._own = own = EventStream(me.epoch, old.next, old.greatest)
        for sequence in old.kept.irange(first):
            event = decode_numbered(old.kept[sequence])
            own.keep(sequence, encode_user(event._replace(origin=me.name, boot=me.epoch)))
        self._bursts.sent = next(iter(own.kept), own.greatest + 1) - 1
        if own.kept:
            self._bursts.send(now)
            self._stir(now)

    # Dissemination.

    def _pass_on(self, frame: bytes, spare: Collection[str], now: int) -> None:
        """Send an event to a few members that may lack it, and queue it to ride on datagrams."""
        others = [other for other in self._membership.others() if other.name not in spare]
        chosen = self._random.sample(others, min(self._timing.gossip_fanout, len(others)))
        for other in chosen:
            self._outbox.send(other, frame)
        if 0 < len(chosen) < self._timing.retransmits(len(self._membership)):
            self._outbox.transmit_queue.add(frame, len(chosen))
        self._stir(now)

    def _stir(self, now: int) -> None:
        """There is a new event: start the ticks anew, soon and then ever less often."""
        self._rounds = 0
        soon = now + self._pause()
        if "events" not in self._timers or soon < self._due:
            self._plan(soon)

    def _pause(self) -> int:
        """The pause to the next tick: it doubles from an eighth of a gossip interval; while events
        are queued, it is one interval at most.
        """
        interval = self._timing.gossip_interval
        pause = interval << self._rounds >> 3
        return min(pause, interval) if self._outbox.transmit_queue.frames else pause

    def _plan(self, due: int) -> None:
        self._due = due
        self._timers.set("events", due, self._tick)

    def _tick(self, now: int) -> None:
        """Send queued events to a few members, and `Heads` to one of them."""
        self._renumber(self._membership.me.epoch, now)
        others, transmit_queue = self._membership.others(), self._outbox.transmit_queue
        chosen = self._random.sample(others, min(self._timing.gossip_fanout, len(others)))
        for other in chosen[:1]:
            self._outbox.send(other, self._heads())
        for other in chosen:
            for _ in range(BACKLOG_DATAGRAMS):
                if transmit_queue.frames:
                    self._outbox.send(other)
        for name, times in list(self._takes.items()):
            self._tell_taken(name)
            self._takes[name] = times - 1
            if times == 1:
                del self._takes[name]
        self._rounds += 1
        if self._rounds < HEAD_ROUNDS or (transmit_queue.frames and others):
            self._plan(now + self._pause())

    def _tell_taken(self, name: str) -> None:
        """Tell the origin of a burst what has arrived here."""
        origin, stream = self._membership.get(name), self._streams.get(name)
        if origin is not None and stream is not None and (stream.next or 1) > 1:
            assert stream.next is not None
            self._outbox.send(origin, encode_user(Taken(stream.boot, stream.next - 1)))

    def on_taken(self, taken: Taken, sender: str, now: int) -> None:
        """A member has our events up to this one."""
        if taken.boot == self._own.boot:
            self._bursts.on_taken(sender, min(taken.sequence, self._bursts.sent), now)

    def _heads(self) -> bytes:
        """The `Heads` of this member, of the origins heard last, and of some others."""
        heads: list[tuple[str, int, int]] = []
        if self._bursts.sent:
            heads.append((self._membership.me.name, self._own.boot, self._bursts.sent))
        names = list(self._streams)
        if len(names) > MAX_HEADS - 1:
            half = MAX_HEADS // 2
            names = names[-half:] + self._random.sample(names[:-half], MAX_HEADS - 1 - half)
        for name in names:
            stream = self._streams[name]
            here = max([(stream.next or 1) - 1, *stream.waiting])  # not those only known to exist
            if here:
                heads.append((name, stream.boot, here))
        return encode_user(Heads(tuple(heads)))

    def riding(self) -> bytes | None:
        """The `Heads` to send beside an `Ack`; mostly None."""
        if not (self._own.greatest or self._streams) or self._random.randrange(REMINDED):
            return None
        return self._heads()

    # Events of other members.

    def on_event(self, event: Numbered, sender: str, now: int) -> None:
        """Take in an event: pass it on if it is new, and deliver what is in order now."""
        if event.origin == self._membership.me.name:
            return
        if isinstance(event, Part) and not event.is_possible:
            self.counts["malformed"] += 1
            return
        known = self._membership.get(event.origin)
        if known is None or known.epoch < event.boot:
            self._early[event[:3]] = (event, sender)
            if len(self._early) > MAX_EARLY:
                self._early.popitem(last=False)
                self.counts["of strangers"] += 1
            return
        stream = self._stream(known, event.boot)
        if stream is None or not stream.is_news(event.sequence):
            self.counts["known"] += 1
            return
        if stream.next is None and event.sequence == 1:
            stream.begin(1)
        late = event.sequence != stream.next and not self._repair.has_room(event.origin)
        frame = encode_user(event)
        if len(frame) > MAX_EVENT_BYTES:
            self.counts["oversized"] += 1
            return
        before = stream.kept_bytes
        if late or not stream.take(event, frame):
            self.counts["out of turn"] += 1  # it is requested later, when its turn comes
            return
        self._keep(event.origin, stream.kept_bytes - before)
        repaired = self._repair.asked_for(event.origin, event.sequence)
        if repaired:
            self.counts["repaired"] += 1  # old, so others have it
            self._takes[event.origin] = TOLD_TAKEN
        elif isinstance(event, Part) or stream.is_burst(now // self._timing.gossip_interval):
            if sender == event.origin:
                self._takes[sender] = TOLD_TAKEN
            self._stir(now)
        else:
            self._pass_on(frame, (event.origin, sender), now)
        self._advance(event.origin, stream, sender, now)
        if repaired and (not stream.lacking or event.sequence % ASKED == 0):
            self._tell_taken(event.origin)  # the origin may wait for it

    def _stream(self, origin: Claim, boot: int) -> EventStream | None:
        """The stream of this boot of a member; None when a newer boot is known."""
        stream = self._streams.get(origin.name)
        if origin.epoch != boot or (stream is not None and stream.boot > boot):
            return None
        if stream is None or stream.boot < boot:
            self._kept_bytes -= stream.kept_bytes if stream is not None else 0
            self._repair.stop(origin.name)
            self._assembly.drop(origin.name)
            stream = self._streams[origin.name] = EventStream(boot)
            self._prune()
        return stream

    def _keep(self, origin: str, more: int) -> None:
        self._streams.move_to_end(origin)
        self._kept_bytes += more
        for stream in self._streams.values():
            if self._kept_bytes <= MAX_KEPT_BYTES:
                break
            self._kept_bytes -= stream.kept_bytes
            stream.kept.clear()
            stream.kept_bytes = 0

    def _advance(self, origin: str, stream: EventStream, teller: str, now: int) -> None:
        """Deliver what is in order, and have the gap before the rest repaired."""
        for numbered in stream.ready():
            event = self._assembly.add(numbered)
            if event is not None:
                self.counts["received"] += 1
                self._deliver(event, now)
        if stream.lacking:
            self._repair.lack(origin, stream, teller, now)
        else:
            self._repair.stop(origin)

    # Repair.

    def on_heads(self, heads: Heads, sender: str, now: int) -> None:
        """Compare the latest events of a member with ours, and request what is missing here."""
        for origin, boot, sequence in heads.heads:
            known = self._membership.get(origin)
            if known is None or origin == self._membership.me.name:
                continue
            stream = self._stream(known, boot)
            if stream is not None and sequence > stream.greatest:
                stream.hear_of(sequence)
                self._repair.lack(origin, stream, sender, now)

    def _give_up(self, origin: str, stream: EventStream, teller: str, now: int) -> None:
        """Skip the missing events after a time-out, and go on with those that wait."""
        self._skip(origin, stream, None)
        self._advance(origin, stream, teller, now)

    def _skip(self, origin: str, stream: EventStream, to: int | None) -> None:
        """Skip missing events, and report their number as lost."""
        missed = stream.skip(to)
        if missed:
            self._assembly.drop(origin)
            self._lose(origin, missed)

    def _lose(self, origin: str, missed: int) -> None:
        self.counts["lost"] += missed
        self._lost(origin, missed)

    def on_lacking(self, lacking: Lacking, asker: Claim) -> None:
        """Send a member the events that it requests, as far as they are kept."""
        if lacking.origin == self._membership.me.name:
            stream: EventStream | None = self._own
        else:
            stream = self._streams.get(lacking.origin)
        if stream is None or stream.boot != lacking.boot:
            return
        frames: list[bytes] = []
        if stream is self._own:
            boot, base = self._bases.get(asker.name, (asker.epoch, stream.greatest))
            owed = (base if boot == asker.epoch else stream.greatest) + 1
            kept = next(iter(stream.kept), stream.greatest + 1)
            if not lacking.numbers or lacking.numbers[0] < kept:
                frames.append(encode_user(Begins(lacking.origin, lacking.boot, owed, kept)))
        frames += [stream.kept[number] for number in lacking.numbers if number in stream.kept]
        self._send_packed(asker, frames)

    def _send_packed(self, to: Claim, frames: list[bytes]) -> None:
        room = self._outbox.room + FRAME_BYTES
        batch: list[bytes] = []
        size = sent = 0
        for frame in frames:
            if size + len(frame) > room:
                self._outbox.send(to, *batch)
                batch, size, sent = [], 0, sent + 1
                if sent == REPAIR_DATAGRAMS:
                    return
            batch.append(frame)
            size += len(frame)
        if batch:
            self._outbox.send(to, *batch)

    def on_begins(self, begins: Begins, sender: str, now: int) -> None:
        """An origin said where its events begin for this member, and which it still keeps."""
        stream = self._streams.get(begins.origin)
        if sender != begins.origin or stream is None or stream.boot != begins.boot:
            return
        if stream.next is None:
            stream.begin(begins.owed)
        stream.hear_of(max(begins.owed, begins.kept) - 1)
        while stream.next is not None and stream.next < begins.kept:
            if stream.next not in stream.waiting:
                self._skip(begins.origin, stream, begins.kept)
            self._advance(begins.origin, stream, sender, now)
        self._advance(begins.origin, stream, sender, now)

    # Members that come and go.

    def on_joined(self, name: str, epoch: int) -> None:
        """Note our latest event for a member that joined: it is owed all later ones."""
        if self._bases.get(name, (None, 0))[0] != epoch:  # the same boot is still owed the same
            self._bases[name] = (epoch, self._own.greatest)
        if len(self._bases) > 2 * len(self._membership) + 16:
            known = self._membership.get
            self._bases = {other: base for other, base in self._bases.items() if known(other)}
        if self._early:
            self._timers.set("strangers", 0, self._listen)  # at once

    def _listen(self, now: int) -> None:
        """Take in the events whose origins were unknown when they arrived."""
        early, self._early = self._early, OrderedDict()
        for event, sender in early.values():
            self.on_event(event, sender, now)

    def on_recovered(self, name: str) -> None:
        """Send `Heads` to a member that recovered, for it may have missed events."""
        back = self._membership.get(name)
        if back is None or not (self._own.greatest or self._streams):
            return
        chosen = self._random.randrange(len(self._membership)) < REMIND
        if chosen or self._own.greatest:
            self._outbox.send(back, self._heads())

    def _prune(self) -> None:
        """Drop the streams of origins that are not listed any more."""
        if len(self._streams) > 2 * len(self._membership) + 16:
            for name in [name for name in self._streams if self._membership.get(name) is None]:
                self._kept_bytes -= self._streams.pop(name).kept_bytes
                self._repair.stop(name)
                self._assembly.drop(name)

    def check(self) -> None:
        for stream in self._streams.values():
            stream.check()
        kept = sum(stream.kept_bytes for stream in self._streams.values())
        assert kept == self._kept_bytes <= MAX_KEPT_BYTES, "the size of what is kept is off"
        self._repair.check()
        self._assembly.check()
        self._bursts.check()
        assert len(self._early) <= MAX_EARLY, "too many events of strangers wait"
