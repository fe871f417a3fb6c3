"""Ownership: all agree, loads are even, and only what has to move does."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.gossip.coordination.ownership import Choice, Ownership
from coterie.gossip.timers import Timers
from coterie.gossip.timing import Timing
from coterie.gossip.wire.query_filter import where
from tests.gossip.components import table_of
from tests.gossip.conversation import claim, identity
from tests.gossip.conversation import where as address_of

KEYS = [f"key {number}" for number in range(4000)]


def table(*names, me="me", tags=None):
    tags = tags or {}
    pairs = {name: tuple(sorted(held.items())) for name, held in tags.items()}
    mine = claim(me, tags=pairs.get(me, ()))
    members = table_of(mine, identity(me), Timing.lan(), Timers())
    for name in names:
        members.apply(claim(name, address=address_of(name), tags=pairs.get(name, ())), 0)
    return Ownership(members)


def test_all_members_agree_whatever_the_order_in_which_they_heard_of_each_other():
    some, others = table("a", "b", "c"), table("c", "me", "b", me="a")
    assert [some.owner(key) for key in KEYS] == [others.owner(key) for key in KEYS]
    assert [some.owners(key, 3) for key in KEYS] == [others.owners(key, 3) for key in KEYS]


def test_a_new_member_takes_its_share_of_the_keys_and_no_others_move():
    before, after = table("a", "b", "c"), table("a", "b", "c", "d")
    moved = [after.owner(key) for key in KEYS if before.owner(key) != after.owner(key)]
    assert set(moved) == {"d"}
    assert len(KEYS) / 5 * 0.8 < len(moved) < len(KEYS) / 5 * 1.2


@given(st.lists(st.sampled_from("abcdefg"), unique=True), st.integers(1, 9), st.text())
def test_the_first_of_several_owners_is_the_owner_and_no_member_comes_twice(names, number, key):
    ownership = table(*names)
    owners = ownership.owners(key, number)
    assert owners[0] == ownership.owner(key)
    assert len(owners) == len(set(owners)) == min(number, len(names) + 1)
    assert ownership.best(key, ["me", *names]) == owners[0]


def test_members_own_keys_in_proportion_to_their_weights():
    ownership = table(
        "a", "b", "c", tags={"a": {"cpus": "4"}, "b": {"cpus": "1"}, "c": {"cpus": "?"}}
    )
    owned = Counter(ownership.owner(key, Choice(weights="cpus")) for key in KEYS)
    assert owned.keys() == {"a", "b"}
    assert 3.5 < owned["a"] / owned["b"] < 4.6


def test_owners_are_in_different_zones_as_long_as_there_are_any():
    zones = {"a": "x", "b": "x", "c": "x", "d": "y", "me": "z"}
    ownership = table("a", "b", "c", "d", tags={name: {"zone": z} for name, z in zones.items()})
    for key in KEYS[:200]:
        owners = ownership.owners(key, 5, Choice(zones="zone"))
        assert {zones[name] for name in owners[:3]} == {"x", "y", "z"}
        assert owners[0] == ownership.owner(key)


def test_only_the_selected_members_own_keys():
    ownership = table("a", "b", "c", tags={"a": {"role": "worker"}, "b": {"role": "worker"}})
    workers = Choice(where(tags={"role": "worker"}))
    assert {ownership.owner(key, workers) for key in KEYS} == {"a", "b"}
    assert ownership.owner("key", Choice(where(names=["nobody"]))) is None
    assert ownership.owners("key", 2, Choice(where(names=["nobody"]))) == []


def test_keys_of_other_types_are_told_apart():
    ownership = table("a", "b", "c", "d", "e", "f")
    owners = [[ownership.owner((kind(n), "x")) for n in range(50)] for kind in (int, float, str)]
    assert owners[0] != owners[1] != owners[2]
    with pytest.raises(TypeError, match="cannot be carried"):
        ownership.owner(object())
