"""The claims of a Byzantine member: it holds the cluster's secret and its own key, and no other
key.

Each lie starts from what the liar knows of its victim, and is meant to harm it:
`docs/guarantees.md` says what such a member can do, and what it cannot.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from random import Random

import msgpack

from coterie.crdt import CrdtError
from coterie.crdt.store import LacksBaseline
from coterie.gossip import Peer
from coterie.gossip.identity import Identity
from coterie.gossip.member import Claim, Destination, State
from coterie.gossip.wire.envelope import Dropped
from coterie.gossip.wire.messages import Delta, decode_parcel

Lie = Callable[[Claim, Identity, str], Claim]
"""Makes a claim from the record of the victim, the key of the liar, and the name of the accuser."""


def condemn(record: Claim, liar: Identity, accuser: str) -> Claim:
    """The victim has failed. In the liar's own name this is an accusation like any other."""
    return liar.accused(record._replace(state=State.FAILED, accuser=accuser))


def dismiss(record: Claim, liar: Identity, accuser: str) -> Claim:
    """The victim was made to leave."""
    return liar.accused(record._replace(state=State.LEFT, accuser=accuser))


def retag(record: Claim, liar: Identity, _: str) -> Claim:
    """The victim has other tags, with a greater incarnation, under the signature of the liar."""
    lie = record._replace(tags=(("lie", "yes"),), tags_hash=b"")
    return liar.signed(lie._replace(incarnation=record.incarnation + 1))


def part(record: Claim, liar: Identity, _: str) -> Claim:
    """The victim says itself that it has left."""
    return liar.signed(record._replace(state=State.LEFT))


LIES: Mapping[str, Lie] = {lie.__name__: lie for lie in (condemn, dismiss, retag, part)}
"""Every lie by its name."""


WRONG_VALUES: tuple[object, ...] = (
    *(None, -1, 2**63, 0.5, "", "\0", b"", b"\xff" * 3, bytes(1000)),
    *((), (0,), ((0,),) * 300, {}),
)
"""Values that have the wrong type or size for most fields."""

MAX_GARBLE_ATTEMPTS = 8


def garble(peer: Peer, random: Random, frames: int) -> None:
    """Make `peer` send a malformed variant before each of its next `frames` frames.

    This stands for a member with a faulty encoder. Only variants that fail validation are sent,
    because a valid one would be a lie, which has other guarantees.
    """
    outbox = peer._outbox
    send = partial(type(outbox).send, outbox)
    remaining = frames

    def send_with_variant(to: Destination, *honest: bytes) -> bytes:
        nonlocal remaining
        if remaining and honest and len(honest[-1]) < outbox.room:
            remaining -= 1
            variants = (_mutated(honest[-1], random) for _ in range(MAX_GARBLE_ATTEMPTS))
            for variant in variants:
                if len(variant) < outbox.room and _is_malformed(variant, peer):
                    send(to, variant)
                    break
        return send(to, *honest)

    outbox.send = send_with_variant  # type: ignore[method-assign]


def _mutated(frame: bytes, random: Random) -> bytes:
    """Return `frame` with one value replaced, or with one byte of a value changed."""
    fields = parent = msgpack.unpackb(frame, strict_map_key=False)
    index = random.randrange(len(parent))
    while type(parent[index]) is list and parent[index] and random.random() < 0.8:
        parent = parent[index]
        index = random.randrange(len(parent))
    value = parent[index]
    if type(value) is bytes and value and random.random() < 0.7:
        at = random.randrange(len(value))
        parent[index] = value[:at] + random.randbytes(1) + value[at + 1 :]
    else:
        parent[index] = random.choice(WRONG_VALUES)
    mutated: bytes = msgpack.packb(fields)
    return mutated


def _is_malformed(frame: bytes, peer: Peer) -> bool:
    try:
        message = decode_parcel(frame)
        if isinstance(message, Delta):
            peer.store.read(message.fragment)
    except LacksBaseline:
        return False
    except (Dropped, CrdtError):
        return True
    return False
