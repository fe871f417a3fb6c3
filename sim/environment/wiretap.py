"""Decrypts the datagrams in a run's log, for timelines and reports."""

from coterie.gossip import Peer
from coterie.gossip.encryption.sessions import HINT_BYTES, INTRODUCTION_OVERHEAD
from coterie.gossip.wire.envelope import (
    HEADER_BYTES,
    INTRODUCTION_FORM,
    MAX_LOCAL_DATAGRAM,
    SESSION_FORM,
    Cipher,
    Dropped,
    Sealer,
    nonce_of,
)
from coterie.gossip.wire.messages import DecodedDatagram, decode_datagram


class Wiretap:
    """Decrypts datagrams with the cluster secret and with session keys copied from the senders."""

    def __init__(self, secret: bytes) -> None:
        self._sealer = Sealer(secret, bytes)
        self._cipher = Cipher(MAX_LOCAL_DATAGRAM)
        self._keys: dict[bytes, bytes] = {}
        """The session keys, by key hint."""

    def on_sent(self, peer: Peer, datagram: bytes) -> None:
        """Copy the session key that `peer` used to encrypt `datagram`, if the key is new."""
        hint = nonce_of(datagram)[:HINT_BYTES]
        if datagram[:1] in (SESSION_FORM, INTRODUCTION_FORM) and hint not in self._keys:
            for session in peer.components.channel.sessions._sessions.values():
                if session.hint == hint:
                    self._keys[hint] = session.key

    def open(self, datagram: bytes) -> DecodedDatagram:
        """Decrypt and decode `datagram`. Raise `Dropped` if no member encrypted it."""
        form = datagram[:1]
        nonce = nonce_of(datagram)
        if form not in (SESSION_FORM, INTRODUCTION_FORM):
            return decode_datagram(self._sealer.open(datagram))
        overhead = INTRODUCTION_OVERHEAD if form == INTRODUCTION_FORM else 0
        ciphertext = datagram[HEADER_BYTES + overhead :]
        key = self._keys.get(nonce[:HINT_BYTES])
        plaintext = None if key is None else self._cipher.open(ciphertext, form, nonce, key)
        if plaintext is None:
            raise Dropped("unopened")
        return decode_datagram(plaintext)
