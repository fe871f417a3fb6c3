"""Decrypts and authenticates incoming datagrams, and passes their messages to the dispatcher."""

from __future__ import annotations

from collections import Counter, deque

from .decrypt_failures import DecryptFailures
from .dispatch import Dispatcher, sender_claims
from .effects import transmit
from .encryption.keyring_sync import Keys
from .encryption.secure_channel import Channel
from .encryption.sessions import Pair
from .member import (
    OLDEST_PROTOCOL,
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
from .readiness import ReadinessCheck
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
from .wire.messages import Join, Opened, decode_datagram, name_hash
from .wire.version_1 import VERSION_1, Version1, is_notice

SESSION_FORMS = PAIR, INTRODUCTION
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
        address_discovery: Roaming,
        readiness_check: ReadinessCheck,
        version_1: Version1 | None,
        drops: Counter[str],
    ) -> None:
        self._membership = shared.membership
        self._outbox = shared.outbox
        self._warnings = shared.troubles
        self._channel = channel
        self._keys = keys
        self._dispatcher = dispatcher
        self._reconnect = reconnect
        self._address_discovery = address_discovery
        self._readiness_check = readiness_check
        self._version_1 = version_1
        self._drops = drops
        self._name_hash = name_hash(shared.membership.me.name)
        """The hash of this member's name, with which join requests address it."""
        self._former_numbers: deque[int] = deque(maxlen=FORMER_MAX)
        self._notice_limiter = RateLimiter()
        self.unopened = DecryptFailures()
        self.datagrams = self.bytes = 0

    def renamed(self) -> None:
        """Accept datagrams for this member's new name."""
        self._former_numbers.append(self._name_hash)
        self._name_hash = name_hash(self._membership.me.name)

    def receive(
        self, datagram: bytes, source: Address, now: int, aside: bool, elsewhere: bool
    ) -> None:
        """Process one datagram. See `Peer.receive` for the arguments."""
        self.datagrams += 1
        self.bytes += len(datagram)
        try:
            decoded: Opened | None
            if datagram[:1] in SESSION_FORMS:
                decoded, key = self._open_session(datagram)
            else:
                decoded, key = self._open_call(datagram, source, now), b""
            if decoded is not None:
                reply_to = new_recipient((source, decoded.sender, key))
                if key:
                    decoded = self._keys.filter_datagram(decoded, reply_to, now)
                self._dispatcher.dispatch(decoded, reply_to, now)
                self._address_discovery.heard(reply_to.name, source, now, aside=aside)
        except Dropped as dropped:
            reason = dropped.reason
            undecrypted = reason in UNOPENED
            if not undecrypted or not self._on_decrypt_failure(
                datagram, reason, source, now, elsewhere
            ):
                self._drops[reason] += 1
                if undecrypted and not elsewhere:
                    self.unopened.count(source, now)

    def _open_session(self, datagram: bytes) -> tuple[Opened, bytes]:
        """Decrypt a session datagram, and return its contents and the sender's X25519 public key.

        Raise `Dropped` unless a claim of the stated sender contains that key.
        """
        plain, session, number = self._channel.pairs.open(datagram, self._channel.call_keys)
        decoded = decode_datagram(plain)
        if session.speaker != decoded[:2]:
            if not self._is_introduced(decoded, session):
                raise Dropped("not introduced")
            session.speaker = decoded[:2]
        self._channel.pairs.take(session, number)
        return decoded, session.other

    def _is_introduced(self, decoded: Opened, session: Pair) -> bool:
        """Return whether a claim of the sender has the session's key, and the keyring admits it."""
        known = self._membership.get(decoded.sender)
        own_claims = sender_claims(decoded)
        return any(
            public_key(claim.more) == session.other
            and (not session.call_key or self._channel.lets_in(session.call_key, claim.key))
            for claim in (*own_claims, known)
            if claim is not None and claim.epoch == decoded.epoch
        )

    def _open_call(self, datagram: bytes, source: Address, now: int) -> Opened | None:
        """Process a datagram that is encrypted with a join key.

        A join request is answered here, and the result is None. Release 0.2.0 encrypts all of its
        messages this way, so a datagram from such a member is returned for dispatch.
        """
        plain, call_key = self._channel.open_call(datagram)
        decoded = decode_datagram(plain)
        if decoded.recipient not in (self._name_hash, 0):
            if decoded.recipient in self._former_numbers:
                self._dispatcher.on_previous_name(Recipient(source, decoded.sender), now)
            raise Dropped("not for us")
        for message in decoded.messages:
            if isinstance(message, Join) and public_key(message.claim.more):
                if not self._channel.lets_in(call_key, message.claim.key):
                    raise Dropped("unopened")
                # Ignore a request from this process to its own address.
                if message.claim.more != self._membership.me.more:
                    self._outbox.answer(message, source, call_key)
                return None
        known = self._membership.get(decoded.sender)
        if not self._channel.allows_version_2:
            raise Dropped("version")
        is_later = (
            known is None or known.epoch < decoded.epoch or known.name == self._membership.me.name
        )
        if known is not None and not is_later and public_key(known.more):
            # This sender supports sessions, so it must use one. It may not know yet that this
            # member supports them too.
            raise Dropped("unpaired")
        return decoded

    def _on_decrypt_failure(
        self, datagram: bytes, reason: str, source: Address, now: int, elsewhere: bool
    ) -> bool:
        """Handle a datagram that could not be decrypted. Return True if it is a notice.

        A datagram that seems to use another secret or protocol version is answered with a notice,
        so that the sender can warn its operator.
        """
        notice = decode_notice(datagram)
        own_oldest = OLDEST_PROTOCOL if self._channel.allows_version_2 else PROTOCOL
        if notice is not None:
            nonce, oldest, newest = notice
            called = self._reconnect.called(nonce, source)
            if called is None:
                # The notice is a duplicate or a forgery.
                self._drops["notice unknown"] += 1
                return True
            is_compatible = oldest <= PROTOCOL and newest >= own_oldest
            if self._reconnect.is_elsewhere(called):
                if self._reconnect.is_silent(called, now):
                    self._warnings.tell("elsewhere" if is_compatible else "version", now, called)
                return True
            if not self._reconnect.is_remembered(called):
                self._readiness_check.on_notice(source, now)
            self._warnings.tell("unread" if is_compatible else "version", now, source)
            return True
        version, size = datagram[:1], len(datagram)
        if version not in VERSIONS or not OVERHEAD < size <= MAX_DATAGRAM:
            # Do not respond to traffic from other protocols.
            return False
        if version == VERSION_1 and is_notice(datagram):
            return True
        if self._notice_limiter.allow(source.host, now):
            reply = encode_notice(datagram, own_oldest, PROTOCOL)
            self._outbox.effects.append(transmit((reply, source)))
            if version != CALL or not elsewhere:
                is_compatible = version == CALL and reason != "version"
                self._warnings.tell("unreadable" if is_compatible else "version", now, source)
            if version == VERSION_1 and self._version_1 is not None:
                if not self._reconnect.is_remembered(source):
                    self._readiness_check.on_notice(source, now)
                leave_datagram = self._version_1.leave(self._membership.me.address)
                self._outbox.effects.append(transmit((leave_datagram, source)))
        return False
