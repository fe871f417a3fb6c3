"""The messages between members: typed, and validated before anything behind the codec sees them.

A datagram's plain bytes are one msgpack array `[sender, epoch, recipient, frame, frame, …]`; a
frame is an array of a kind and the fields of the message in order. Any mixture of frames may share
a datagram.

Members of neighbouring versions understand each other: a kind that this version does not know is
passed over, and so are fields behind the last one that it knows; a field that an older version does
not send has a default. A malformed frame or claim is passed over as well, and counted: the others
in its datagram may be all that keeps a member from being suspected.

The docstring of each message says when it is sent and what its receiver does.

`docs/wire.md` has the table of kinds; a kind's number is never used again for something else.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import lru_cache, partial
from hashlib import blake2b
from operator import call
from typing import Any, NamedTuple

import msgpack

from coterie.gossip.coordinates import Coordinate
from coterie.gossip.identity import packed
from coterie.gossip.member import (
    HOSTS,
    MAX_TAGS,
    REPLICA_BYTES,
    TAGS_HASH_BYTES,
    Address,
    Claim,
    TagPairs,
    canonical,
    tags_fit,
)

from .claims import claim, port
from .envelope import Dropped
from .fields import (
    U32,
    U64,
    Field,
    blob,
    blob_of,
    integer,
    name,
    names_somebody,
    no_map,
    pair,
    tuple_of,
    u64,
)
from .user_messages import USER_KINDS, UserMessage

HASH_BYTES = 8
"""The size of the hashes that ride on probes."""

NOT_TO_BE_DONE = 0
"""The sequence of a `ProbeRequest` that asks for no probe; no other request has it."""

CLAIMS_MAX = 64
"""The most claims in one frame."""

RANGES = 4096
"""The most ranges of keys in a message."""

LEAVES = 8192
"""The most hashes of single leaves in a message."""

LEAF_BYTES = 6
"""The size of the hash of a single leaf. Among a thousand differences a second, one is missed in a
hundred years."""

KEY_BYTES = 12
"""The size of the hash of a limit and its key: others with the same hash would share its count."""

QUOTAS_MAX = 4096
"""The most parts of a limit in one message."""

BUCKETS = 64
"""The parts of a member table that are hashed one by one, to find where two tables differ."""


class Probe(NamedTuple):
    """Sent to one member in each probe interval, and to suspects. If the receiver is `target`, it
    answers with an `Ack` at once, and compares the hashes with its own.
    """

    sequence: int
    target: str
    data: bytes
    """The hash of the sender's causal context."""
    table: bytes
    """The hash of the sender's member table."""
    round: int
    """The greatest probe round that the sender knows of."""


class Ack(NamedTuple):
    """Answers a `Probe`; a relay passes it on as the answer to a `ProbeRequest`. The receiver ends
    the probe, and compares the hashes with its own.
    """

    sequence: int
    data: bytes
    table: bytes


class ProbeRequest(NamedTuple):
    """Sent to a few relays when a probe was not answered in time, and to further witnesses of a
    suspect. The receiver probes `target`, and passes on its `Ack`, or answers with a `Nack`.
    """

    sequence: int
    """`NOT_TO_BE_DONE`: the receiver does not probe, and only tells what it knows better of the
    target, if anything.
    """
    target: str
    epoch: int
    """The boot of the target that is meant."""


class Nack(NamedTuple):
    """Sent by a relay that got no `Ack` in most of the time that it has. The receiver counts the
    relay as an accuser of the member, if it accuses the member itself.
    """

    sequence: int
    refused: int
    """1 when the member's host reported that no process is at the port."""
    proof: bytes
    """The relay's signature under its own accusation of the member."""


class Claims(NamedTuple):
    """Rides on any datagram while claims are new. The receiver applies them, and spreads those that
    are news to it.
    """

    claims: tuple[Claim, ...]
    ignored: tuple[str, ...] = ()
    """Why other claims of the frame are not among them. It does not travel."""


class Join(NamedTuple):
    """Sent to join addresses, to failed members and to unknown senders. The receiver applies the
    claim, and answers with a `Table`.
    """

    claim: Claim
    call: int
    """A number that the `Table` repeats."""


class Buckets(NamedTuple):
    """Sent when the hashes of two member tables differ, and go on differing. The receiver answers
    with a `Table` of the parts whose hashes differ from its own.
    """

    hashes: tuple[bytes, ...]


class Table(NamedTuple):
    """Answers a `Join` or `Buckets` with claims of the sender's table. The receiver applies them as
    hearsay, which is weaker than news.
    """

    claims: tuple[Claim, ...]
    call: int
    """The number of the `Join` that this answers, or 0."""
    ignored: tuple[str, ...] = ()
    """As in `Claims`."""


