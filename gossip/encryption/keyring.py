"""The keyring: which secrets let members in, and who was expelled.

It is one value, signed by the member that made it, and each change makes another one. Of two, the
one that has all expulsions of the other and more wins, whatever the versions are: so whoever was
expelled on either side of a partition stays out. With the same ones, the greater version wins.

If each has one that the other lacks, somebody who was expelled may know either secret. Then whoever
sees both makes the next keyring: with all expulsions, the members that both name, and the secrets
of the greater one. It is *closed*: only members that it names get in, until the next secret.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Any, NamedTuple

import msgpack

from coterie.gossip.identity import (
    KEY_BYTES,
    SIGNATURE_BYTES,
    Identity,
    is_signed,
    member_id,
)

SECRET_BYTES = 32
SECRETS_MAX = 16
"""The most secrets that are valid at the same time."""


class Expulsion(NamedTuple):
    """Somebody is out, in this boot and all others."""

    member: bytes
    """The id of the member."""
    epoch: int
    """The boot in which it was expelled. A member with the same key may be expelled again."""


class Keyring(NamedTuple):
    """The valid secrets, the members that stay, and the expulsions. Version 0 is what a cluster
    begins with: the secret in the settings.
    """

    secrets: tuple[bytes, ...]
    version: int = 0
    author: bytes = b""
    """The public key of the member that made it."""
    stay: frozenset[bytes] = frozenset()
    """The ids of the members that were listed there."""
    out: frozenset[Expulsion] = frozenset()
    closed: bool = False
    """Whether only members that stay get in."""
    signature: bytes = b""

    @property
    def order(self) -> tuple[int, bytes, bytes]:
        """The greater of two with the same expulsions is the later one."""
        return self.version, self.author, self.signature

    def signed(self, identity: Identity) -> Keyring:
        """This keyring by the member with that identity."""
        mine = self._replace(author=identity.key)
        return mine._replace(signature=identity.sign(mine._said()))

    @property
    def is_genuine(self) -> bool:
        """Whether its author signed it, and was not expelled."""
        signed = is_signed(self.author, self._said(), self.signature)
        return signed and not is_in(self.author, self.out)

    def _said(self) -> bytes:
        data: bytes = msgpack.packb(("keyring", *self._items()))
        return data

    def _items(self) -> tuple[object, ...]:
        stay, out = sorted(self.stay), sorted(self.out)
        return self.secrets, self.version, self.author, stay, out, self.closed

    def encode(self) -> bytes:
        """The keyring as it travels, and is saved."""
        data: bytes = msgpack.packb((*self._items(), self.signature))
        return data

    @property
    def mark(self) -> int:
        """A number by which members notice that they have different ones."""
        if not self.version:
            return 0
        return int.from_bytes(blake2b(self.signature, digest_size=4).digest(), "big") or 1


def decode(data: bytes) -> Keyring:
    """What `Keyring.encode` made; `ValueError` for anything else."""
    try:
        secrets, version, author, stay, out, closed, signature = msgpack.unpackb(
            data, use_list=False
        )
        ring = Keyring(
            tuple(map(_secret, secrets)),
            version,
            author,
            frozenset(map(_bytes, stay)),
            frozenset(Expulsion(_bytes(member), _number(epoch)) for member, epoch in out),
            closed is True,
            signature,
        )
    except (TypeError, msgpack.UnpackException) as error:
        raise ValueError(str(error)) from None
    if not _number(version) or not 0 < len(secrets) <= SECRETS_MAX:
        raise ValueError("malformed")
    if len(_bytes(author)) != KEY_BYTES or len(_bytes(signature)) != SIGNATURE_BYTES:
        raise ValueError("malformed")
    return ring


def _bytes(value: Any) -> bytes:
    if type(value) is not bytes:
        raise ValueError("malformed")
    return value


def _number(value: Any) -> int:
    if type(value) is not int or not 0 <= value < 2**63:
        raise ValueError("malformed")
    return value


def _secret(value: Any) -> bytes:
    if len(_bytes(value)) != SECRET_BYTES:
        raise ValueError("malformed")
    return _bytes(value)


def is_in(key: bytes, out: frozenset[Expulsion]) -> bool:
    """Whether the member with this public key is among the expelled."""
    return any(expulsion.member == member_id(key) for expulsion in out)


def later(own: Keyring, other: Keyring, me: Identity) -> Keyring:
    """The one that counts where a member has `own` and hears of the `other`. `me` signs a new one
    if both have expelled somebody.
    """
    if own.out == other.out:
        return max(own, other, key=lambda ring: ring.order)
    more, lacking = other.out - own.out, own.out - other.out
    if not more or is_in(other.author, lacking):
        return own
    if not lacking or is_in(own.author, more):
        return other
    greater = max(own, other, key=lambda ring: ring.order)
    both = greater._replace(
        version=greater.version + 1, stay=own.stay & other.stay, out=own.out | other.out,
        closed=True,
    )  # fmt: skip
    return both.signed(me)
