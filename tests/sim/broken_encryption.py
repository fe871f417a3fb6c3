"""Mutants of replay protection, secrets and expulsion. See `mutants`.

Unit tests catch all of these mutants. The defects only show when an attacker has stolen a secret or
replays datagrams.
"""

from collections.abc import Collection
from typing import Any

from coterie.gossip.encryption import keyring, keyring_sync, sessions
from coterie.gossip.encryption.key_rotation import KeyRotation
from coterie.gossip.encryption.keyring import Keyring
from coterie.gossip.encryption.keyring_sync import KeyringSync
from coterie.gossip.encryption.secure_channel import SecureChannel
from coterie.gossip.encryption.sessions import Session, SessionTable
from coterie.gossip.identity import Identity
from coterie.gossip.inbound.inbox import Inbox
from coterie.gossip.member import Origin, Recipient
from coterie.gossip.members.membership import Membership
from coterie.gossip.outbox import Outbox
from coterie.gossip.wire.messages import Join, decode_datagram


def skips_replay_check(patch: Any) -> None:
    """Accept a session datagram every time it arrives."""
    patch.setattr(Session, "is_new", lambda self, number: True)


def advances_replay_window_before_decrypting(patch: Any) -> None:
    """Mark a sequence number as used before the datagram has been authenticated."""
    original = Session.is_new

    def is_new(self: Session, number: int) -> bool:
        new = original(self, number)
        if new:
            self.highest_received = max(self.highest_received, number)
            self.received_bitmap |= 1 << self.highest_received - number
        return new

    patch.setattr(Session, "is_new", is_new)


def join_request_alone_adds_member(patch: Any) -> None:
    """Add the sender of a join request to the member table without a handshake."""
    original = Inbox._open_join

    def open_join(self: Inbox, datagram: bytes, source: Any, now: int) -> Any:
        plain, _ = self._channel.decrypt_join(datagram)
        for message in decode_datagram(plain).messages:
            if isinstance(message, Join):
                self._membership.apply(message.claim, now)
        return original(self, datagram, source, now)

    patch.setattr(Inbox, "_open_join", open_join)


def accepts_messages_outside_a_session(patch: Any) -> None:
    """Handle every message that is encrypted with the join key."""
    original = Inbox._open_join

    def open_join(self: Inbox, datagram: bytes, source: Any, now: int) -> None:
        decoded = decode_datagram(self._channel.decrypt_join(datagram)[0])
        if any(isinstance(message, Join) for message in decoded.messages):
            original(self, datagram, source, now)
        else:
            origin = Origin(decoded.sender, decoded.epoch, Recipient(source, decoded.sender))
            self._dispatcher.dispatch(decoded, origin, now, defer_data=False)

    patch.setattr(Inbox, "_open_join", open_join)


def accepts_keyring_from_expelled_member(patch: Any) -> None:
    """Accept a keyring whose author has been expelled."""
    patch.setattr(keyring, "is_expelled", lambda key, out: False)


def accepts_keyring_from_unknown_author(patch: Any) -> None:
    """Accept a keyring regardless of its author."""
    patch.setattr(KeyringSync, "_is_known_author", lambda self, author: True)


def keyring_version_outranks_expulsions(patch: Any) -> None:
    """Prefer the keyring with the higher version, regardless of expulsions."""
    patch.setattr(
        keyring_sync,
        "merge_keyrings",
        lambda own, other, me: max(own, other, key=lambda k: k.order),
    )


def keeps_own_keyring_on_version_tie(patch: Any) -> None:
    """Keep the local keyring when two keyrings have the same version."""
    original = keyring.merge_keyrings

    def later(own: Keyring, other: Keyring, me: Identity) -> Keyring:
        same = (own.expulsions, own.version) == (other.expulsions, other.version)
        return own if same else original(own, other, me)

    patch.setattr(keyring_sync, "merge_keyrings", later)


def does_not_merge_expulsions(patch: Any) -> None:
    """Pick one keyring instead of merging when both sides of a partition have expelled a member."""
    original = keyring.merge_keyrings

    def later(own: Keyring, other: Keyring, me: Identity) -> Keyring:
        winner = original(own, other, me)
        return winner if winner in (own, other) else max(own, other, key=lambda k: k.order)

    patch.setattr(keyring_sync, "merge_keyrings", later)


def merged_keyring_stays_open(patch: Any) -> None:
    """Admit any holder of a secret after both sides of a partition have expelled a member."""
    original = keyring.merge_keyrings

    def later(own: Keyring, other: Keyring, me: Identity) -> Keyring:
        winner = original(own, other, me)
        return winner if winner in (own, other) else winner._replace(closed=False).signed(me)

    patch.setattr(keyring_sync, "merge_keyrings", later)