class Seen(NamedTuple):
    """Sent to a member whose datagrams come from another address than its claim says. The receiver
    takes that address for its own when enough members say the same.
    """

    host: str
    port: int


class AdmissionRequest(NamedTuple):
    """Sent by a member that has just started to the others, until they have answered. The receiver
    answers with an `Admission`.
    """

    known: bytes
    """The hash of a causal context that the sender has: it need not be sent again."""


class Admission(NamedTuple):
    """Answers an `AdmissionRequest`. A member is ready when all others have admitted it, and all
    that they held then has arrived.
    """

    standing: int
    """What the receiver is to the sender: see `Standing` in `gossip/readiness.py`."""
    held: bytes
    """The hash of the sender's causal context."""
    context: bytes
    """That context; empty when the receiver has it."""


class TagsWanted(NamedTuple):
    """Sent when a claim holds only the hash of large tags. A receiver that has the tags with that
    hash answers with `TagsOf`.
    """

    name: str
    hash: bytes


class TagsOf(NamedTuple):
    """Answers `TagsWanted`. The receiver keeps the tags if the signed claim has their hash."""

    name: str
    tags: TagPairs


class Pull(NamedTuple):
    """Sent when the hashes of two causal contexts differ, and go on differing. The receiver answers
    with what `context` lacks, as `Delta`s in at most `window` datagrams.
    """

    session: int
    window: int
    context: bytes


class Delta(NamedTuple):
    """Sent when keys have changed (a push, session 0), or in answer to a `Pull`. The receiver joins
    the keys, with the events that they close, and pushes on what was pushed and is news to it.
    """

    session: int
    end: int
    """Of an answer: 0, or 1 in its last datagram, or 2 there when there is more to pull, or 3 when
    the receiver lacks events that are in no log any more, and has to compare all keys. Of a push:
    1 when it went to all members, so that nobody has to pass it on.
    """
    fragment: bytes


class Compare(NamedTuple):
    """Sent by a member that has to compare all keys. The receiver answers with `Compared`."""

    session: int
    ends: bytes
    """The ends of consecutive ranges of keys, in the form of `key_ranges`; the last one is empty,
    for the end of all keys."""
    hashes: bytes
    """The hash of what the sender has in each range."""


class Compared(NamedTuple):
    """Answers a `Compare`. The receiver requests the other ranges with `Fetch`."""

    session: int
    same: bytes
    """A bit for each range, from the lowest bit on: 1 when the sender has the same there."""
    context: bytes
    """What the sender had seen before it hashed the first range."""


class Fetch(NamedTuple):
    """Sent by a member that lacks something in some ranges of keys. The receiver answers with
    `Section`s, in at most `window` datagrams.
    """

    session: int
    window: int
    bounds: bytes
    """The beginning and the end of each range, in order, in the form of `key_ranges`."""
    counts: bytes
    """How many leaves the sender has in each range: a byte for each."""
    leaves: bytes
    """The hash of each of these, `LEAF_BYTES` long: they need not be sent."""


class Section(NamedTuple):
    """Answers a `Fetch` with a range of keys, or a part of one. The receiver takes it as the sender
    has it.
    """

    session: int
    end: int
    """0, or 1 in the last section of the answer."""
    place: int
    """The place of the range in the `Fetch`."""
    low: bytes
    """The first key; empty for the beginning of the range."""
    high: bytes
    """The first key after these; empty for the end of the range."""
    same: bytes
    """A bit for each leaf of the `Fetch` in the whole range: 1 when the sender has the same one."""
    fragment: bytes
    """All other leaves that it has."""


class BaselineWanted(NamedTuple):
    """Sent to a member whose message stands on a baseline that is unknown here. The receiver
    answers with `BaselineOf`.
    """

    id: bytes
    known: bytes
    """A baseline that the sender has: the answer need not repeat it."""


class BaselineOf(NamedTuple):
    """Answers `BaselineWanted`. The receiver can read messages that stand on the baseline."""

    id: bytes
    since: bytes
    """The baseline to which the events have to be added; or empty."""
    events: bytes


class QuotasWanted(NamedTuple):
    """Sent by a member that needs its part of the exact limits in a window. The receiver answers
    with `QuotasOf`.
    """

    group: bytes
    """The hash of the names that the sender expects."""
    length: int
    """The length of the window in nanoseconds."""
    window: int
    replica: bytes
    quotas: tuple[int, ...]
    clock: int
    """The wall clock of the sender."""


