"""What members of version 1 of the protocol (coterie 0.1.0) are told.

They cannot read the datagrams of this version, and drop them without a word. So a member that finds
no other one also calls in their language, under a name that says what is wrong: that name is in
their logs and their lists of members, until the caller leaves again. Any answer tells this side.

The data of both stays apart: no message with data is ever sent or read here.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from typing import Any

import msgpack
from nacl.signing import SigningKey

from coterie.gossip.identity import SEED_BYTES, packed
from coterie.gossip.member import MAX_NAME_BYTES, Address, State

from .envelope import NONCE_BYTES, Sealer, nonce_of

VERSION_1 = b"\x01"
MARK_AT = NONCE_BYTES - 8
"""The end of a nonce marks the datagrams made here: members of this version pass over them."""

NOTICE = " needs newer members: see Upgrading"
"""The end of the name that members of version 1 see."""


class Version1:
    """Datagrams for members of version 1 with the same secret."""

    def __init__(
        self, name: str, epoch: int, secret: bytes, entropy: Callable[[int], bytes]
    ) -> None:
        """`secret` as version 1 uses it: the bytes of the text."""
        self._sealer = Sealer(secret, entropy, VERSION_1, _marked)
        self._signing = SigningKey(entropy(SEED_BYTES))
        short = name.encode()[: MAX_NAME_BYTES - len(NOTICE)].decode(errors="ignore").rstrip()
        self._name, self._epoch = short + NOTICE, epoch

    def join(self, me: Address) -> bytes:
        """A call from this address."""
        return self._datagram(5, self._claim(State.ALIVE, me), 0)

    def leave(self, me: Address) -> bytes:
        """The news that the caller has left."""
        return self._datagram(4, [self._claim(State.LEFT, me)])

    def _datagram(self, *frame: Any) -> bytes:
        return self._sealer.seal(msgpack.packb([self._name, self._epoch, frame]))

    def _claim(self, state: State, me: Address) -> list[Any]:
        key = bytes(self._signing.verify_key)
        subject = (self._name, key)
        left = state is State.LEFT
        record = ("record", *subject, *me, self._epoch, 0, (), b"", left)
        signature = bytes(self._signing.sign(msgpack.packb(record)).signature)
        where = (packed(me.host), me.port)
        return [int(state), *subject, *where, self._epoch, 0, [], b"", signature, "", False, b""]


def is_notice(datagram: bytes) -> bool:
    """Whether a datagram of version 1 was made here, by a member with any secret."""
    nonce = nonce_of(datagram)
    return nonce == _marked(nonce)


def _marked(nonce: bytes) -> bytes:
    begin = nonce[:MARK_AT]
    return begin + blake2b(begin, digest_size=8, person=b"coterie notice").digest()
