"""Claims about members as they travel; one whose subject did not sign its record is not decoded."""

from __future__ import annotations

from functools import lru_cache
from typing import Any

import msgpack

from coterie.gossip.identity import KEY_BYTES, SIGNATURE_BYTES, is_genuine, packed
from coterie.gossip.member import (
    HOSTS,
    RIDING_TAGS,
    RIDING_TAGS_BYTES_2,
    TAGS_HASH_BYTES,
    Address,
    Claim,
    State,
    TagPairs,
    canonical,
    tags_ride,
)

from .envelope import Dropped
from .fields import integer, name, pair, tuple_of, u64

_TYPES = (
    int, str, bytes, bytes, int, int, int, tuple, bytes, int, int, bytes, bytes, str, bool, bytes,
)  # fmt: skip

MAX_MORE = 64
"""The most bytes that later versions may add to a record: the largest claim must fit a datagram."""

port = integer(65535, 1)
_riding = tuple_of(pair, RIDING_TAGS)


def claim(value: Any) -> Claim:
    """The field of a message that is a claim; `Dropped` when its subject did not sign it."""
    if type(value) is not tuple:
        raise ValueError
    known = value[: len(_TYPES)]  # a later version may say more of what it believes
    if tuple(map(type, known)) != _TYPES:
        raise ValueError  # here, because True and 1 are one key to the cache below
    return _decoded(known)


@lru_cache(HOSTS)
def _decoded(value: Any) -> Claim:
    """The same claim comes many times, and to many members of one simulation: it is one object."""
    state, who, key, host, at, epoch, incarnation, tags, tags_hash, *said = value
    oldest, newest, more, signature, accuser, refused, proof = said
    if len(key) != KEY_BYTES or len(signature) != SIGNATURE_BYTES:
        raise ValueError
    if len(proof) != (SIGNATURE_BYTES if accuser else 0):
        raise ValueError
    if (refused and not accuser) or len(more) > MAX_MORE:
        raise ValueError
    if State(state) is not State.LEFT and bool(accuser) != (State(state) is not State.ALIVE):
        raise ValueError
    decoded = Claim(
        State(state), name(who), key, Address(_host(host), port(at)), u64(epoch), u64(incarnation),
        _tags(tags, tags_hash), tags_hash, u64(oldest), u64(newest), more, signature,
        accuser and name(accuser), refused, proof,
    )  # fmt: skip
    if not is_genuine(decoded):
        raise Dropped("forged")
    return decoded


def _tags(value: Any, tags_hash: bytes) -> TagPairs:
    """The tags that ride in a claim: none where it has their hash."""
    if tags_hash and (value != () or len(tags_hash) != TAGS_HASH_BYTES):
        raise ValueError
    tags: TagPairs = value if value == () else _riding(value)
    if not tags_ride(tags, RIDING_TAGS_BYTES_2):
        raise ValueError
    return tags


def _host(value: bytes) -> str:
    if len(value) not in (4, 16):
        raise ValueError
    return _unpacked(value)


@lru_cache(HOSTS)
def _unpacked(host: bytes) -> str:
    return canonical(host)


def decode_claim(data: bytes) -> Claim:
    """What `encode_claim` made; `ValueError` or `Dropped` for anything else."""
    try:
        return claim(msgpack.unpackb(data, use_list=False))
    except (TypeError, msgpack.UnpackException) as error:
        raise ValueError(str(error)) from None


@lru_cache(HOSTS)
def encode_claim(said: Claim) -> bytes:
    """One claim, to be put into a frame."""
    fields = (
        int(said.state), said.name, said.key, packed(said.address.host), said.address.port,
        said.epoch, said.incarnation, said.tags, said.tags_hash, said.oldest, said.newest,
        said.more, said.signature, said.accuser, said.refused, said.proof,
    )  # fmt: skip
    data: bytes = msgpack.packb(fields)
    return data