class QuotasOf(NamedTuple):
    """Answers `QuotasWanted`. The receiver counts the promises for each quota."""

    group: bytes
    length: int
    window: int
    replica: bytes
    quotas: tuple[int, ...]
    """Those of the quotas that the sender has promised to this replica."""


class ShareWanted(NamedTuple):
    """Sent when a member has used up its share of an exact limit. The receiver answers with
    `ShareOf`, and a repeated question as before.
    """

    replica: bytes
    number: int
    key: bytes
    """The hash of the limit and its key."""
    length: int
    """The length of the window in nanoseconds."""
    window: int
    rate: int
    n: int


class ShareOf(NamedTuple):
    """Answers `ShareWanted`. The receiver may use so much more in that window; it takes the answer
    of each member once.
    """

    replica: bytes
    number: int
    n: int


class Piece(NamedTuple):
    """One chunk of a frame that is too large for a datagram. The receiver puts the frame together,
    and asks for missing chunks with `Want`.
    """

    parcel: int
    place: int
    total: int
    data: bytes


class Want(NamedTuple):
    """Asks for missing chunks of a frame. The receiver sends them, to the address to which it sent
    the frame, and to no other.
    """

    parcel: int
    places: tuple[int, ...]


class KeyringOf(NamedTuple):
    """Sent to a member that has another keyring. The receiver keeps the one that counts, and tells
    which one that is.
    """

    keyring: bytes
    """In the form of `channel/keyring.py`."""


class SecretOf(NamedTuple):
    """Asks which secret is in the settings of the receiver, which answers with its id."""

    id: bytes
    """Empty in the question."""


class Position(NamedTuple):
    """Rides on an `Ack` now and then. The receiver keeps the sender's coordinate, to estimate round
    trips. On a `Probe`, it asks for the clock of the receiver, which answers with one on its `Ack`:
    see `gossip/cluster_clock.py`.
    """

    coordinate: Coordinate
    question: int = 0
    """A number that the answer repeats; 0 when this is no question."""
    answer: int = 0
    """The number of the question that this answers, or 0."""
    wall: int = 0
    """The wall clock of the sender."""
    even: int = 0
    """For how many nanoseconds that has run evenly."""


Message = (
    Probe
    | Ack
    | ProbeRequest
    | Nack
    | Claims
    | Join
    | Buckets
    | Table
    | Seen
    | AdmissionRequest
    | Admission
    | TagsWanted
    | TagsOf
    | Pull
    | Delta
    | Compare
    | Compared
    | Fetch
    | Section
    | BaselineWanted
    | BaselineOf
    | QuotasWanted
    | QuotasOf
    | ShareWanted
    | ShareOf
    | Piece
    | Want
    | Position
    | KeyringOf
    | SecretOf
    | UserMessage
)

MAX_PIECES = 65536
"""The chunks of the largest frame: some 70 MiB, for a key travels whole, with up to four concurrent
values of the largest size."""


def _tags(value: Any) -> TagPairs:
    tags: TagPairs = _pairs(value)
    if not tags_fit(tags):
        raise ValueError
    return tags


def _coordinate(value: Any) -> Coordinate:
    if type(value) is not bytes:
        raise ValueError
    return Coordinate.unpacked(value)


def _ip(value: Any) -> str:
    if type(value) is not bytes or len(value) not in (4, 16):
        raise ValueError
    return canonical(value)


_hash = blob_of(HASH_BYTES)
_replica = blob_of(REPLICA_BYTES)
_window = (integer(U64, 1), u64)
_quotas = tuple_of(integer(U32), QUOTAS_MAX)
_pairs = tuple_of(pair, MAX_TAGS)

