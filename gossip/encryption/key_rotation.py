"""Rotates the X25519 key from which a member's session keys are derived."""

from __future__ import annotations

from coterie.gossip.encryption.secure_channel import Channel
from coterie.gossip.member import (
    in_pairs,
)
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import SECOND

RENEW_AFTER = 6 * 3600 * SECOND
"""How long a member talks under one key. Who takes its machine reads what was sealed with its last
two, and nothing before."""

RENEW_ONCE_IN = 10 * SECOND
"""The least time between two renewals."""


class KeyRotation:
    """Replaces the key periodically, which provides forward secrecy."""

    def __init__(self, shared: Shared, channel: Channel) -> None:
        self._membership = shared.membership
        self._timers = shared.timers.scope(KeyRotation)
        self._random = shared.random.stream("keys")
        self._channel = channel
        self._keep_key_until = 0

    def start(self, now: int) -> None:
        """Schedule the first rotation."""
        self._timers.set("renew key", now + self._key_lives(), self.rotate)

    def renewed(self, now: int) -> bytes:
        """What our claim ends with under another key. That is made now and then, and when this
        member was declared failed: it may go on from a snapshot, and say something else under the
        same numbers.
        """
        more = self._membership.me.more
        if now < self._keep_key_until:
            return more  # only the latest two keys open datagrams
        self._keep_key_until = now + RENEW_ONCE_IN
        self._timers.set("renew key", now + self._key_lives(), self.rotate)
        former = len(in_pairs(self._channel.pairs.public))
        return more[:-former] + in_pairs(self._channel.pairs.renew())

    def _key_lives(self) -> int:
        """How long our key is used: members that start together do not renew theirs together."""
        return RENEW_AFTER - self._random.randrange(RENEW_AFTER // 6)

    def rotate(self, now: int) -> None:
        self._membership.rekey(self.renewed(now))
