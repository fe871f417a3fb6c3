"""Mutants of the channel: broken rules for repetitions, secrets and expulsions; see `mutants`.

Unit tests catch all of them: a mistake here shows only in a history with a thief, or where somebody
repeats datagrams.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from coterie.gossip.encryption import keyring
from coterie.gossip.encryption import keyring_sync as keys
from coterie.gossip.encryption import sessions as pairs
from coterie.gossip.encryption.key_rotation import KeyRotation
from coterie.gossip.encryption.keyring import Keyring
from coterie.gossip.encryption.keyring_sync import Keys
from coterie.gossip.encryption.secure_channel import Channel
from coterie.gossip.encryption.sessions import Pair, Pairs
from coterie.gossip.identity import Identity
from coterie.gossip.inbox import Inbox
from coterie.gossip.members.membership import Membership
from coterie.gossip.outbox import Outbox
from coterie.gossip.wire.messages import Join, decode_datagram


def numbers_are_not_looked_at(patch: Any) -> None:
    """A datagram of a pair counts as often as it arrives."""
    patch.setattr(Pair, "is_new", lambda self, number: True)


def numbers_count_too_early(patch: Any) -> None:
    """A number is taken before the datagram has opened."""
    honest = Pair.is_new

    def is_new(self: Pair, number: int) -> bool:
        new = honest(self, number)
        if new:
            self.take(number)
        return new

    patch.setattr(Pair, "is_new", is_new)


def calls_list_the_caller(patch: Any) -> None:
    """A call is enough to become a member."""
    honest = Inbox._open_call

    def open_call(self: Inbox, datagram: bytes, source: Any, now: int) -> Any:
        plain, _ = self._channel.open_call(datagram)
        for message in decode_datagram(plain).messages:
            if isinstance(message, Join):
                self._membership.apply(message.claim, now)
        return honest(self, datagram, source, now)

    patch.setattr(Inbox, "_open_call", open_call)


def secrets_speak_for_members_of_pairs(patch: Any) -> None:
    """What is sealed as in release 0.2.0 is taken from a member that knows pairs."""

    def open_call(self: Inbox, datagram: bytes, _: Any, __: int) -> Any:
        return decode_datagram(self._channel.open_call(datagram)[0])

    patch.setattr(Inbox, "_open_call", open_call)


def the_expelled_make_keyrings(patch: Any) -> None:
    """A keyring counts although its author was expelled."""
    patch.setattr(keyring, "is_in", lambda key, out: False)


def anybody_makes_keyrings(patch: Any) -> None:
    """A keyring counts whoever made it."""
    patch.setattr(Keys, "_knows", lambda self, author: True)


def versions_count_before_expulsions(patch: Any) -> None:
    """The greater version wins, whatever was expelled."""
    patch.setattr(keys, "later", lambda own, other, me: max(own, other, key=lambda k: k.order))


def keyrings_of_one_version_stay(patch: Any) -> None:
    """Of two keyrings with one version, each member keeps its own."""
    honest = keyring.later

    def later(own: Keyring, other: Keyring, me: Identity) -> Keyring:
        same = (own.out, own.version) == (other.out, other.version)
        return own if same else honest(own, other, me)

    patch.setattr(keys, "later", later)


def expulsions_of_one_side_count(patch: Any) -> None:
    """If both sides of a partition expelled somebody, the greater keyring wins alone."""
    honest = keyring.later

    def later(own: Keyring, other: Keyring, me: Identity) -> Keyring:
        won = honest(own, other, me)
        return won if won in (own, other) else max(own, other, key=lambda k: k.order)

    patch.setattr(keys, "later", later)


def joined_keyrings_let_anyone_in(patch: Any) -> None:
    """After expulsions on both sides, a secret is enough to get in."""
    honest = keyring.later

    def later(own: Keyring, other: Keyring, me: Identity) -> Keyring:
        won = honest(own, other, me)
        return won if won in (own, other) else won._replace(closed=False).signed(me)

    patch.setattr(keys, "later", later)


def nobody_is_dropped(patch: Any) -> None:
    """Members that a new keyring does not name stay."""
    patch.setattr(Pairs, "shut_others", lambda self, stay: None)
    patch.setattr(Membership, "expel", lambda self, claim, now: None)


def numbers_of_the_expelled_are_forgotten(patch: Any) -> None:
    """What an expelled member said can be repeated."""

    def shut_others(self: Pairs, stay: Collection[bytes]) -> None:
        self._forget([pair for pair in self._pairs.values() if pair.other not in stay])

    patch.setattr(Pairs, "shut_others", shut_others)


def members_with_another_keyring_bring_in_others(patch: Any) -> None:
    """Claims count whatever keyring their teller has."""
    patch.setattr(Keys, "_counts", lambda self, claim, sender, epoch: True)


def removed_secrets_are_forgotten(patch: Any) -> None:
    """A member that missed a change cannot come back."""
    patch.setattr(Channel, "call_keys", lambda self: [*self._keys])


def removed_secrets_let_anyone_in(patch: Any) -> None:
    """A removed secret lets in members that the keyring does not name."""
    patch.setattr(Channel, "lets_in", lambda self, key, member: True)


def nobody_renews_its_key(patch: Any) -> None:
    """A member that goes on from a snapshot uses its numbers again."""
    patch.setattr(KeyRotation, "renewed", lambda self, now: self._membership.me.more)


def whoever_is_spoken_to_is_heard(patch: Any) -> None:
    """An expelled member may answer what it is told."""
    patch.setattr(Outbox, "_is_heard", lambda self, name: True)


def both_directions_have_one_key(patch: Any) -> None:
    """What a member says can be sent back to it."""
    honest = pairs._direction

    def direction(shared: bytes, sender: bytes, receiver: bytes) -> tuple[bytes, bytes]:
        return honest(shared, *sorted((sender, receiver)))

    patch.setattr(pairs, "_direction", direction)


def nonces_are_random_alone(patch: Any) -> None:
    """Two copies of a running machine seal two texts with one nonce."""
    patch.setattr(pairs, "drawn_nonce", lambda entropy, key, plain, size: entropy(16)[:size])


_T = "tests/gossip/encryption/"
_H = _T + "test_histories.py::test_"
_ONE = _H + "a_thief_stays_out_wherever_nobody_was_cut_off_with_it"
_TWO = _H + "two_operators_on_two_sides_end_with_one_keyring"

NOTICED = {
    secrets_speak_for_members_of_pairs: _T
    + "test_keys.py::test_who_has_the_secret_does_not_speak_for_a_member",
    the_expelled_make_keyrings: _T
    + "test_keyring.py::test_who_is_expelled_cannot_name_itself_again",
    both_directions_have_one_key: _T
    + "test_pairs.py::test_a_datagram_that_is_sent_back_to_its_sender_does_not_open",
    nonces_are_random_alone: _T
    + "test_pairs.py::test_two_copies_of_a_machine_use_no_nonce_for_two_texts",
    anybody_makes_keyrings: _T + "test_keys.py::test_a_keyring_of_a_stranger_does_not_count",
    members_with_another_keyring_bring_in_others: _T + "test_keys.py::"
    "test_a_member_with_another_keyring_speaks_for_itself_and_those_that_ours_names",
    whoever_is_spoken_to_is_heard: _T
    + "test_keys.py::test_an_expelled_member_that_is_spoken_to_is_not_heard",
    nobody_renews_its_key: _T + "test_keys.py::"
    "test_a_member_that_goes_on_from_a_snapshot_is_told_and_renews_its_key",
    numbers_are_not_looked_at: _ONE + "[0]",
    numbers_count_too_early: _ONE + "[0]",
    calls_list_the_caller: _ONE + "[0]",
    nobody_is_dropped: _ONE + "[0]",
    removed_secrets_are_forgotten: _ONE + "[0]",
    removed_secrets_let_anyone_in: _ONE + "[0]",
    versions_count_before_expulsions: _TWO + "[0]",
    numbers_of_the_expelled_are_forgotten: _TWO + "[0]",
    expulsions_of_one_side_count: _TWO + "[1]",
    joined_keyrings_let_anyone_in: _TWO + "[1]",
    keyrings_of_one_version_stay: _TWO + "[3]",
}
"""The mutants, each with the test that catches it."""
