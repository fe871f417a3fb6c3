"""Represents a keyring, and decides which of two keyrings wins.

A keyring is an immutable value, signed by the member that created it. Every change creates a new
keyring. When two keyrings meet, the winner is the keyring whose expulsions are a strict superset of
the other's, regardless of version. A member expelled on either side of a partition therefore stays
expelled. If the expulsions are equal, the higher version wins.

If each keyring has an expulsion the other does not, an expelled member may know the secrets of
either. The member that sees both then creates a merged keyring, with the union of the expulsions,
the intersection of the members, and the secrets of the higher version. The merged keyring is
closed.
"""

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
MAX_SECRETS = 16
"""Maximum number of secrets that are valid at the same time. The API refuses to add a further
secret, and a merge keeps the secrets of only one keyring.
"""


class Expulsion(NamedTuple):
    """Records that a member was expelled. The expulsion applies to all of its epochs."""

    member: bytes
    """The member's ID."""
    epoch: int
    """The member's epoch when it was expelled. This distinguishes repeated expulsions."""


class Keyring(NamedTuple):
    """The valid secrets, the admitted members and the expulsions.

    A cluster starts with version 0, which contains only the configured secret.
    """

    secrets: tuple[bytes, ...]
    version: int = 0
    author: bytes = b""
    """The public key of the member that created this keyring."""
    members: frozenset[bytes] = frozenset()
    """The IDs of the members the author knew and did not expel."""
    expulsions: frozenset[Expulsion] = frozenset()
    closed: bool = False
    """Whether only the members in `members` are admitted."""
    signature: bytes = b""

    @property
    def order(self) -> tuple[int, bytes, bytes]:
        """The sort key that decides between keyrings with the same expulsions."""
        return self.version, self.author, self.signature

    def signed(self, identity: Identity) -> Keyring:
        """Return a copy authored and signed by `identity`."""
        unsigned = self._replace(author=identity.key)
        return unsigned._replace(signature=identity.sign(unsigned._signed_bytes()))

    @property
    def is_authentic(self) -> bool:
        """Whether the signature is valid and the keyring does not expel its own author."""
        is_valid = is_signed(self.author, self._signed_bytes(), self.signature)
        return is_valid and not is_expelled(self.author, self.expulsions)

    def _signed_bytes(self) -> bytes:
        data: bytes = msgpack.packb(("keyring", *self._fields_to_encode()))
        return data

    def _fields_to_encode(self) -> tuple[object, ...]:
        members = sorted(self.members)
        expulsions = sorted(self.expulsions)
        return self.secrets, self.version, self.author, members, expulsions, self.closed

    def encode(self) -> bytes:
        """Serialize the keyring for the wire and the disk."""
        data: bytes = msgpack.packb((*self._fields_to_encode(), self.signature))
        return data

    @property
    def fingerprint(self) -> int:
        """A short fingerprint by which members detect that their keyrings differ."""
        if not self.version:
            return 0
        return int.from_bytes(blake2b(self.signature, digest_size=4).digest(), "big") or 1


def decode(data: bytes) -> Keyring:
    """Parse the output of `Keyring.encode`. Raise `ValueError` if `data` is malformed."""
    try:
        secrets, version, author, members, expulsions, closed, signature = msgpack.unpackb(
            data, use_list=False
        )
        ring = Keyring(
            tuple(map(_secret, secrets)),
            version,
            author,
            frozenset(map(_bytes, members)),
            frozenset(Expulsion(_bytes(member), _number(epoch)) for member, epoch in expulsions),
            closed is True,
            signature,
        )
    except (TypeError, msgpack.UnpackException) as error:
        raise ValueError(str(error)) from None
    if not _number(version) or not 0 < len(secrets) <= MAX_SECRETS:
        raise ValueError(f"a keyring must have a positive version and 1 to {MAX_SECRETS} secrets")
    if len(_bytes(author)) != KEY_BYTES or len(_bytes(signature)) != SIGNATURE_BYTES:
        raise ValueError("the author key or the signature of the keyring has an invalid length")
    return ring


def _bytes(value: Any) -> bytes:
    if type(value) is not bytes:
        raise ValueError(f"invalid keyring field: expected bytes, got {type(value).__name__}")
    return value


def _number(value: Any) -> int:
    if type(value) is not int or not 0 <= value < 2**63:
        raise ValueError("invalid keyring field: expected a non-negative 63-bit integer")
    return value


def _secret(value: Any) -> bytes:
    if len(_bytes(value)) != SECRET_BYTES:
        raise ValueError(f"a secret must be {SECRET_BYTES} bytes long, got {len(value)}")
    return _bytes(value)


def is_expelled(key: bytes, expulsions: frozenset[Expulsion]) -> bool:
    """Return whether `expulsions` contains the member with the public key `key`."""
    return any(expulsion.member == member_id(key) for expulsion in expulsions)


def merge_keyrings(own: Keyring, other: Keyring, identity: Identity) -> Keyring:
    """Return the keyring that a member with `own` must use after receiving `other`.

    If each has an expulsion the other does not, `identity` signs a new, closed keyring.
    """
    if own.expulsions == other.expulsions:
        return max(own, other, key=lambda ring: ring.order)
    only_other = other.expulsions - own.expulsions
    only_own = own.expulsions - other.expulsions
    # A keyring cannot win if the opposing keyring expelled its author.
    if not only_other or is_expelled(other.author, only_own):
        return own
    if not only_own or is_expelled(own.author, only_other):
        return other
    newer = max(own, other, key=lambda ring: ring.order)
    merged = newer._replace(
        version=newer.version + 1,
        members=own.members & other.members,
        expulsions=own.expulsions | other.expulsions,
        closed=True,
    )
    return merged.signed(identity)
