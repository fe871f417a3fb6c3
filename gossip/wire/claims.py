"""Encodes and decodes claims.

Decoding rejects a claim that its subject did not sign.
"""

from functools import lru_cache
from typing import Any

import msgpack

from coterie.gossip.identity import KEY_BYTES, SIGNATURE_BYTES, is_authentic, pack_ip
from coterie.gossip.member import (
    MAX_INLINE_TAGS,
    MAX_INLINE_TAGS_BYTES_V2,
    MEMBER_CACHE_SIZE,
    TAGS_HASH_BYTES,
    Address,
    Claim,
    State,
    TagPairs,
    canonical_ip,
    tags_fit_inline,
)

from .envelope import Dropped
from .fields import integer, name, pair, tuple_of, u64

_TYPES = (
    int, str, bytes, bytes, int, int, int, tuple, bytes, int, int, bytes, bytes, str, bool, bytes,
)  # fmt: skip
"""The types of the fields on the wire, in the order of `encode_claim`."""

MAX_EXTENSIONS_BYTES = 64
"""Maximum size of `Claim.extensions`, so the largest claim fits in a datagram. All fields of
`encode_extensions` together take 63 bytes.
"""

port = integer(65535, 1)
# A member whose tags exceed the inline limits puts their hash in its claim instead.
_inline_tags = tuple_of(pair, MAX_INLINE_TAGS)


def claim(value: Any) -> Claim:
    """Validate a claim. Raise `ValueError` if it is malformed, or `Dropped` if it is forged."""
    if type(value) is not tuple:
        raise ValueError
    # Ignore fields a later version appends.
    fields = value[: len(_TYPES)]
    if tuple(map(type, fields)) != _TYPES:
        # Check the types before the cache lookup, which treats True and 1 as the same key.
        raise ValueError
    return _decoded(fields)


@lru_cache(MEMBER_CACHE_SIZE)
def _decoded(value: Any) -> Claim:
    """Decode and verify a claim.

    The result is cached, because the same claim arrives many times, and in a simulation at many
    members.
    """
    state, member_name, key, host, port_number, epoch, incarnation, tags, tags_hash, *rest = value
    oldest, newest, extensions, signature, accuser, refused, proof = rest
    if len(key) != KEY_BYTES or len(signature) != SIGNATURE_BYTES:
        raise ValueError
    if len(proof) != (SIGNATURE_BYTES if accuser else 0):
        raise ValueError
    if (refused and not accuser) or len(extensions) > MAX_EXTENSIONS_BYTES:
        raise ValueError
    # A suspect or failed member needs an accuser, and an alive member must not have one.
    is_accusation = state in (State.SUSPECT, State.FAILED)
    if state != State.LEFT and bool(accuser) != is_accusation:
        raise ValueError
    decoded = Claim(
        State(state), name(member_name), key, Address(_host(host), port(port_number)), u64(epoch),
        u64(incarnation), _tags(tags, tags_hash), tags_hash, u64(oldest), u64(newest), extensions,
        signature, accuser and name(accuser), refused, proof,
    )  # fmt: skip
    if not is_authentic(decoded):
        raise Dropped("forged")
    return decoded


def _tags(value: Any, tags_hash: bytes) -> TagPairs:
    """Validate the inline tags, which must be empty if the claim has a tags hash."""
    if tags_hash and (value != () or len(tags_hash) != TAGS_HASH_BYTES):
        raise ValueError
    tags: TagPairs = value if value == () else _inline_tags(value)
    if not tags_fit_inline(tags, MAX_INLINE_TAGS_BYTES_V2):
        raise ValueError
    return tags


@lru_cache(MEMBER_CACHE_SIZE)
def _host(value: bytes) -> str:
    if len(value) not in (4, 16):
        raise ValueError
    return canonical_ip(value)


def decode_claim(data: bytes) -> Claim:
    """Parse the output of `encode_claim`. Raise `ValueError` or `Dropped` if it is invalid."""
    try:
        return claim(msgpack.unpackb(data, use_list=False))
    except (TypeError, msgpack.UnpackException) as error:
        raise ValueError(str(error)) from None


@lru_cache(MEMBER_CACHE_SIZE)
def encode_claim(value: Claim) -> bytes:
    """Encode a claim for inclusion in a frame."""
    fields = (
        int(value.state), value.name, value.key, pack_ip(value.address.host), value.address.port,
        value.epoch, value.incarnation, value.tags, value.tags_hash, value.oldest, value.newest,
        value.extensions, value.signature, value.accuser, value.refused, value.proof,
    )  # fmt: skip
    data: bytes = msgpack.packb(fields)
    return data
