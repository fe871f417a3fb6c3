"""Members, and the order of claims about them.

A *claim* is one statement about one member. Claims about one name are totally ordered, so members
that have received the same claims believe the same. The order compares, one after the other:

    epoch          the boot of the process; a restarted member outranks its own past
    incarnation    raised only by the member itself, to refute a claim
    state          alive < suspect < failed < left, within one incarnation

The greatest claim is kept, also about failed and departed members, so an old claim can never bring
one back.

Reference: Das, Gupta, Motivala, "SWIM" (2002), section 4.2; the epoch is ours.
"""

from __future__ import annotations

import re
from base64 import urlsafe_b64encode
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import IntEnum
from functools import lru_cache, partial
from ipaddress import IPv6Address, ip_address
from typing import NamedTuple

PROTOCOL = 3
"""The version of the protocol that this release speaks. A release that adds messages or fields
raises it; members of neighbouring versions share a cluster, because each ignores what it does not
know."""

OLDEST = 2
"""The oldest version that this release still speaks."""

HOSTS = 16384
"""The most names, addresses and claims that are kept converted: about twice as many as there can be
members.
"""

MAX_NAME_BYTES = 64
"""The longest name of a member, in UTF-8."""

MAX_TAGS = 256
"""The most tags of a member."""

MAX_TAGS_BYTES = 4096
"""The largest set of tags, as the sum of its keys and values in UTF-8."""

TAGS_HASH_BYTES = 16
"""The size of the hash that a claim carries in place of large tags."""

RIDING_TAGS = 64
"""The most tags that a claim carries itself."""

RIDING_TAGS_BYTES = 384
"""The most bytes of such tags: a claim must fit a datagram with which its member introduces itself.
"""

RIDING_TAGS_BYTES_2 = 440
"""The most that members of release 0.2.0 put into a claim."""

REPLICA_BYTES = 9
"""The size of the random number that names a replica."""

TagPairs = tuple[tuple[str, str], ...]
"""Tags as they travel, by key."""


class Address(NamedTuple):
    """Where a member receives datagrams: an IP address in text and a port."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    @classmethod
    def parse(cls, text: str) -> Address:
        """The address behind `127.0.0.1:7847` or `[::1]:7847`; `ValueError` for anything else."""
        host, colon, port = text.rpartition(":")
        bracketed = host.startswith("[") and host.endswith("]")
        plain = host[1:-1] if bracketed else host
        if not colon or not port.isdecimal() or int(port) > 65535 or (":" in plain) != bracketed:
            raise ValueError(f"{text!r} is not an address like 127.0.0.1:7847 or [::1]:7847")
        return cls(canonical(plain), int(port))


DURABLE = b"d"
"""What `Claim.more` goes on with where the member has a data directory."""


def has_disk(more: bytes) -> bool:
    """Whether a member keeps its data on a disk, from the `more` of its claim."""
    return more[REPLICA_BYTES:].startswith(DURABLE)


_FAMILIES = {b"4": 4, b"6": 16}
"""What begins a second address, by its family, and how many bytes that has."""


def at_also(second: Address) -> bytes:
    """What `Claim.more` ends with where the member has a second address."""
    host = ip_address(second.host).packed
    family = next(family for family, size in _FAMILIES.items() if size == len(host))
    return family + host + second.port.to_bytes(2, "big")


@lru_cache(HOSTS)
def second_address(more: bytes) -> Address | None:
    """The address of the other family at which a member can be reached too, from the `more` of its
    claim.
    """
    said = more[REPLICA_BYTES:].removeprefix(DURABLE)
    size = _FAMILIES.get(said[:1], 0)
    host, port = said[1 : 1 + size], said[1 + size : 3 + size]
    if not size or len(port) < 2 or port == b"\0\0":
        return None
    return Address(canonical(host), int.from_bytes(port, "big"))


PAIRED = b"k"
"""What comes before the public key for pairs in `Claim.more`, which ends with it."""

PUBLIC_BYTES = 32


def in_pairs(public: bytes) -> bytes:
    """What `Claim.more` ends with where the member talks in pairs."""
    return PAIRED + public


@lru_cache(HOSTS)
def public_key(more: bytes) -> bytes:
    """The key with which others agree on one for their pair with a member, from the `more` of its
    claim. Empty where the member knows no pairs.
    """
    said = more[REPLICA_BYTES:].removeprefix(DURABLE)
    size = _FAMILIES.get(said[:1])
    said = said if size is None else said[3 + size :]
    public = said[1 : 1 + PUBLIC_BYTES]
    return public if said[:1] == PAIRED and len(public) == PUBLIC_BYTES else b""


UNSENT = b"u"
"""What follows the public key in the claim of a member that leaves before all others have its
data."""


def has_unsent(more: bytes) -> bool:
    """Return whether a member left with data that some other member may lack."""
    return more.endswith(in_pairs(public_key(more)) + UNSENT)


@lru_cache(HOSTS)
def replica_name(more: bytes) -> str:
    """The name of the replica under which a member writes, from the `more` of its claim."""
    return urlsafe_b64encode(more[:REPLICA_BYTES]).decode()


def is_copied(claim: Claim, me: Claim) -> bool:
    """Whether a claim is about another process than this one, which has our key."""
    return claim.key == me.key and claim.more[:REPLICA_BYTES] != me.more[:REPLICA_BYTES]


class Recipient(NamedTuple):
    """Where a datagram goes, and the name of the member that it is for. An empty name is for any
    member there: only a call to a join address has it.
    """

    address: Address
    name: str = ""
    key: bytes = b""
    """The member's public key for pairs, where this answers a datagram of a pair."""


