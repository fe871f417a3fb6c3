"""Packs frames into sealed datagrams, with as many claims and events beside them as fit."""

from __future__ import annotations

from collections.abc import Sequence

from .chunking import Chunks
from .effects import Effect, transmit
from .encryption.secure_channel import Channel
from .encryption.sessions import INTRODUCED_BYTES, Pair
from .member import Address, Claim, Destination, Recipient, State, public_key
from .members.membership import Membership
from .messaging.transmit_queue import TransmitQueue
from .timers import Timers
from .timing import Timing
from .wire.claims import encode_claim
from .wire.envelope import MAX_PLAIN
from .wire.messages import (
    CLAIMS_MAX,
    RECIPIENT_BYTES,
    Join,
    Message,
    encode,
    encode_claims,
    encode_datagram,
    encode_mark,
    encode_padding,
    encode_plain,
    encode_seen,
    encode_sender,
    encode_table,
)

ARRAY_BYTES = 3 + RECIPIENT_BYTES
"""The most bytes around all frames of a datagram, beside those that name the sender."""

CLAIMS_BYTES = 5
"""The bytes around the claims of a frame."""

TABLE_BYTES = CLAIMS_BYTES + 9
"""The bytes around the claims of a `Table`, with the number of its `Join`."""

EVENTS_SHARE = 3
"""In one datagram out of so many, events come before claims: detection and refutation matter more,
and an event has first datagrams of its own besides."""

FRAME_BYTES = 24
"""The most bytes around a fragment or a chunk in its frame."""


