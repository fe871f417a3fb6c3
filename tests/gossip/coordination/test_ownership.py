"""Tests for rendezvous hashing: agreement, even load, and minimal movement of keys."""

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.gossip.coordination.ownership import OwnerSelection, Ownership
from coterie.gossip.support.timers import Timers
from coterie.gossip.timing import Timing
from coterie.gossip.wire.query_filter import where
from tests.gossip.components import new_membership
from tests.gossip.virtual_network import address_of, claim, identity

KEYS = [f"key {number}" for number in range(4000)]


def ownership_among(*names, me="me", tags=None):
    tags = tags or {}
    pairs = {name: tuple(sorted(member_tags.items())) for name, member_tags in tags.items()}
    own_claim = claim(me, tags=pairs.get(me, ()))
    members = new_membership(own_claim, identity(me), Timing.lan(), Timers())
    for name in names:
        members.apply(claim(name, address=address_of(name), tags=pairs.get(name, ())), 0)
    return Ownership(members)


def test_members_agree_regardless_of_join_order():
    first, second = ownership_among("a", "b", "c"), ownership_among("c", "me", "b", me="a")
    assert [first.owner(key) for key in KEYS] == [second.owner(key) for key in KEYS]
    assert [first.owners(key, 3) for key in KEYS] == [second.owners(key, 3) for key in KEYS]


def test_new_member_takes_its_share_and_no_other_keys_move():
    before, after = ownership_among("a", "b", "c"), ownership_among("a", "b", "c", "d")
    moved = [after.owner(key) for key in KEYS if before.owner(key) != after.owner(key)]
    assert set(moved) == {"d"}
    assert len(KEYS) / 5 * 0.8 < len(moved) < len(KEYS) / 5 * 1.2


@given(st.lists(st.sampled_from("abcdefg"), unique=True), st.integers(1, 9), st.text())
def test_owners_are_distinct_and_start_with_primary_owner(names, number, key):
    ownership = ownership_among(*names)
    owners = ownership.owners(key, number)
    assert owners[0] == ownership.owner(key)
    assert len(owners) == len(set(owners)) == min(number, len(names) + 1)
    assert ownership.best(key, ["me", *names]) == owners[0]


def test_members_own_keys_in_proportion_to_their_weights():
    ownership = ownership_among(
        "a", "b", "c", tags={"a": {"cpus": "4"}, "b": {"cpus": "1"}, "c": {"cpus": "?"}}
    )
    owned = Counter(ownership.owner(key, OwnerSelection(weights="cpus")) for key in KEYS)
    assert owned.keys() == {"a", "b"}
    assert 3.5 < owned["a"] / owned["b"] < 4.6


def test_owners_are_spread_across_zones():
    zones = {"a": "x", "b": "x", "c": "x", "d": "y", "me": "z"}
    ownership = ownership_among(
        "a", "b", "c", "d", tags={name: {"zone": z} for name, z in zones.items()}
    )
    for key in KEYS[:200]:
        owners = ownership.owners(key, 5, OwnerSelection(zones="zone"))
        assert {zones[name] for name in owners[:3]} == {"x", "y", "z"}
        assert owners[0] == ownership.owner(key)


def test_only_selected_members_own_keys():
    ownership = ownership_among(
        "a", "b", "c", tags={"a": {"role": "worker"}, "b": {"role": "worker"}}
    )
    workers = OwnerSelection(where(tags={"role": "worker"}))
    assert {ownership.owner(key, workers) for key in KEYS} == {"a", "b"}
    assert ownership.owner("key", OwnerSelection(where(names=["nobody"]))) is None
    assert ownership.owners("key", 2, OwnerSelection(where(names=["nobody"]))) == []


def test_keys_of_different_types_hash_differently():
    ownership = ownership_among("a", "b", "c", "d", "e", "f")
    owners = [[ownership.owner((kind(n), "x")) for n in range(50)] for kind in (int, float, str)]
    assert owners[0] != owners[1] != owners[2]
    with pytest.raises(TypeError, match="cannot be serialized"):
        ownership.owner(object())
