"""The channel: seals what this member says, and opens what others say to it.

Members that know each other talk in pairs. A secret seals calls alone: what a member says where it
knows nobody yet. Members of release 0.2.0 know no pairs, so with them, it seals everything, until
the first change of the keyring.

A removed secret opens one thing more, for a day: calls of members that the keyring names. They have
missed the change.

*After a restart*, the keyring counts if it knows the secret in the settings, valid or removed. Any
other secret is that of another cluster, and begins a keyring; the former one is kept for a day, for
settings that are put back.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import msgpack

from coterie.crdt import CrdtError
from coterie.gossip.identity import member_id
from coterie.gossip.timing import SECOND
from coterie.gossip.wire.envelope import CALL, NONCE_BYTES, Cipher, call_key, drawn_nonce

from .keyring import Keyring, decode
from .sessions import Pairs

DAY = 24 * 3600 * SECOND

REMOVED_MAX = 16
"""The most removed secrets that are remembered, the latest ones."""


class State(NamedTuple):
    """A keyring as it is saved."""

    at: int
    """When it stopped to count, or 0."""
    ring: Keyring
    removed: tuple[tuple[bytes, int], ...]

    def knows(self, secret: bytes) -> bool:
        """Whether this secret is or was one of the cluster."""
        return secret in self.ring.secrets or secret in dict(self.removed)


def _decoded(saved: bytes) -> list[State]:
    try:
        return [
            State(int(at), decode(ring), tuple((bytes(each), int(when)) for each, when in removed))
            for at, ring, removed in msgpack.unpackb(saved, use_list=False)
        ]
    except (TypeError, ValueError, msgpack.UnpackException) as error:
        raise CrdtError(f"malformed record of the keyring: {error}") from None


class Channel:
    """The keys of this member."""

    def __init__(
        self,
        secret: bytes,
        entropy: Callable[[int], bytes],
        wall: Callable[[], int],
        saved: bytes | None = None,
    ) -> None:
        """`saved` is what an earlier run has kept."""
        self.pairs = Pairs(entropy)
        self._entropy = entropy
        self._wall = wall
        self._cipher = Cipher()
        self._turn = 0
        self._former: list[State] = []
        """What counted in an earlier run, if it does not now."""
        self.secret = secret
        """The one in the settings when this member started."""
        self.removed: dict[bytes, int] = {}
        """The secrets that were removed, each with the time."""
        self._use(Keyring((secret,)))
        states = [] if saved is None else _decoded(saved)
        fresh = [state for state in states if not state.at or wall() - state.at < DAY]
        known = next((state for state in fresh if state.knows(secret)), None)
        if known is not None:
            self.removed = dict(known.removed)
            self._use(known.ring)
        self._former = [state._replace(at=state.at or wall()) for state in fresh if state != known]

    def saved(self) -> bytes:
        """What the next run has to know."""
        now = [State(0, self.ring, tuple(self.removed.items()))] if self.ring.version else []
        states = [(at, ring.encode(), removed) for at, ring, removed in (*now, *self._former[:1])]
        data: bytes = msgpack.packb(states)
        return data

    def change_secret(self, secret: bytes) -> None:
        """Begin anew with this secret: no other one counts."""
        self.secret, self.removed = secret, {}
        self._use(Keyring((secret,)))

    def _use(self, ring: Keyring) -> None:
        self.ring = ring
        self.mark = ring.mark
        self._keys = dict.fromkeys(map(call_key, ring.secrets))
        """Those of the valid secrets."""

    def change(self, ring: Keyring) -> None:
        """Another keyring counts from now on."""
        removed = self.removed | dict.fromkeys(self.ring.secrets, self._wall())
        left = [(each, at) for each, at in removed.items() if each not in ring.secrets]
        self.removed = dict(left[-REMOVED_MAX:])
        self._use(ring)

    @property
    def speaks_2(self) -> bool:
        """Whether members of release 0.2.0 are still talked to."""
        return not self.ring.version

    def lets_in(self, key: bytes, member: bytes) -> bool:
        """Whether the member with this public key gets in by the key of a call."""
        named = member_id(member) in self.ring.stay
        return named or (key in self._keys and not self.ring.closed)

    def has_shown_secret(self, public: bytes) -> bool:
        """Whether the member with this key has introduced itself with a secret that lets anybody
        in now.
        """
        shown = bool(public) and self.pairs.to(public).call_key in self._keys
        return shown and not self.ring.closed

    def call_keys(self) -> list[bytes]:
        """The keys that open calls."""
        if not self.removed:
            return [*self._keys]
        now = self._wall()
        removed = [call_key(each) for each, at in self.removed.items() if now - at < DAY]
        return [*self._keys, *removed]

    def next_call_key(self) -> bytes:
        """The key of the next call: one member may know this secret, and another one that."""
        keys, own = [*self._keys], self.removed.get(self.secret)
        if own is not None and self._wall() - own < DAY:
            # After changes on two sides, both may know only that.
            keys.append(call_key(self.secret))
        self._turn += 1
        return keys[self._turn % len(keys)]

    def seal_call(self, plain: bytes) -> bytes:
        """The datagram that says this to whoever has the secret."""
        key = self.next_call_key()
        nonce = drawn_nonce(self._entropy, key, plain, NONCE_BYTES)
        return CALL + nonce + self._cipher.seal(plain, CALL, nonce, key)

    def open_call(self, datagram: bytes) -> tuple[bytes, bytes]:
        """What somebody says who has a secret, and the key that it is sealed with; `Dropped` for
        any other datagram.
        """
        return self._cipher.open_call(datagram, CALL, self.call_keys)