class Outbox:
    """Turns frames into `Transmit` effects."""

    def __init__(
        self, channel: Channel, membership: Membership, timing: Timing, timers: Timers, first: int
    ) -> None:
        """`first` is the number of the first parcel: see `Chunks`."""
        self._channel = channel
        self._membership = membership
        self._timing = timing
        self._sender = (-1, b"")
        self.transmit_queue = TransmitQueue()
        """Events of users, which ride on any datagram, as rumors do."""
        self._turn = 0
        self.effects: list[Effect] = []
        self.datagrams = 0
        self.bytes = 0
        self.chunks = Chunks(
            timers=timers,
            first=first,
            patience=timing.pull_timeout // 2,
            piece_bytes=self.room - INTRODUCED_BYTES,
            send=self.send_message,
        )
        """The frames that are too large for a datagram."""

    @property
    def room(self) -> int:
        """The most bytes of a fragment or a chunk that fits into one datagram."""
        return MAX_PLAIN - ARRAY_BYTES - len(self._header()) - FRAME_BYTES

    def send(self, to: Destination, *frames: bytes) -> bytes:
        """Pack, seal and transmit frames, with as many claims and events as fit beside them. A
        claim stands for its member.

        Returns the datagram that carries the last frame; no bytes, when that goes in chunks.
        """
        membership = self._membership
        if self._sender[0] != membership.me.epoch:
            self._header()
        sender = self._sender[1]
        room = MAX_PLAIN - ARRAY_BYTES - len(sender) - sum(map(len, frames))
        pair = self._pair(to)
        if pair is not None and not pair.answered:
            room -= INTRODUCED_BYTES
            own = self._own_claim()
            if own not in frames:  # the other member may not know us yet
                if len(own) <= room:
                    frames, room = (own, *frames), room - len(own)
                elif not pair.sent:
                    self.send(to, own)
        if room < 0:
            return self._send_apart(to, *frames)
        if membership.rumors.waiting or self.transmit_queue.frames:
            frames = (*frames, *self._beside(room))
        if pair is None:
            if not self._channel.speaks_2:
                return b""  # nobody is left who could open it
            return self._transmit(
                to, self._channel.seal_call(encode_datagram(sender, to.name, frames))
            )
        return self._transmit(to, self._seal(pair, frames))

    def _seal(self, pair: Pair, frames: Sequence[bytes]) -> bytes:
        channel = self._channel
        plain = encode_plain(self._sender[1], encode_mark(channel.mark), frames)
        return channel.pairs.seal(pair, plain, b"" if pair.answered else channel.next_call_key())

    def _pair(self, to: Destination) -> Pair | None:
        """The pair with a member; None where it knows no pairs, or is not known."""
        if type(to) is Claim:
            key = public_key(to.more)
        elif not (key := to.key):
            known = self._membership.get(to.name)
            key = b"" if known is None else public_key(known.more)
        if not key:
            return None
        pair = self._channel.pairs.to(key)
        if pair.is_shut and self._is_heard(to.name):
            self._channel.pairs.open_to(pair)
        return pair

    def _is_heard(self, name: str) -> bool:
        """Whether a member may answer without showing a valid secret: an expelled one may not."""
        known = self._membership.get(name)
        return self._channel.speaks_2 or (known is not None and known.state is not State.LEFT)

    def introduce_again(self, to: Claim) -> None:
        """A member does not answer. Where secrets have changed, it may have shut us out until we
        show a valid one.
        """
        pair = self._pair(to)
        if pair is not None:
            pair.answered, pair.call_key = False, b""

    def _own_claim(self) -> bytes:
        """The frame with which we introduce ourselves."""
        return encode_claims([encode_claim(self._membership.me)])

    def _transmit(self, to: Destination, datagram: bytes) -> bytes:
        self.datagrams += 1
        self.bytes += len(datagram)
        self.effects.append(transmit((datagram, to.address)))
        return datagram

    def call(self, to: Destination, join: bytes) -> bytes:
        """Send a `Join` to whoever is at an address. It is as long as any answer to it."""
        called = encode_datagram(self._header(), to.name, [join])
        padding = encode_padding(MAX_PLAIN - len(called))
        plain = encode_datagram(self._header(), to.name, [join, padding])
        return self._transmit(to, self._channel.seal_call(plain))

    def answer(self, join: Join, source: Address, call_key: bytes) -> None:
        """Answer a call from this address that was sealed with this key: say who we are, where we
        see the caller, and that it has failed or left. It may go on from a snapshot, and hear that
        in no other way: its numbers are used up, and it may not know the pair. Anybody can repeat a
        call, so nothing may be used up by the answer.
        """
        header, pair = self._header(), self._pair(join.claim)
        assert pair is not None, "the caller knows pairs"
        self._channel.pairs.open_to(pair)
        pair.call_key, pair.speaker = call_key, (join.claim.name, join.claim.epoch)
        frames = [self._own_claim(), encode_table([], join.call)]
        if not join.claim.is_at(source):
            frames.insert(0, encode_seen(source))
        known = self._membership.get(join.claim.name)
        if known is not None and not known.state.running and known.key == join.claim.key:
            verdict = encode_claims([encode_claim(known)])
            room = MAX_PLAIN - ARRAY_BYTES - len(header) - INTRODUCED_BYTES
            if sum(map(len, frames)) + len(verdict) <= room:
                frames.insert(0, verdict)
        answered = pair.answered
        pair.answered = False  # after a snapshot, it does not know the pair
        self._transmit(Recipient(source), self._seal(pair, frames))
        pair.answered = answered

    def _beside(self, room: int) -> list[bytes]:
        """Claims about members and events of users, as many as fit.

        Neither can starve the other: events choose first in every third datagram, claims in the
        others, and the second gets the room that is left.
        """
        membership = self._membership
        limit = self._timing.retransmits(len(membership))
        self._turn = (self._turn + 1) % EVENTS_SHARE
        frames: list[bytes] = []
        if self._turn == 0:
            frames = self.transmit_queue.take(room, limit)
            room -= sum(map(len, frames))
        claims = membership.rumors.take(room - CLAIMS_BYTES, limit) if membership.rumors else []
        if claims:
            frames.append(encode_claims(claims))
            room -= len(frames[-1])
        if self._turn and self.transmit_queue.frames:
            frames += self.transmit_queue.take(room, limit)
        return frames

    def _send_apart(self, to: Destination, *frames: bytes) -> bytes:
        """Send frames one by one that are too large together, and a too large one in chunks."""
        if len(frames) == 1:
            self.chunks.ship(to, frames[0])
            return b""
        *others, last = frames
        for frame in others:
            self.send(to, frame)
        return self.send(to, last)

    def send_message(self, to: Destination, message: Message, *before: bytes) -> None:
        """Send one message, with these frames before it."""
        self.send(to, *before, encode(message))

    def send_claim(self, to: Destination, claim: Claim) -> None:
        self.send(to, encode_claims([encode_claim(claim)]))

    def send_about(self, to: Destination, about: Claim, message: Message) -> None:
        """Send a message, after a claim about a member."""
        self.send(to, encode_claims([encode_claim(about)]), encode(message))

    def send_table(
        self, to: Destination, claims: Sequence[Claim], limit: int, call: int = 0
    ) -> None:
        """Send claims as hearsay, in at most `limit` datagrams, and in an empty one where there are
        none. `call` is the number of the `Join` that this answers, or 0.
        """
        full = MAX_PLAIN - ARRAY_BYTES - TABLE_BYTES - len(self._header())
        batch: list[bytes] = []
        room = full
        for claim in claims:
            encoded = encode_claim(claim)
            if len(encoded) > room or len(batch) == CLAIMS_MAX:
                self.send(to, encode_table(batch, call))
                batch, room, limit = [], full, limit - 1
                if limit == 0:
                    return
            batch.append(encoded)
            room -= len(encoded)
        self.send(to, encode_table(batch, call))

    def _header(self) -> bytes:
        me = self._membership.me
        if self._sender[0] != me.epoch:
            self._sender = (me.epoch, encode_sender(me.name, me.epoch))
        return self._sender[1]
