"""Opens the datagrams of simulated members, for those who read the log of a run."""

from __future__ import annotations

from coterie.gossip import Peer
from coterie.gossip.encryption.sessions import HINT_BYTES, INTRODUCED_BYTES
from coterie.gossip.wire.envelope import (
    HEAD_BYTES,
    INTRODUCTION,
    PAIR,
    Cipher,
    Dropped,
    Sealer,
    nonce_of,
)
from coterie.gossip.wire.messages import Message, Opened, decode_datagram, encode


class Wiretap:
    """Has the secret of the cluster, and takes the keys of pairs from their members."""

    def __init__(self, secret: bytes) -> None:
        self._sealer = Sealer(secret, bytes)
        self._cipher = Cipher()
        self._keys: dict[bytes, bytes] = {}
        """The keys of pairs, by their hints."""

    def sent(self, peer: Peer, datagram: bytes) -> None:
        """A member sends a datagram."""
        hint = nonce_of(datagram)[:HINT_BYTES]
        if datagram[:1] in (PAIR, INTRODUCTION) and hint not in self._keys:
            pairs = peer._channel.pairs._pairs.values()
            self._keys.update((pair.hint, pair.key) for pair in pairs if pair.hint == hint)

    def open(self, datagram: bytes) -> Opened:
        """What a datagram says; `Dropped` for one that no member has sealed."""
        form, nonce = datagram[:1], nonce_of(datagram)
        if form not in (PAIR, INTRODUCTION):
            return decode_datagram(self._sealer.open(datagram))
        sealed = datagram[HEAD_BYTES + INTRODUCED_BYTES * (form == INTRODUCTION) :]
        key = self._keys.get(nonce[:HINT_BYTES])
        plain = None if key is None else self._cipher.open(sealed, form, nonce, key)
        if plain is None:
            raise Dropped("unopened")
        return decode_datagram(plain)


def said(peer: Peer, name: str, message: Message) -> bytes:
    """The datagram with which a member could say this to another one that it knows."""
    other = peer._membership.get(name)
    assert other is not None
    datagram = peer._outbox.send(other, encode(message))
    peer._outbox.effects.pop()
    return datagram
