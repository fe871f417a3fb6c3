"""The keyring: which of two counts, and what is refused."""

from contextlib import suppress
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.gossip.encryption.keyring import Expulsion, Keyring, decode, later
from coterie.gossip.identity import member_id
from tests.gossip.conversation import identity

NAMES = ["a", "b", "c", "d"]
IDS = {name: member_id(identity(name).key) for name in NAMES}
FIRST = Keyring((b"1" * 32,))


def changed(ring, by, *, expels=()):
    """The next keyring that a member makes."""
    secret = (b"%d%s" % (ring.version + 1, by.encode())).ljust(32, b".")
    out = frozenset(Expulsion(IDS[name], 1) for name in expels)
    stay = frozenset(IDS.values()) - {expulsion.member for expulsion in ring.out | out}
    secrets = (secret,) if expels else (*ring.secrets[-3:], secret)
    next_one = Keyring(secrets, ring.version + 1, stay=stay, out=ring.out | out)
    return next_one.signed(identity(by))


def test_it_travels_whole():
    ring = changed(changed(FIRST, "a"), "b", expels=["c"])
    assert decode(ring.encode()) == ring
    assert ring.is_genuine
    assert not ring._replace(secrets=(bytes(32),)).is_genuine
    assert not ring._replace(author=identity("a").key).is_genuine
    assert ring.mark != FIRST.mark == 0


@given(st.binary(max_size=300), st.integers(0, 300), st.integers(1, 255))
def test_other_bytes_are_refused(noise, place, change):
    ring = changed(FIRST, "a")
    altered = bytearray(ring.encode())
    altered[place % len(altered)] ^= change
    for data in (noise, bytes(altered)):
        with suppress(ValueError):
            other = decode(data)
            assert other == ring or not other.is_genuine


def test_expulsions_count_before_versions():
    often = FIRST
    for _ in range(5):
        often = changed(often, "a")
    once = changed(FIRST, "b", expels=["c"])
    assert later(often, once, identity("d")) == later(once, often, identity("d")) == once


def test_who_was_expelled_makes_no_keyring_that_counts():
    theirs = changed(FIRST, "c", expels=["a", "b"])
    ours = changed(FIRST, "a", expels=["c"])
    assert later(ours, theirs, identity("b")) == ours


def test_who_is_expelled_cannot_name_itself_again():
    ring = changed(FIRST, "a", expels=["c"])
    forged = ring._replace(version=9, stay=frozenset(IDS.values())).signed(identity("c"))
    assert not forged.is_genuine


def test_after_expulsions_on_both_sides_nobody_new_gets_in():
    one, other = changed(FIRST, "a", expels=["c"]), changed(FIRST, "b", expels=["d"])
    both = later(one, other, identity("a"))
    assert both.closed
    assert both.out == one.out | other.out
    assert both.stay == {IDS["a"], IDS["b"]}
    assert both.secrets in (one.secrets, other.secrets)


@pytest.mark.parametrize("seed", range(30))
def test_members_that_hear_of_each_other_agree(seed):
    """Whatever they change meanwhile, and in whatever order they hear of it."""
    random = Random(seed)
    rings = dict.fromkeys("ab", FIRST)
    for _ in range(random.randrange(1, 6)):
        name = random.choice("ab")
        expels = random.sample("cd", random.randrange(2))
        rings[name] = changed(rings[name], name, expels=expels)
        if random.random() < 0.3:
            rings["a"] = later(rings["a"], rings["b"], identity("a"))
    for _ in range(4):
        one, other = random.sample("ab", 2)
        rings[one] = later(rings[one], rings[other], identity(one))
        rings[other] = later(rings[other], rings[one], identity(other))
    assert rings["a"] == rings["b"]