# A new message also needs a place in the union `Message`, a `case` in `gossip/dispatch.py`, and a
# row in `docs/wire.md`. If its answer is larger than itself, it belongs into `_COSTLY` there too:
# no rate limit holds for the others. The number of a kind is never used for another one: 18 and 19
# are taken.
KINDS: dict[int, tuple[type[Any], tuple[Field, ...]]] = {
    1: (Probe, (u64, name, _hash, _hash, integer(U32))),
    2: (Ack, (u64, _hash, _hash)),
    3: (ProbeRequest, (u64, name, u64)),
    4: (Claims, (blob,)),  # see `_claims`
    5: (Join, (claim, u64)),
    6: (Buckets, (tuple_of(_hash, BUCKETS),)),
    7: (Table, (blob, u64)),  # see `_table`
    8: (Pull, (u64, integer(256), blob)),
    9: (Delta, (u64, integer(3), blob)),
    10: (Piece, (u64, integer(MAX_PIECES - 1), integer(MAX_PIECES), blob)),
    11: (Want, (u64, tuple_of(integer(MAX_PIECES - 1), MAX_PIECES))),
    12: (Nack, (u64, integer(1), blob)),
    13: (Seen, (_ip, port)),
    14: (TagsWanted, (name, blob_of(TAGS_HASH_BYTES))),
    15: (TagsOf, (name, _tags)),
    16: (AdmissionRequest, (_hash,)),
    17: (Admission, (integer(U32), _hash, blob)),
    30: (Position, (_coordinate, u64, u64, u64, u64)),
    31: (BaselineWanted, (_hash, _hash)),
    32: (BaselineOf, (_hash, blob, blob)),
    33: (QuotasWanted, (_hash, *_window, _replica, _quotas, u64)),
    34: (QuotasOf, (_hash, *_window, _replica, _quotas)),
    35: (ShareWanted, (_replica, u64, blob_of(KEY_BYTES), *_window, u64, u64)),
    36: (ShareOf, (_replica, u64, u64)),
    37: (Compare, (u64, blob, blob)),
    38: (Compared, (u64, blob, blob)),
    39: (Fetch, (u64, integer(256), blob, blob, blob)),
    40: (Section, (u64, integer(1), integer(RANGES - 1), blob, blob, blob, blob)),
    41: (KeyringOf, (blob,)),
    42: (SecretOf, (blob,)),
    **USER_KINDS,
}

_NUMBERS = {message: kind for kind, (message, _) in KINDS.items()}


def encode(message: Message) -> bytes:
    """The frame of a message; those that hold claims are encoded by `encode_claims` and
    `encode_join`.
    """
    data: bytes = _pack((_NUMBERS[type(message)], *message))
    return data


_pack = msgpack.Packer().pack


def encode_seen(address: Address) -> bytes:
    """The frame of a `Seen`."""
    data: bytes = _pack((_NUMBERS[Seen], packed(address.host), address.port))
    return data


def encode_position(coordinate: Coordinate, *clock: int) -> bytes:
    """The frame of a `Position`, perhaps with what follows the coordinate."""
    data: bytes = _pack((_NUMBERS[Position], coordinate.packed(), *clock))
    return data


def encode_claims(claims: list[bytes]) -> bytes:
    """The frame of `Claims` around encoded claims."""
    return bytes([0x92, _NUMBERS[Claims], 0xDC, 0, len(claims)]) + b"".join(claims)


def encode_table(claims: list[bytes], call: int) -> bytes:
    """The frame of `Table` around encoded claims."""
    head = bytes([0x93, _NUMBERS[Table], 0xDC, 0, len(claims)])
    return head + b"".join(claims) + _pack(call)


def encode_join(claim: bytes, call: int) -> bytes:
    """The frame of `Join` around an encoded claim."""
    return bytes([0x93, _NUMBERS[Join]]) + claim + _pack(call)


def encode_datagram(sender: bytes, recipient: str, frames: Sequence[bytes]) -> bytes:
    """The plain bytes of a call; `sender` is `encode_sender`'s, `recipient` the name of the member
    that it is for, or empty.
    """
    return encode_plain(sender, _encode_recipient(recipient), frames)


def encode_plain(sender: bytes, third: bytes, frames: Sequence[bytes]) -> bytes:
    """The plain bytes of a datagram; `third` is what follows the sender, encoded."""
    return b"".join((_HEADS[len(frames)], sender, third, *frames))


def encode_padding(size: int) -> bytes:
    """A frame of so many bytes, at least five, of a kind that nobody knows."""
    return b"\x92\x3f\xc5" + (size - 5).to_bytes(2, "big") + bytes(size - 5)


_HEADS = [bytes([0xDC, 0, 3 + frames]) for frames in range(253)]
"""The beginning of a datagram, by the number of its frames."""

RECIPIENT_BYTES = 5
"""The most bytes of the recipient in a datagram."""


@lru_cache(HOSTS)
def number_of(name: str) -> int:
    """The number by which a datagram names its recipient; 0 is any member at its address.

    Without it, a member that got the address of a failed one would be taken for it: a pod with the
    address of another cluster's dead pod, and a second later both clusters would be one.
    """
    if not name:
        return 0
    return int.from_bytes(blake2b(name.encode(), digest_size=4).digest(), "big") or 1


@lru_cache(HOSTS)
def _encode_recipient(name: str) -> bytes:
    data: bytes = _pack(number_of(name))
    return data


@lru_cache(16)
def encode_mark(mark: int) -> bytes:
    """What follows the sender in a datagram of a pair: the mark of its keyring."""
    data: bytes = _pack(mark)
    return data


