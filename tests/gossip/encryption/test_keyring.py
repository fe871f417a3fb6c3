"""Encoding, validation and merging of keyrings."""

from contextlib import suppress
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.gossip.encryption.keyring import Expulsion, Keyring, decode, merge_keyrings
from coterie.gossip.identity import member_id
from tests.gossip.virtual_network import identity

NAMES = ["a", "b", "c", "d"]
IDS = {name: member_id(identity(name).key) for name in NAMES}
FIRST = Keyring((b"1" * 32,))


def next_keyring(ring, by, *, expels=()):
    """Return the successor of `ring`, issued by the member `by`."""
    secret = (b"%d%s" % (ring.version + 1, by.encode())).ljust(32, b".")
    out = frozenset(Expulsion(IDS[name], 1) for name in expels)
    stay = frozenset(IDS.values()) - {expulsion.member for expulsion in ring.expulsions | out}
    secrets = (secret,) if expels else (*ring.secrets[-3:], secret)
    unsigned = Keyring(secrets, ring.version + 1, members=stay, expulsions=ring.expulsions | out)
    return unsigned.signed(identity(by))


def test_keyring_round_trips_and_is_signed():
    ring = next_keyring(next_keyring(FIRST, "a"), "b", expels=["c"])
    assert decode(ring.encode()) == ring
    assert ring.is_authentic
    assert not ring._replace(secrets=(bytes(32),)).is_authentic
    assert not ring._replace(author=identity("a").key).is_authentic
    assert ring.fingerprint != FIRST.fingerprint == 0


@given(st.binary(max_size=300), st.integers(0, 300), st.integers(1, 255))
def test_modified_keyring_is_rejected(noise, offset, change):
    ring = next_keyring(FIRST, "a")
    altered = bytearray(ring.encode())
    altered[offset % len(altered)] ^= change
    for data in (noise, bytes(altered)):
        with suppress(ValueError):
            other = decode(data)
            assert other == ring or not other.is_authentic


def test_expulsions_take_precedence_over_versions():
    often = FIRST
    for _ in range(5):
        often = next_keyring(often, "a")
    once = next_keyring(FIRST, "b", expels=["c"])
    assert (
        merge_keyrings(often, once, identity("d"))
        == merge_keyrings(once, often, identity("d"))
        == once
    )


def test_keyring_from_an_expelled_author_loses():
    theirs = next_keyring(FIRST, "c", expels=["a", "b"])
    ours = next_keyring(FIRST, "a", expels=["c"])
    assert merge_keyrings(ours, theirs, identity("b")) == ours


def test_expelled_member_cannot_list_itself_again():
    ring = next_keyring(FIRST, "a", expels=["c"])
    forged = ring._replace(version=9, members=frozenset(IDS.values())).signed(identity("c"))
    assert not forged.is_authentic


def test_concurrent_expulsions_produce_a_closed_keyring():
    one, other = next_keyring(FIRST, "a", expels=["c"]), next_keyring(FIRST, "b", expels=["d"])
    both = merge_keyrings(one, other, identity("a"))
    assert both.closed
    assert both.expulsions == one.expulsions | other.expulsions
    assert both.members == {IDS["a"], IDS["b"]}
    assert both.secrets in (one.secrets, other.secrets)


@pytest.mark.parametrize("seed", range(30))
def test_repeated_merging_converges(seed):
    """Apply random changes, and merge the keyrings in random order."""
    random = Random(seed)
    rings = dict.fromkeys("ab", FIRST)
    for _ in range(random.randrange(1, 6)):
        name = random.choice("ab")
        expels = random.sample("cd", random.randrange(2))
        rings[name] = next_keyring(rings[name], name, expels=expels)
        if random.random() < 0.3:
            rings["a"] = merge_keyrings(rings["a"], rings["b"], identity("a"))
    for _ in range(4):
        one, other = random.sample("ab", 2)
        rings[one] = merge_keyrings(rings[one], rings[other], identity(one))
        rings[other] = merge_keyrings(rings[other], rings[one], identity(other))
    assert rings["a"] == rings["b"]
