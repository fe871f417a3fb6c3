"""Rotates the X25519 key from which a member's session keys are derived."""

from coterie.gossip.encryption.secure_channel import SecureChannel
from coterie.gossip.member import encode_session_key, public_key
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.timing import SECOND

KEY_ROTATION_INTERVAL_NS = 6 * 3600 * SECOND
"""Maximum lifetime of a member's X25519 key. Only the two newest keys are kept, so an attacker who
compromises the host cannot decrypt older traffic (forward secrecy).
"""

MIN_ROTATION_INTERVAL_NS = 10 * SECOND
"""Minimum time between two rotations."""


class KeyRotation:
    """Replaces the key periodically, which provides forward secrecy."""

    def __init__(self, shared: PeerContext, channel: SecureChannel) -> None:
        self._membership = shared.membership
        self._timers = shared.timers.scope(KeyRotation)
        self._random = shared.random.stream("keys")
        self._channel = channel
        self._next_rotation_allowed_at = 0

    def start(self, now: int) -> None:
        """Schedule the first rotation."""
        self._timers.set("rotate", now + self._key_lifetime(), self.rotate)

    def rotated_extensions(self, now: int) -> bytes:
        """Rotate the key, unless it was rotated recently, and return the new `Claim.extensions`.

        The key is rotated periodically, and also after this member has been declared failed or
        suspected many times: it may have been resumed from a VM snapshot, and would then reuse
        sequence numbers.
        """
        extensions = self._membership.me.extensions
        if now < self._next_rotation_allowed_at:
            # Only two keys are kept, so rapid rotation would break sessions that are in use.
            return extensions
        self._next_rotation_allowed_at = now + MIN_ROTATION_INTERVAL_NS
        self._timers.set("rotate", now + self._key_lifetime(), self.rotate)
        previous = encode_session_key(public_key(extensions))
        return extensions.replace(previous, encode_session_key(self._channel.sessions.renew()))

    def _key_lifetime(self) -> int:
        """Return a jittered lifetime, so members that start together do not rotate together."""
        return KEY_ROTATION_INTERVAL_NS - self._random.randrange(KEY_ROTATION_INTERVAL_NS // 6)

    def rotate(self, now: int) -> None:
        self._membership.set_extensions(self.rotated_extensions(now))
