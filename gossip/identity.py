"""Signatures: members sign their own records, and their accusations of others.

A *record*, the part of a claim that only its subject can know, is signed with the subject's
long-term key, which the record carries; a member's id is the hash of that key. So no member can
announce, move, retag or make leave another one, nor raise its incarnation. An *accusation* is
signed by its accuser over the boot and incarnation that it is about, so it can neither be forged in
the name of another member nor be replayed later.

Reference: Ed25519 (Bernstein et al., 2011; RFC 8032), through PyNaCl.
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import blake2b
from ipaddress import ip_address

import msgpack
from nacl.exceptions import BadSignatureError
from nacl.signing import SigningKey, VerifyKey

from .member import HOSTS, Claim, State

SEED_BYTES = KEY_BYTES = 32
SIGNATURE_BYTES = 64
ID_BYTES = 16

VERIFIED = 16384
"""The most signatures whose check is remembered: each arrives many times, and a check costs 50 us.
"""


@lru_cache(HOSTS)
def packed(host: str) -> bytes:
    """An IP address as it travels, and is signed: 4 or 16 bytes."""
    return ip_address(host).packed


class Identity:
    """The long-term key of this member."""

    def __init__(self, seed: bytes) -> None:
        """`seed` is 32 secret random bytes, kept for ever."""
        self._signing = SigningKey(seed)
        self.key = bytes(self._signing.verify_key)
        """The public key, by which other members know this one."""

    def signed(self, record: Claim) -> Claim:
        return record._replace(signature=self.sign(_record(record)))

    def accused(self, claim: Claim) -> Claim:
        return claim._replace(proof=self.sign(_accusation(claim, claim.state)))

    def sign(self, message: bytes) -> bytes:
        """Our signature under other words than a claim."""
        return bytes(self._signing.sign(message).signature)


@lru_cache(4096)
def member_id(key: bytes) -> bytes:
    """The id of the member with this public key."""
    return blake2b(key, digest_size=ID_BYTES, person=b"coterie member").digest()


def directory_id(key: bytes) -> str:
    """Return the id of the data directory that holds the member with this public key."""
    return member_id(key)[:8].hex()


def is_genuine(claim: Claim) -> bool:
    """Whether the subject of a claim signed its record."""
    return is_signed(claim.key, _record(claim), claim.signature)


def is_proven(claim: Claim, key: bytes) -> bool:
    """Whether the accuser with this key signed the accusation. A signed "failed" proves "suspect"
    too, but not the other way round.
    """
    if is_signed(key, _accusation(claim, claim.state), claim.proof):
        return True
    verdict = _accusation(claim, State.FAILED)
    return claim.state is State.SUSPECT and is_signed(key, verdict, claim.proof)


@lru_cache(VERIFIED)
def is_signed(key: bytes, message: bytes, signature: bytes) -> bool:
    """Whether the member with this public key signed a message."""
    try:
        VerifyKey(key).verify(message, signature)
    except (BadSignatureError, ValueError):
        return False
    return True


def _record(claim: Claim) -> bytes:
    host, port = claim.address
    left = claim.state is State.LEFT and not claim.accuser
    fields = (claim.name, claim.key, packed(host), port, claim.epoch, claim.incarnation)
    more = (claim.tags, claim.tags_hash, left, claim.oldest, claim.newest, claim.more)
    data: bytes = msgpack.packb(("record", *fields, *more))
    return data


def _accusation(claim: Claim, state: State) -> bytes:
    fields = (claim.name, claim.key, claim.epoch, claim.incarnation, int(state), claim.refused)
    data: bytes = msgpack.packb(("accusation", *fields, claim.accuser))
    return data