def encode_sender(name: str, epoch: int) -> bytes:
    """The first two items of every datagram of a member."""
    head: bytes = msgpack.packb(name) + msgpack.packb(epoch)
    return head


# A named tuple's own constructor is a call in Python around this one.
new_probe: Callable[[Any], Probe] = partial(tuple.__new__, Probe)
new_ack: Callable[[Any], Ack] = partial(tuple.__new__, Ack)


def _probe(frame: Any) -> Probe:
    _, sequence, target, data, table, turn = frame
    if type(sequence) is not int or sequence < 0 or type(data) is not bytes:
        raise ValueError
    if type(table) is not bytes or not len(data) == len(table) == HASH_BYTES:
        raise ValueError
    if type(turn) is not int or not 0 <= turn <= U32:
        raise ValueError
    if type(target) is not str or not names_somebody(target):
        raise ValueError
    return new_probe(frame[1:])


def _ack(frame: Any) -> Ack:
    _, sequence, data, table = frame
    if type(sequence) is not int or sequence < 0 or type(data) is not bytes:
        raise ValueError
    if type(table) is not bytes or not len(data) == len(table) == HASH_BYTES:
        raise ValueError
    return new_ack(frame[1:])


def _decode_claims(value: Any) -> tuple[tuple[Claim, ...], tuple[str, ...]]:
    """The claims of a frame, and why others were passed over."""
    if type(value) is not tuple or len(value) > CLAIMS_MAX:
        raise ValueError
    claims, ignored = [], []
    for part in value:
        try:
            claims.append(claim(part))
        except Dropped as dropped:
            ignored.append(dropped.reason)
        except (ValueError, TypeError):
            ignored.append("malformed")
    return tuple(claims), tuple(ignored)


def _claims(frame: Any) -> Claims:
    return Claims(*_decode_claims(frame[1]))


def _table(frame: Any) -> Table:
    claims, ignored = _decode_claims(frame[1])
    return Table(claims, u64(frame[2]), ignored)


_OFTEN: dict[tuple[int, int], Callable[[Any], Message]] = {
    (1, 6): _probe,
    (2, 4): _ack,
    (4, 2): _claims,
    (7, 3): _table,
}
"""Decoders by kind and length. Those of `Probe` and `Ack`, nearly all messages of an idle cluster,
do what `KINDS` says in one step and not six; those of claims pass over single claims.
"""


def decode_frame(frame: Any) -> Message:
    """The message of one unpacked frame; `ValueError` or `TypeError` when it is malformed,
    `Dropped` when a later version made it.
    """
    if type(frame) is not tuple or not frame or type(frame[0]) is not int:
        raise ValueError
    often = _OFTEN.get((frame[0], len(frame)))
    if often is not None:
        return often(frame)
    if frame[0] not in KINDS:
        raise Dropped("unknown")
    kind, fields = KINDS[frame[0]]
    if len(frame) > len(fields) + 1:  # the fields that a later version adds
        return decode_frame(frame[: len(fields) + 1])
    message: Message = kind(*map(call, fields, frame[1:]))  # a field that is not there: its default
    return message


_unpack: Callable[[bytes], Any] = partial(msgpack.unpackb, use_list=False, object_pairs_hook=no_map)
"""Unpacks bytes, but no maps."""


class Opened(NamedTuple):
    """What a datagram says."""

    sender: str
    epoch: int
    """The sender's boot."""
    recipient: int
    """In a call, the `number_of` the member that it is for, or 0. In a pair, the mark of the
    sender's keyring.
    """
    messages: list[Message]
    ignored: list[str]
    """Why other frames are not among them."""


_new_opened: Callable[[Any], Opened] = partial(tuple.__new__, Opened)


def decode_datagram(plain: bytes) -> Opened:
    """What a datagram says; `Dropped` when it is malformed as a whole."""
    try:
        sender, epoch, recipient, *frames = _unpack(plain)
        if type(sender) is not str or not names_somebody(sender):
            raise ValueError
        if type(epoch) is not int or epoch < 0 or type(recipient) is not int:
            raise ValueError
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException):
        raise Dropped("malformed") from None
    messages: list[Message] = []
    ignored: list[str] = []
    for frame in frames:
        try:
            messages.append(decode_frame(frame))
        except Dropped as dropped:
            ignored.append(dropped.reason)
        except (ValueError, TypeError, RecursionError):
            ignored.append("malformed")
    return _new_opened((sender, epoch, recipient, messages, ignored))


def decode_parcel(data: bytes) -> Message:
    """The message of a reassembled frame; `Dropped` when it is malformed."""
    try:
        return decode_frame(_unpack(data))
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException):
        raise Dropped("malformed") from None
