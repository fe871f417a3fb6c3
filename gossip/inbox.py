"""Decrypts and authenticates incoming datagrams, and passes their messages to the dispatcher."""

from __future__ import annotations

from collections import Counter, deque

from .decrypt_failures import Unopened
from .dispatch import Dispatcher, introductions
from .effects import (
    transmit,
)
from .encryption.keyring_sync import Keys
from .encryption.secure_channel import Channel
from .encryption.sessions import Pair
from .member import (
    OLDEST,
    PROTOCOL,
    Address,
    Recipient,
    new_recipient,
    public_key,
)
from .members.address_discovery import Roaming
from .members.reconnect import Reconnect
from .peer_context import Shared
from .rate_limit import RateLimiter
from .readiness import Admissions
from .wire.envelope import (
    CALL,
    INTRODUCTION,
    MAX_DATAGRAM,
    OVERHEAD,
    PAIR,
    UNOPENED,
    VERSIONS,
    Dropped,
    decode_notice,
    encode_notice,
)
from .wire.messages import Join, Opened, decode_datagram, number_of
from .wire.version_1 import VERSION_1, Version1, is_notice

PAIRED_FORMS = PAIR, INTRODUCTION
"""The first bytes of datagrams that are encrypted with a session key."""

FORMER_MAX = 64
"""The maximum number of previous names under which this member still responds."""


class Inbox:
    """The receiving counterpart of `Outbox`."""

    def __init__(
        self,
        shared: Shared,
        *,
        channel: Channel,
        keys: Keys,
        dispatcher: Dispatcher,
        reconnect: Reconnect,
        roaming: Roaming,
        admissions: Admissions,
        version_1: Version1 | None,
        drops: Counter[str],
    ) -> None:
        self._membership = shared.membership
        self._outbox = shared.outbox
        self._troubles = shared.troubles
        self._channel = channel
        self._keys = keys
        self._dispatcher = dispatcher
        self._reconnect = reconnect
        self._roaming = roaming
        self._admissions = admissions
        self._version_1 = version_1
        self._drops = drops
        self._number = number_of(shared.membership.me.name)
        """The hash of this member's name, with which join requests address it."""
        self._former_numbers: deque[int] = deque(maxlen=FORMER_MAX)
        self._unreadable = RateLimiter()
        self.unopened = Unopened()
        self.datagrams = self.bytes = 0

    def renamed(self) -> None:
        """Accept datagrams for this member's new name."""
        self._former_numbers.append(self._number)
        self._number = number_of(self._membership.me.name)

    def receive(
        self, datagram: bytes, source: Address, now: int, aside: bool, elsewhere: bool
    ) -> None:
        """Process one datagram. See `Peer.receive` for the arguments."""
        self.datagrams += 1
        self.bytes += len(datagram)
        try:
            opened: Opened | None
            if datagram[:1] in PAIRED_FORMS:
                opened, key = self._open(datagram)
            else:
                opened, key = self._open_call(datagram, source, now), b""
            if opened is not None:
                back = new_recipient((source, opened.sender, key))
                if key:
                    opened = self._keys.hear(opened, back, now)
                self._dispatcher.take(opened, back, now)
                self._roaming.heard(back.name, source, now, aside=aside)
        except Dropped as dropped:
            reason = dropped.reason
            unopened = reason in UNOPENED
            if not unopened or not self._on_unopened(datagram, reason, source, now, elsewhere):
                self._drops[reason] += 1
                if unopened and not elsewhere:
                    self.unopened.count(source, now)

    def _open(self, datagram: bytes) -> tuple[Opened, bytes]:
        """What the other member of a pair says, and its public key; `Dropped` if no record has that
        of whoever it says it is.
        """
        plain, pair, number = self._channel.pairs.open(datagram, self._channel.call_keys)
        opened = decode_datagram(plain)
        if pair.speaker != opened[:2]:
            if not self._is_introduced(opened, pair):
                raise Dropped("not introduced")
            pair.speaker = opened[:2]
        self._channel.pairs.take(pair, number)
        return opened, pair.other

    def _is_introduced(self, opened: Opened, pair: Pair) -> bool:
        """Whether a record of the sender has the key of this pair, and the keyring lets it in."""
        known = self._membership.get(opened.sender)
        shown = introductions(opened)
        return any(
            public_key(claim.more) == pair.other
            and (not pair.call_key or self._channel.lets_in(pair.call_key, claim.key))
            for claim in (*shown, known)
            if claim is not None and claim.epoch == opened.epoch
        )

    def _open_call(self, datagram: bytes, source: Address, now: int) -> Opened | None:
        """Answer a call. Members of release 0.2.0 seal all that they say like one; only that is
        returned.
        """
        plain, call_key = self._channel.open_call(datagram)
        opened = decode_datagram(plain)
        if opened.recipient not in (self._number, 0):
            if opened.recipient in self._former_numbers:
                self._dispatcher.call_back(Recipient(source, opened.sender), now)
            raise Dropped("not for us")
        for message in opened.messages:
            if isinstance(message, Join) and public_key(message.claim.more):
                if not self._channel.lets_in(call_key, message.claim.key):
                    raise Dropped("unopened")
                if message.claim.more != self._membership.me.more:  # else we called ourselves
                    self._outbox.answer(message, source, call_key)
                return None
        known = self._membership.get(opened.sender)
        if not self._channel.speaks_2:
            raise Dropped("version")
        is_later = (
            known is None or known.epoch < opened.epoch or known.name == self._membership.me.name
        )
        if known is not None and not is_later and public_key(known.more):
            raise Dropped("unpaired")  # it has not heard yet that we know pairs
        return opened

    def _on_unopened(
        self, datagram: bytes, reason: str, source: Address, now: int, elsewhere: bool
    ) -> bool:
        """Handle a datagram that is not sealed for us. True when it is a notice, of another member;
        one that is sealed with another secret or in another version is answered with a notice.
        """
        notice = decode_notice(datagram)
        own_oldest = OLDEST if self._channel.speaks_2 else PROTOCOL
        if notice is not None:
            nonce, oldest, newest = notice
            called = self._reconnect.called(nonce, source)
            if called is None:
                self._drops["notice unknown"] += 1  # it came twice, or is made up
                return True
            same = oldest <= PROTOCOL and newest >= own_oldest
            if self._reconnect.is_elsewhere(called):
                if self._reconnect.is_silent(called, now):
                    self._troubles.tell("elsewhere" if same else "version", now, called)
                return True
            if not self._reconnect.is_remembered(called):
                self._admissions.on_notice(source, now)
            self._troubles.tell("unread" if same else "version", now, source)
            return True
        version, size = datagram[:1], len(datagram)
        if version not in VERSIONS or not OVERHEAD < size <= MAX_DATAGRAM:
            return False  # other bytes than those of members get no answer
        if version == VERSION_1 and is_notice(datagram):
            return True
        if self._unreadable.allow(source.host, now):
            answer = encode_notice(datagram, own_oldest, PROTOCOL)
            self._outbox.effects.append(transmit((answer, source)))
            if version != CALL or not elsewhere:
                same = version == CALL and reason != "version"
                self._troubles.tell("unreadable" if same else "version", now, source)
            if version == VERSION_1 and self._version_1 is not None:
                if not self._reconnect.is_remembered(source):
                    self._admissions.on_notice(source, now)
                goodbye = self._version_1.leave(self._membership.me.address)
                self._outbox.effects.append(transmit((goodbye, source)))
        return False
