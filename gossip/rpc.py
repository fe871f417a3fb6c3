"""Calls: one member asks another one, which replies once.

A call is sent again, at ever longer pauses, until the reply is there or its time is up. Who has
replied keeps the reply, and sends it again when the call comes again. So nothing is acknowledged,
loss loses nothing, and each call is carried out at most once.

Calls and replies may be as large as values. A large call is not sent again as a whole: its caller
asks for the reply (`Called`), and also says with that when it has a large one.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from coterie.gossip.member import Claim
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import MILLISECOND, SECOND
from coterie.gossip.wire.user_messages import (
    Call,
    Called,
    Reply,
    UserMessage,
    encode_user,
)

MAX_TAKEN = 8192
"""The most calls of others that are remembered; beyond that the oldest is forgotten."""

MAX_TAKEN_BYTES = 128 * 1024 * 1024
"""The same for the bytes of the replies to them."""

LARGE_KEPT = 10 * SECOND
"""So long a large reply can be fetched at least, whatever the time of its call was."""

LONGEST_PAUSE = 8
"""The longest pause before a call is sent again, in gossip intervals. The first is a quarter."""

Then = Callable[[bytes | None, int], None]
"""Gets the reply to a call, or None when there was none in time; and the time."""


class Answer(Protocol):
    """Replies to a call, the first time that it is called."""

    def __call__(self, body: bytes, now: int) -> None: ...


class Handler(Protocol):
    """Carries out calls of one kind: `body` says what `caller` wants, who waits `until` then."""

    def __call__(
        self, caller: Claim, body: bytes, until: int, answer: Answer, now: int, /
    ) -> None: ...


@dataclass(slots=True)
class Sent:
    """A call of ours."""

    to: str
    boot: int
    frame: bytes
    until: int
    latest: int
    """So long it goes on while something large is on its way."""
    patience: int
    """How long it goes on when nothing is."""
    then: Then
    pause: int
    parcel: int = 0
    """The number of the chunks in which a large one travels."""


@dataclass(slots=True)
class Taken:
    """A call of another member, and our reply to it, once there is one."""

    until: int
    frame: bytes = b""
    parcel: int = 0


class Calls:
    """The calls of one member, and those that it carries out."""

    def __init__(self, shared: Shared) -> None:
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(Calls)
        self._outbox = shared.outbox
        self.handlers: dict[int, Handler] = {}
        """By kind."""
        self._number = 0
        self._sent: dict[int, Sent] = {}
        self._taken: OrderedDict[tuple[str, int, int], Taken] = OrderedDict()
        """By the caller, its boot, and the number of the call."""
        self._taken_bytes = 0

    def call(
        self, to: Claim, kind: int, body: bytes, until: int, now: int, then: Then, latest: int = 0
    ) -> int:
        """Call another member; the number of the call. `then` is called once, unless it is
        cancelled. While a large call or reply is on its way, the time begins anew until `latest`.
        """
        self._number += 1
        frame = encode_user(Call(self._number, kind, (until - now) // MILLISECOND, body))
        pause = self._timing.gossip_interval // 4
        sent = Sent(to.name, to.epoch, frame, until, latest, until - now, then, pause)
        self._sent[self._number] = sent
        self._send(self._number, sent, now)
        return self._number

    def cancel(self, number: int) -> None:
        """Send a call no more, and forget its reply."""
        sent = self._sent.pop(number, None)
        if sent is not None:
            self._timers.stop(("call", number))
            self._outbox.chunks.forget(sent.parcel)

    def _send(self, number: int, sent: Sent, now: int) -> None:
        to = self._membership.get(sent.to)
        if to is not None and to.epoch == sent.boot:
            if sent.parcel:
                self._outbox.chunks.urge(sent.parcel)
                self._outbox.send(to, encode_user(Called(number, 0)))
            else:
                sent.parcel = self._deliver(to, sent.frame)
        at = min(now + sent.pause, sent.until)
        sent.pause = min(2 * sent.pause, LONGEST_PAUSE * self._timing.gossip_interval)
        self._timers.set(("call", number), at, partial(self._again, number))

    def _deliver(self, to: Claim, frame: bytes) -> int:
        """Send a frame; the number of its chunks, if it is large."""
        if len(frame) > self._outbox.room:
            return self._outbox.chunks.ship(to, frame, lasts=True)
        self._outbox.send(to, frame)
        return 0

    def _again(self, number: int, now: int) -> None:
        sent = self._sent[number]
        if now < sent.latest and self._moves(sent):
            sent.until = min(now + sent.patience, sent.latest)
        if now < sent.until:
            self._send(number, sent, now)
        else:
            self.cancel(number)
            sent.then(None, now)

    def _moves(self, sent: Sent) -> bool:
        """Whether a part of a large call or of its reply has arrived of late."""
        chunks = self._outbox.chunks
        return chunks.is_arriving(sent.to) or chunks.is_wanted(sent.parcel)

    # Messages.

    def take(self, message: UserMessage, sender: Claim, now: int) -> None:
        """Handle a `Call`, a `Called` or a `Reply`."""
        match message:
            case Call():
                self._on_call(message, sender, now)
            case Called():
                self._on_called(message, sender)
            case Reply():
                sent = self._sent.get(message.number)
                if len(message.body) > self._outbox.room:
                    self._outbox.send(sender, encode_user(Called(message.number, 1)))
                if sent is not None and sent.to == sender.name:
                    self.cancel(message.number)
                    sent.then(message.body, now)

    def _on_call(self, call: Call, caller: Claim, now: int) -> None:
        key = caller.name, caller.epoch, call.number
        if key in self._taken:
            self._reply_again(self._taken[key], caller)
        elif call.kind in self.handlers:
            until = now + call.timeout * MILLISECOND
            self._taken[key] = Taken(until)
            self._make_room(now)
            self.handlers[call.kind](caller, call.body, until, partial(self._reply, key), now)

    def _on_called(self, called: Called, caller: Claim) -> None:
        key = caller.name, caller.epoch, called.number
        taken = self._taken.get(key)
        if taken is not None and called.has_reply:
            self._forget(taken)
        elif taken is not None:
            self._reply_again(taken, caller)

    def _reply(self, key: tuple[str, int, int], body: bytes, now: int) -> None:
        taken, caller = self._taken.get(key), self._membership.get(key[0])
        if taken is None or taken.frame or now >= taken.until:
            return
        taken.frame = encode_user(Reply(key[2], body))
        self._taken_bytes += len(taken.frame)
        if caller is not None and caller.epoch == key[1]:
            taken.parcel = self._deliver(caller, taken.frame)
        if taken.parcel:
            taken.until = max(taken.until, now + LARGE_KEPT)
            self._taken.move_to_end(key)
        self._make_room(now)

    def _reply_again(self, taken: Taken, caller: Claim) -> None:
        if taken.parcel:
            self._outbox.chunks.urge(taken.parcel)
        elif taken.frame:
            taken.parcel = self._deliver(caller, taken.frame)

    def _make_room(self, now: int) -> None:
        """Forget calls whose time is up, and the oldest ones if there are too many."""
        while self._taken:
            key, oldest = next(iter(self._taken.items()))
            is_full = len(self._taken) > MAX_TAKEN or self._taken_bytes > MAX_TAKEN_BYTES
            if now < oldest.until and not is_full:
                break
            self._forget(oldest)
            del self._taken[key]

    def _forget(self, taken: Taken) -> None:
        """Drop a reply; the call is remembered."""
        self._outbox.chunks.forget(taken.parcel)
        self._taken_bytes -= len(taken.frame)
        taken.frame, taken.parcel = b"", 0

    def check(self) -> None:
        assert len(self._taken) <= MAX_TAKEN, "too many calls are remembered"
        assert self._taken_bytes == sum(len(taken.frame) for taken in self._taken.values())
        for number in self._sent:
            assert ("call", number) in self._timers, "a call that never ends"
