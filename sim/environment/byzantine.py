"""Forged claims and malformed frames from a Byzantine member.

The Byzantine member holds the cluster secret and its own signing key, but no other member's key.
Each lie is a modified copy of the liar's record of the victim.
`docs/explanation/threat-model.md` describes the harm that such a member can and cannot do.
"""

from collections.abc import Callable, Mapping
from functools import partial
from random import Random
from typing import Any

import msgpack

from coterie.crdt import CrdtError
from coterie.crdt.store.store import UnknownBaseline
from coterie.gossip import Peer
from coterie.gossip.identity import Identity
from coterie.gossip.member import Claim, Destination, State
from coterie.gossip.wire.envelope import Dropped
from coterie.gossip.wire.messages import Delta, Push, decode_reassembled

Lie = Callable[[Claim, Identity, str], Claim]
"""Builds a forged claim from the victim's record, the liar's identity and the accuser's name."""


def condemn(record: Claim, liar: Identity, accuser: str) -> Claim:
    """Declare the victim failed. If the liar is also the accuser, this is a valid accusation."""
    return liar.sign_accusation(record._replace(state=State.FAILED, accuser=accuser))


def dismiss(record: Claim, liar: Identity, accuser: str) -> Claim:
    """Claim that the victim was forced to leave."""
    return liar.sign_accusation(record._replace(state=State.LEFT, accuser=accuser))


def retag(record: Claim, liar: Identity, _: str) -> Claim:
    """Replace the victim's tags at a higher incarnation, signed with the liar's key."""
    lie = record._replace(tags=(("lie", "yes"),), tags_hash=b"")
    return liar.signed(lie._replace(incarnation=record.incarnation + 1))


def part(record: Claim, liar: Identity, _: str) -> Claim:
    """Forge the victim's own announcement that it has left."""
    return liar.signed(record._replace(state=State.LEFT))


LIES: Mapping[str, Lie] = {lie.__name__: lie for lie in (condemn, dismiss, retag, part)}
"""All lies, by the name used in plans."""

WRONG_VALUES: tuple[object, ...] = (
    *(None, -1, 2**63, 0.5, "", "\0", b"", b"\xff" * 3, bytes(1000)),
    *((), (0,), ((0,),) * 300, {}),
)
"""Values that have the wrong type or size for most fields."""

MAX_GARBLE_ATTEMPTS = 8


def garble(peer: Peer, random: Random, frames: int) -> None:
    """Make `peer` send a malformed variant before each of its next `frames` frames.

    This simulates a member with a faulty encoder. Only variants that fail validation are sent,
    because a valid variant would be a lie, and lies are covered by different guarantees.
    """
    outbox = peer.components.outbox
    send = partial(type(outbox).send, outbox)
    remaining = frames

    def send_with_variant(to: Destination, *valid_frames: bytes, **options: Any) -> bytes | None:
        nonlocal remaining
        if remaining and valid_frames and len(valid_frames[-1]) < outbox.max_fragment_bytes:
            remaining -= 1
            variants = (_mutated(valid_frames[-1], random) for _ in range(MAX_GARBLE_ATTEMPTS))
            for variant in variants:
                if len(variant) < outbox.max_fragment_bytes and _is_malformed(variant, peer):
                    send(to, variant)
                    break
        return send(to, *valid_frames, **options)

    outbox.send = send_with_variant  # type: ignore[method-assign]


def stop_garbling(peer: Peer) -> None:
    """Undo `garble`."""
    vars(peer.components.outbox).pop("send", None)


def _mutated(frame: bytes, random: Random) -> bytes:
    """Return `frame` with one value replaced, or with one byte of a value changed."""
    frame_fields = msgpack.unpackb(frame, strict_map_key=False)
    parent = frame_fields
    index = random.randrange(len(parent))
    while type(parent[index]) is list and parent[index] and random.random() < 0.8:
        parent = parent[index]
        index = random.randrange(len(parent))
    value = parent[index]
    if type(value) is bytes and value and random.random() < 0.7:
        offset = random.randrange(len(value))
        parent[index] = value[:offset] + random.randbytes(1) + value[offset + 1 :]
    else:
        parent[index] = random.choice(WRONG_VALUES)
    mutated: bytes = msgpack.packb(frame_fields)
    return mutated


def _is_malformed(frame: bytes, peer: Peer) -> bool:
    try:
        message = decode_reassembled(frame)
        if isinstance(message, Delta) or (isinstance(message, Push) and message.fragment):
            peer.store.decode(message.fragment)
    except UnknownBaseline:
        return False
    except Dropped, CrdtError:
        return True
    return False
