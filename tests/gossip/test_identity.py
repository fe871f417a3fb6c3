"""Signatures prevent every way of making a claim in another member's name."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.gossip import Address
from coterie.gossip.identity import Identity, is_accusation_signed, is_authentic, member_id
from coterie.gossip.member import Claim, State
from tests.gossip.virtual_network import accused, claim, identity, resigned

ALIVE, SUSPECT, FAILED, LEFT = State
BOB = claim("bob", epoch=3, incarnation=4, tags=(("role", "db"),))
SUE = identity("sue").key

CHANGES: dict[str, Any] = {
    "name": "rob",
    "key": SUE,
    "address": Address("10.0.0.66", 7847),
    "epoch": 4,
    "incarnation": 5,
    "tags": (("role", "web"),),
    "tags_hash": bytes(16),
    "oldest": 1,
    "newest": 99,
    "extensions": b"more",
    "signature": bytes(64),
}


def test_signed_record_is_genuine_in_every_state() -> None:
    assert is_authentic(BOB)
    for state in (SUSPECT, FAILED):
        assert is_authentic(accused(BOB, "sue", state))
    assert is_authentic(claim("bob", state=LEFT))


@pytest.mark.parametrize("field", CHANGES)
def test_record_with_a_modified_field_is_rejected(field: str) -> None:
    assert not is_authentic(BOB._replace(**{field: CHANGES[field]}))


def test_every_claim_field_belongs_to_the_record_or_the_accusation() -> None:
    assert {*CHANGES} | {"state", "accuser", "refused", "proof"} == {*Claim._fields}


def test_signature_covers_the_port() -> None:
    assert not is_authentic(BOB._replace(address=BOB.address._replace(port=7848)))


def test_voluntary_leave_cannot_be_forged_or_undone() -> None:
    assert not is_authentic(BOB._replace(state=LEFT))
    assert not is_authentic(claim("bob", state=LEFT)._replace(state=ALIVE))


def test_signature_of_another_record_is_rejected() -> None:
    newer = resigned(BOB, incarnation=9)
    assert is_authentic(newer)
    assert not is_authentic(BOB._replace(signature=newer.signature))
    assert not is_authentic(newer._replace(signature=BOB.signature))


def test_record_signed_with_another_key_has_another_member_id() -> None:
    impostor = resigned(BOB, "sue")
    # The record is valid, but the member table tells it apart by its key.
    assert is_authentic(impostor)
    assert member_id(impostor.key) != member_id(BOB.key)
    assert not is_authentic(impostor._replace(key=BOB.key))


@pytest.mark.parametrize("size", [0, 1, 63, 65, 128])
def test_signature_of_the_wrong_length_is_rejected(size: int) -> None:
    assert not is_authentic(BOB._replace(signature=(BOB.signature * 2)[:size]))
    assert not is_accusation_signed(
        accused(BOB)._replace(proof=(accused(BOB).proof * 2)[:size]), SUE
    )


@pytest.mark.parametrize("key", [b"", bytes(31), bytes(32), b"\xff" * 32])
def test_invalid_key_verifies_nothing(key: bytes) -> None:
    assert not is_authentic(BOB._replace(key=key))
    assert not is_accusation_signed(accused(BOB), key)


@given(st.integers(0, 511))
def test_signature_with_a_flipped_bit_is_rejected(bit: int) -> None:
    flipped = bytearray(BOB.signature)
    flipped[bit // 8] ^= 1 << bit % 8
    assert not is_authentic(BOB._replace(signature=bytes(flipped)))


# Accusations.


def test_accusation_verifies_only_with_the_accusers_key() -> None:
    assert is_accusation_signed(accused(BOB, "sue"), SUE)
    assert not is_accusation_signed(accused(BOB, "sue"), identity("ann").key)


def test_accusation_cannot_be_attributed_to_another_member() -> None:
    assert not is_accusation_signed(
        accused(BOB, "sue")._replace(accuser="ann"), identity("ann").key
    )
    assert not is_accusation_signed(accused(BOB, "sue")._replace(accuser="ann"), SUE)


@pytest.mark.parametrize(
    "change",
    [
        {"name": "rob"},
        {"key": SUE},
        {"epoch": 2},
        {"epoch": 4},
        {"incarnation": 3},
        {"incarnation": 5},
        {"refused": True},
    ],
    ids=str,
)
@pytest.mark.parametrize("state", [SUSPECT, FAILED])
def test_accusation_is_bound_to_its_subject_epoch_and_incarnation(
    change: dict[str, Any], state: State
) -> None:
    """Check also that the ICMP flag `refused` cannot be added."""
    assert not is_accusation_signed(accused(BOB, "sue", state)._replace(**change), SUE)


def test_suspect_signature_does_not_prove_failed() -> None:
    assert not is_accusation_signed(accused(BOB, "sue", SUSPECT)._replace(state=FAILED), SUE)


def test_failed_signature_also_proves_suspect() -> None:
    """Count the signer as an accuser even if its failure claim is not accepted on its own."""
    assert is_accusation_signed(accused(BOB, "sue", FAILED)._replace(state=SUSPECT), SUE)


def test_suspect_or_failed_signature_does_not_prove_a_forced_leave() -> None:
    for state in (SUSPECT, FAILED):
        assert not is_accusation_signed(accused(BOB, "sue", state)._replace(state=LEFT), SUE)


def test_forced_leave_signature_does_not_prove_suspect_or_failed() -> None:
    for state in (SUSPECT, FAILED):
        assert not is_accusation_signed(accused(BOB, "sue", LEFT)._replace(state=state), SUE)


def test_record_and_accusation_signatures_are_not_interchangeable() -> None:
    """Rely on the type label at the start of the signed bytes to separate the two domains."""
    accusation = accused(BOB, "bob")
    assert not is_authentic(BOB._replace(signature=accusation.proof))
    assert not is_accusation_signed(accusation._replace(proof=BOB.signature), BOB.key)


def test_accusation_remains_valid_after_an_address_change() -> None:
    """Check that an accusation covers the epoch and incarnation, not the rest of the record."""
    assert is_accusation_signed(accused(BOB)._replace(address=Address("10.0.0.1", 1), tags=()), SUE)


def test_keys_derive_from_seeds_and_ids_from_keys() -> None:
    seed = bytes(range(32))
    assert Identity(seed).key == Identity(seed).key != Identity(bytes(32)).key
    assert len(member_id(Identity(seed).key)) == 16
    # RFC 8032, section 7.1, test 1.
    secret = bytes.fromhex("9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60")
    public = "d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a"
    assert Identity(secret).key.hex() == public