def keeps_expelled_members(patch: Any) -> None:
    """Keep the members that a new keyring does not list."""
    patch.setattr(SessionTable, "close_all_except", lambda self, stay: None)
    patch.setattr(Membership, "expel", lambda self, claim, now: None)


def forgets_replay_windows_of_expelled_members(patch: Any) -> None:
    """Forget the sessions of an expelled member, so that its datagrams can be replayed."""

    def shut_others(self: SessionTable, stay: Collection[bytes]) -> None:
        self._forget([pair for pair in self._sessions.values() if pair.remote_public not in stay])

    patch.setattr(SessionTable, "close_all_except", shut_others)


def accepts_claims_regardless_of_keyring(patch: Any) -> None:
    """Accept all claims from a sender that has a different keyring."""
    patch.setattr(KeyringSync, "_accepts_claim", lambda self, claim, sender, epoch: True)


def removed_secrets_are_forgotten(patch: Any) -> None:
    """Forget removed secrets, which locks out any member that missed a rotation."""
    patch.setattr(SecureChannel, "join_keys", lambda self: [*self._keys])


def removed_secrets_admit_anyone(patch: Any) -> None:
    """Let a removed secret admit members that the keyring does not list."""
    patch.setattr(SecureChannel, "admits", lambda self, key, member: True)


def never_rotates_session_key(patch: Any) -> None:
    """Never rotate the key, so that a member resumed from a snapshot reuses sequence numbers."""
    patch.setattr(
        KeyRotation, "rotated_extensions", lambda self, now: self._membership.me.extensions
    )


def accepts_replies_from_expelled_members(patch: Any) -> None:
    """Accept an expelled member's replies to the datagrams sent to it."""
    patch.setattr(Outbox, "_may_skip_introduction", lambda self, name: True)


def both_directions_have_one_key(patch: Any) -> None:
    """Use the same key in both directions, which allows reflection attacks."""
    original = sessions._direction

    def direction(shared: bytes, sender: bytes, receiver: bytes) -> tuple[bytes, bytes]:
        return original(shared, *sorted((sender, receiver)))

    patch.setattr(sessions, "_direction", direction)


def nonces_ignore_the_plaintext(patch: Any) -> None:
    """Use purely random nonces, so that two clones of a running VM reuse a nonce."""
    patch.setattr(sessions, "generate_nonce", lambda entropy, key, plain, size: entropy(16)[:size])


_TEST_DIR = "tests/gossip/encryption/"
_HISTORY_TESTS = _TEST_DIR + "test_histories.py::test_"
_THIEF_TEST = _HISTORY_TESTS + "member_expelled_during_a_partition_stays_out"
_TWO_OPERATORS_TEST = _HISTORY_TESTS + "concurrent_keyring_changes_converge"

CAUGHT_BY = {
    accepts_messages_outside_a_session: _TEST_DIR
    + "test_keyring_sync.py::test_keyring_outside_a_session_is_dropped",
    accepts_keyring_from_expelled_member: _TEST_DIR
    + "test_keyring.py::test_expelled_member_cannot_list_itself_again",
    both_directions_have_one_key: _TEST_DIR
    + "test_sessions.py::test_reflected_datagram_is_rejected",
    nonces_ignore_the_plaintext: _TEST_DIR
    + "test_sessions.py::test_clones_use_different_nonces_for_different_plaintexts",
    accepts_keyring_from_unknown_author: _TEST_DIR
    + "test_keyring_sync.py::test_keyring_from_an_unknown_author_is_ignored",
    accepts_claims_regardless_of_keyring: _TEST_DIR + "test_keyring_sync.py::"
    "test_sender_with_another_keyring_is_trusted_only_about_itself_and_listed_members",
    accepts_replies_from_expelled_members: _TEST_DIR
    + "test_keyring_sync.py::test_sending_to_an_expelled_member_does_not_reopen_its_session",
    never_rotates_session_key: _TEST_DIR + "test_keyring_sync.py::"
    "test_member_restored_from_a_snapshot_rotates_its_key",
    skips_replay_check: _THIEF_TEST + "[0]",
    advances_replay_window_before_decrypting: _THIEF_TEST + "[0]",
    join_request_alone_adds_member: _THIEF_TEST + "[0]",
    keeps_expelled_members: _THIEF_TEST + "[0]",
    removed_secrets_are_forgotten: _THIEF_TEST + "[0]",
    removed_secrets_admit_anyone: _THIEF_TEST + "[0]",
    keyring_version_outranks_expulsions: _TWO_OPERATORS_TEST + "[0]",
    forgets_replay_windows_of_expelled_members: _TWO_OPERATORS_TEST + "[1]",
    does_not_merge_expulsions: _TWO_OPERATORS_TEST + "[1]",
    merged_keyring_stays_open: _TWO_OPERATORS_TEST + "[1]",
    keeps_own_keyring_on_version_tie: _TWO_OPERATORS_TEST + "[3]",
}
"""The unit test that catches each mutant."""
