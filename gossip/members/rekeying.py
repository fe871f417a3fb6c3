"""Decides which accusations make a member rotate its X25519 key.

Besides its identity key, a member has an X25519 key, whose public half is in the `extensions` of
its claim. Each pair of members derives its session keys from the two X25519 keys.

A member that is resumed from a VM snapshot reuses the sequence numbers of its sessions. Other
members drop its datagrams as replays, including any refutation, and declare it failed. A member
that learns of its own failure therefore rotates its X25519 key. The hook `extensions_after_failure`
does so, and returns the local extensions with the new public key. Shortly after a rotation, the
hook returns the extensions unchanged.
"""

from coterie.gossip.member import Claim, State, public_key

MAX_INCARNATIONS_PER_KEY = 8
"""A member that is still suspected after this many incarnations rotates its X25519 key.

Suppose that A is resumed from a VM snapshot, so that B drops its datagrams as replays. If A has a
newer session with C, its refutations reach B through C, and A is never declared failed.
"""


class Rekeying:
    """Remembers since when the local member has had its current X25519 key."""

    def __init__(self) -> None:
        self._key_incarnation = 0
        """The incarnation in which the current X25519 key was announced."""

    def on_announced(self, previous: Claim, me: Claim) -> None:
        """Record that `me` replaces the `previous` local claim."""
        if public_key(me.extensions) != public_key(previous.extensions):
            self._key_incarnation = me.incarnation

    def suggests_lost_sessions(self, accusation: Claim) -> bool:
        """Return whether the refutation of `accusation` needs a new key."""
        incarnations_with_key = accusation.incarnation - self._key_incarnation
        return not accusation.state.running or incarnations_with_key >= MAX_INCARNATIONS_PER_KEY

    def has_failed_with_current_key(self, stale: Claim, me: Claim) -> bool:
        """Return whether `stale` declared this process failed while it had its current key."""
        is_this_process = stale.key == me.key and stale.epoch == me.epoch
        had_current_key = is_this_process and stale.incarnation >= self._key_incarnation
        return had_current_key and not stale.state.running and me.state is State.ALIVE
