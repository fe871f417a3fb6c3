"""Warns members that speak protocol version 1 (coterie 0.1.0) that they need an upgrade.

Those members silently drop datagrams of the current version. A member that finds no other member
therefore also sends join requests in version 1, under a name that describes the problem. The name
appears in the old members' logs and member lists until the sender leaves again. Any response shows
the sender that an old member is there.

No data is exchanged, because this module never sends or reads data messages.
"""

from __future__ import annotations

from collections.abc import Callable
from hashlib import blake2b
from typing import Any

import msgpack
from nacl.signing import SigningKey

from coterie.gossip.identity import SEED_BYTES, pack_ip
from coterie.gossip.member import MAX_NAME_BYTES, Address, State

from .envelope import NONCE_BYTES, Sealer, nonce_of

VERSION_1 = b"\x01"
MARKER_OFFSET = NONCE_BYTES - 8
"""The last bytes of the nonce mark datagrams from this module, so current members skip them."""

NAME_SUFFIX = " needs newer members: see Upgrading"
"""Appended to the member name that version 1 members see."""


class Version1:
    """Builds datagrams for version 1 members. `secret` is the configured text, encoded as bytes."""

    def __init__(
        self, name: str, epoch: int, secret: bytes, entropy: Callable[[int], bytes]
    ) -> None:
        self._sealer = Sealer(secret, entropy, VERSION_1, _marked)
        self._signing = SigningKey(entropy(SEED_BYTES))
        short = name.encode()[: MAX_NAME_BYTES - len(NAME_SUFFIX)].decode(errors="ignore").rstrip()
        self._name, self._epoch = short + NAME_SUFFIX, epoch

    def join(self, me: Address) -> bytes:
        """Return a join request that advertises the address `me`."""
        return self._datagram(5, self._claim(State.ALIVE, me), 0)

    def leave(self, me: Address) -> bytes:
        """Return a datagram that announces that the placeholder member has left."""
        return self._datagram(4, [self._claim(State.LEFT, me)])

    def _datagram(self, *frame: Any) -> bytes:
        return self._sealer.seal(msgpack.packb([self._name, self._epoch, frame]))

    def _claim(self, state: State, me: Address) -> list[Any]:
        key = bytes(self._signing.verify_key)
        subject = (self._name, key)
        left = state is State.LEFT
        record = ("record", *subject, *me, self._epoch, 0, (), b"", left)
        signature = bytes(self._signing.sign(msgpack.packb(record)).signature)
        where = (pack_ip(me.host), me.port)
        return [int(state), *subject, *where, self._epoch, 0, [], b"", signature, "", False, b""]


def is_notice(datagram: bytes) -> bool:
    """Return whether a version 1 datagram was built by this module, with any secret."""
    nonce = nonce_of(datagram)
    return nonce == _marked(nonce)


def _marked(nonce: bytes) -> bytes:
    prefix = nonce[:MARKER_OFFSET]
    return prefix + blake2b(prefix, digest_size=8, person=b"coterie notice").digest()