# A named tuple's own constructor is a call in Python around this one.
new_recipient: Callable[[tuple[Address, str, bytes]], Recipient] = partial(tuple.__new__, Recipient)


class State(IntEnum):
    """What is believed of a member; the order is the order of claims."""

    ALIVE = 0
    SUSPECT = 1
    FAILED = 2
    LEFT = 3

    @property
    def running(self) -> bool:
        """Whether the member is taken to run: a suspect is, until its time to refute is up."""
        return self <= SUSPECT


ALIVE, SUSPECT, FAILED, LEFT = State
"""The states as names of this module, for the path of every datagram: `State.ALIVE` takes longer
than a call (Python 3.11).
"""


class Claim(NamedTuple):
    """One statement about one member, as it travels."""

    state: State
    name: str
    key: bytes
    """The member's public key."""
    address: Address
    epoch: int
    incarnation: int
    tags: TagPairs
    tags_hash: bytes = b""
    """The hash of the tags, when they are too large for a claim; else empty."""
    oldest: int = OLDEST
    """The oldest version of the protocol that the member speaks."""
    newest: int = PROTOCOL
    """The newest one."""
    more: bytes = b""
    """The name of the replica under which the member writes data, `REPLICA_BYTES` long, and then
    whether it has a disk, its second address, and what later versions say of it. All of it is
    passed on as it is.
    """
    signature: bytes = b""
    """The member's signature over the fields above; of `state`, only "has left" is signed."""
    accuser: str = ""
    """The member that says suspect or failed, or that forced this one to leave; else empty."""
    refused: bool = False
    """Whether the host of the suspect reported to the accuser that no process is at the port."""
    proof: bytes = b""
    """The accuser's signature."""

    def is_at(self, address: Address) -> bool:
        """Whether the member says that this is an address of it."""
        return address in (self.address, second_address(self.more))

    @property
    def order(self) -> tuple[int, int, State]:
        """The greater of two claims about one name is the newer one."""
        return self.epoch, self.incarnation, self.state


Destination = Claim | Recipient
"""The member that a datagram is for: a claim stands for the one that it is about."""


@dataclass(frozen=True, slots=True)
class Member:
    """What users see of a member. `rtt` is in seconds: measured, else estimated from coordinates,
    else None.
    """

    name: str
    id: str
    address: Address
    state: str
    incarnation: int
    tags: Mapping[str, str]
    rtt: float | None
    second_address: Address | None = None
    """One of the other family, at which the member can be reached too."""


def canonical(host: str | bytes) -> str:
    """An IP address in the one text that all members use for it. An IPv4 address within IPv6
    (`::ffff:10.0.0.5`) is the IPv4 address: Python's own text for it differs between versions.
    """
    address = ip_address(host)
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        address = address.ipv4_mapped
    return str(address)


_SPACES = " \u00a0\u1680\u2000-\u200a\u202f\u205f\u3000"
_NEVER = re.compile(
    "[\x00-\x1f\x7f-\x9f\u200e\u200f\u2028-\u202e\u2066-\u2069\ufeff\ud800-\udfff]"
    f"|^[{_SPACES}]|[{_SPACES}]$"
)
"""Controls, marks of the direction of writing, surrogates, and spaces at the ends.

A list of our own: what Python calls printable grows with its tables of Unicode, and a member must
not refuse a name that members on a newer Python have.
"""


def is_name(text: object) -> bool:
    """Whether `text` can name a member: without control characters and without spaces at the ends,
    at most 64 bytes of UTF-8.
    """
    if type(text) is not str or _NEVER.search(text):
        return False
    return 0 < len(text.encode()) <= MAX_NAME_BYTES


def tags_fit(tags: TagPairs) -> bool:
    """Whether a member can have these tags."""
    return len(tags) <= MAX_TAGS and _size(tags) <= MAX_TAGS_BYTES


def tags_ride(tags: TagPairs, most: int = RIDING_TAGS_BYTES) -> bool:
    """Whether these tags fit into a claim."""
    return len(tags) <= RIDING_TAGS and _size(tags) <= most


def _size(tags: TagPairs) -> int:
    return sum(len(key.encode()) + len(value.encode()) for key, value in tags)
