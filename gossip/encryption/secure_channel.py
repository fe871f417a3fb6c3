"""Holds the keys with which a member encrypts and decrypts datagrams.

Members that know each other use pairwise session keys (see `sessions.py`). The join key serves only
for the first contact.

Version 0 of the keyring has only the configured secret, and is never saved.

A removed secret remains usable for one day, but only for join requests from members the keyring
lists. This lets a member that missed the change return.

After a restart, the saved keyring is used if the configured secret is one of its current or removed
secrets. Any other secret is assumed to belong to a different cluster, and starts a new keyring. The
previous keyring is retained for one day, in case the configuration is reverted.
"""

from collections.abc import Callable
from typing import NamedTuple

import msgpack

from coterie.crdt import CrdtError
from coterie.gossip.identity import member_id
from coterie.gossip.timing import SECOND
from coterie.gossip.wire.envelope import (
    JOIN_FORM,
    NONCE_BYTES,
    Cipher,
    derive_join_key,
    generate_nonce,
)

from .keyring import Keyring, decode
from .sessions import SessionTable

DAY = 24 * 3600 * SECOND

MAX_REMOVED_SECRETS = 16
"""Maximum number of removed secrets to remember. The oldest are forgotten first."""


class SavedKeyring(NamedTuple):
    """A keyring as stored on disk, with its removed secrets."""

    retired_at: int
    """The wall-clock time at which the keyring went out of use, or 0 if it is current."""
    ring: Keyring
    removed: tuple[tuple[bytes, int], ...]

    def has_secret(self, secret: bytes) -> bool:
        """Return whether `secret` is a current or removed secret of this keyring."""
        return secret in self.ring.secrets or secret in dict(self.removed)


def _decode_saved(record: bytes) -> list[SavedKeyring]:
    try:
        keyrings = []
        for retired_at, ring, removals in msgpack.unpackb(record, use_list=False):
            removed = tuple((bytes(secret), int(removed_at)) for secret, removed_at in removals)
            keyrings.append(SavedKeyring(int(retired_at), decode(ring), removed))
        return keyrings
    except (TypeError, ValueError, msgpack.UnpackException) as error:
        raise CrdtError(f"malformed keyring record: {error}") from None


class SecureChannel:
    """This member's keyring, join keys and sessions."""

    def __init__(
        self,
        secret: bytes,
        entropy: Callable[[int], bytes],
        wall: Callable[[], int],
        saved: bytes | None = None,
    ) -> None:
        """Select the keyring for `secret` from `saved`, the record of the previous run."""
        self.sessions = SessionTable(entropy)
        self._entropy = entropy
        self._wall = wall
        self._cipher = Cipher()
        self._join_key_turn = 0
        self._former: list[SavedKeyring] = []
        """Saved keyrings that do not match the configured secret."""
        self.secret = secret
        """The configured secret, unless `inherit` or `change_secret` has replaced it."""
        self.removed: dict[bytes, int] = {}
        """The removed secrets, each with the wall-clock time of its removal."""
        self._use(Keyring((secret,)))
        keyrings = [] if saved is None else _decode_saved(saved)
        recent = [old for old in keyrings if not old.retired_at or wall() - old.retired_at < DAY]
        matching = next((old for old in recent if old.has_secret(secret)), None)
        if matching is not None:
            self.removed = dict(matching.removed)
            self._use(matching.ring)
        self._former = [
            old._replace(retired_at=old.retired_at or wall()) for old in recent if old != matching
        ]

    def saved(self) -> bytes:
        """Return the record to persist for the next run."""
        keyrings = self._former[:1]
        if self.ring.version:
            keyrings.insert(0, SavedKeyring(0, self.ring, tuple(self.removed.items())))
        fields = [(retired_at, ring.encode(), removed) for retired_at, ring, removed in keyrings]
        data: bytes = msgpack.packb(fields)
        return data

    def inherit(self, saved: bytes) -> bool:
        """Switch to the current keyring in `saved` if it is newer, and return whether it was.

        `saved` is the keyring record of a trusted process on this host, such as the parent process.
        """
        for retired_at, ring, removed in _decode_saved(saved):
            if not retired_at and ring.version > self.ring.version:
                self.removed = dict(removed)
                self._use(ring)
                # The keyring does not list a new member, so a removed secret would not admit it.
                if self.secret not in ring.secrets:
                    self.secret = ring.secrets[0]
                return True
        return False

    def change_secret(self, secret: bytes) -> None:
        """Replace the keyring with a new one that contains only `secret`."""
        self.secret = secret
        self.removed = {}
        self._use(Keyring((secret,)))

    def _use(self, ring: Keyring) -> None:
        self.ring = ring
        self.fingerprint = ring.fingerprint
        self._keys = dict.fromkeys(map(derive_join_key, ring.secrets))
        """The join keys of the valid secrets."""

    def change(self, ring: Keyring) -> None:
        """Switch to `ring`, and remember the secrets it removes."""
        removed = self.removed | dict.fromkeys(self.ring.secrets, self._wall())
        retained = [(secret, at) for secret, at in removed.items() if secret not in ring.secrets]
        self.removed = dict(retained[-MAX_REMOVED_SECRETS:])
        self._use(ring)

    @property
    def has_keyring_changed(self) -> bool:
        """Whether the cluster's secrets have ever been changed at run time."""
        return self.ring.version > 0

    def admits(self, key: bytes, member: bytes) -> bool:
        """Return whether to admit the public key `member`, which presented the join key `key`."""
        is_listed = member_id(member) in self.ring.members
        return is_listed or (key in self._keys and not self.ring.closed)

    def has_shown_secret(self, public: bytes) -> bool:
        """Return whether the session with `public` began with a secret that admits new members."""
        has_valid_key = bool(public) and self.sessions.session_for(public).join_key in self._keys
        return has_valid_key and not self.ring.closed

    def join_keys(self) -> list[bytes]:
        """Return the join keys to try for decryption, including those removed in the last day."""
        if not self.removed:
            return list(self._keys)
        now = self._wall()
        removed = [derive_join_key(secret) for secret, at in self.removed.items() if now - at < DAY]
        return [*self._keys, *removed]

    def next_join_key(self) -> bytes:
        """Return the next join key in turn, because the recipient may know only some secrets."""
        keys = list(self._keys)
        removed_at = self.removed.get(self.secret)
        if removed_at is not None and self._wall() - removed_at < DAY:
            # After concurrent changes, the removed secret may be the only one that both sides know.
            keys.append(derive_join_key(self.secret))
        self._join_key_turn += 1
        return keys[self._join_key_turn % len(keys)]

    def encrypt_join(self, plain: bytes) -> bytes:
        """Return a datagram that contains `plain`, encrypted with a join key."""
        key = self.next_join_key()
        nonce = generate_nonce(self._entropy, key, plain, NONCE_BYTES)
        return JOIN_FORM + nonce + self._cipher.seal(plain, JOIN_FORM, nonce, key)

    def decrypt_join(self, datagram: bytes) -> tuple[bytes, bytes]:
        """Return the plaintext and the join key that decrypted it, or raise `Dropped`."""
        return self._cipher.open_with_any_key(datagram, JOIN_FORM, self.join_keys)
