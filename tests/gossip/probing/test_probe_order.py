"""Tests for the coordinated ring order and for SWIM's randomized round-robin order."""

from collections import Counter
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.gossip import Timing
from coterie.gossip.member import State
from coterie.gossip.members.membership import Membership
from coterie.gossip.probing.probe_order import ROUND_MODULUS, ProbeOrder, _position
from coterie.gossip.support.timers import Timers
from tests.gossip.components import new_membership
from tests.gossip.virtual_network import claim, identity


def make_table(me: str, names: list[str]) -> Membership:
    """Return a member table for `me` that contains all of `names`."""
    timing = Timing.lan()
    table = new_membership(claim(me), identity(me), timing, Timers())
    for name in names:
        if name != me:
            table.apply(claim(name), 0)
    return table


def probe_order(
    me: str, names: list[str], *, coordinated: bool = True, seed: int = 1
) -> ProbeOrder:
    return ProbeOrder(make_table(me, names), Random(seed), coordinated=coordinated)


def next_target(order: ProbeOrder) -> str:
    target = order.next()
    assert target is not None
    return target.name


def names(count: int) -> list[str]:
    return [f"m{number}" for number in range(count)]


# Coordinated order.


@pytest.mark.parametrize("count", [2, 3, 4, 7, 30])
def test_each_member_is_probed_exactly_once_per_round_if_tables_agree(count: int) -> None:
    cluster = names(count)
    members = [probe_order(name, cluster) for name in cluster]
    for _ in range(2 * count):
        assert Counter(map(next_target, members)) == dict.fromkeys(cluster, 1)


def test_each_member_probes_every_peer_once_per_pass() -> None:
    cluster = names(9)
    for name in cluster:
        order = probe_order(name, cluster)
        others = sorted(each for each in cluster if each != name)
        for _ in range(3):
            assert sorted(next_target(order) for _ in others) == others


def test_member_without_peers_has_no_target() -> None:
    for coordinated in (True, False):
        alone = probe_order("me", [], coordinated=coordinated)
        assert alone.next() is None
        assert alone.round == 0


def test_lagging_member_continues_from_the_latest_received_round() -> None:
    cluster = names(5)
    ahead, behind = probe_order("m0", cluster), probe_order("m1", cluster)
    for _ in range(3):
        next_target(ahead)
    behind.observe_round(ahead.round)
    assert behind.round == 3
    assert {next_target(ahead), next_target(behind)} <= {*cluster}
    # The lagging member adopts the received round without incrementing it.
    assert ahead.round - behind.round == 1
    behind.observe_round(ahead.round)
    next_target(behind)
    assert ahead.round == behind.round


def test_older_or_equal_round_is_ignored() -> None:
    order = probe_order("m0", names(5))
    for _ in range(4):
        next_target(order)
    for old in (4, 3, 0, ROUND_MODULUS - 1):
        order.observe_round(old)
        assert order.round == 4


def test_rounds_wrap_around() -> None:
    """RFC 1982: 0 follows the highest number and compares as later."""
    order = probe_order("m0", names(5))
    for step in (ROUND_MODULUS // 2 - 1, ROUND_MODULUS - 2, ROUND_MODULUS - 1):
        order.observe_round(step)
        next_target(order)
    assert order.round == ROUND_MODULUS - 1
    next_target(order)
    assert order.round == 0
    order.observe_round(1)
    assert order.round == 1


@pytest.mark.slow
@given(st.lists(st.integers(0, ROUND_MODULUS - 1), max_size=12), st.integers(2, 8))
def test_every_received_round_number_has_a_successor(received: list[int], count: int) -> None:
    """Check that a malicious number can change the round but cannot stop the rotation."""
    cluster = names(count)
    members = [probe_order(name, cluster) for name in cluster]
    for number in received:
        for order in members:
            order.observe_round(number)
            next_target(order)
            assert 0 <= order.round < ROUND_MODULUS
    if len({order.round for order in members}) == 1:
        assert Counter(map(next_target, members)) == dict.fromkeys(cluster, 1)


def test_round_number_jump_does_not_starve_any_member() -> None:
    cluster = names(6)
    order = probe_order("m0", cluster)
    targets = list[str]()
    for number in range(5 * 5):
        order.observe_round(
            (order.round + ROUND_MODULUS // 2 - 1) % ROUND_MODULUS if number == 3 else order.round
        )
        targets.append(next_target(order))
    # The first full pass after the jump covers every peer.
    assert {*targets[5:10]} == {*cluster[1:]}


def test_joins_and_leaves_update_the_ring_immediately() -> None:
    table = make_table("m0", names(4))
    order = ProbeOrder(table, Random(1), coordinated=True)
    next_target(order)
    table.apply(claim("late"), 0)
    table.apply(claim("m2", state=State.LEFT), 0)
    assert sorted(next_target(order) for _ in range(3)) == ["late", "m1", "m3"]


def test_ring_is_sorted_by_name_hash() -> None:
    assert sorted(names(6), key=_position) != names(6)
    # The name breaks ties between equal hashes.
    assert _position("m1")[1] == "m1"


# Uncoordinated order.


def test_uncoordinated_order_is_reshuffled_after_each_pass() -> None:
    """SWIM, section 4.3: round-robin over a list that is shuffled after each pass."""
    order = probe_order("m0", names(9), coordinated=False)
    passes = [[next_target(order) for _ in range(8)] for _ in range(5)]
    assert all(sorted(each) == names(9)[1:] for each in passes)
    assert len({tuple(each) for each in passes}) == 5


def test_uncoordinated_order_differs_between_members() -> None:
    orders = [
        [next_target(order) for _ in range(8)]
        for order in (
            probe_order("m0", names(9), coordinated=False, seed=seed) for seed in range(4)
        )
    ]
    assert len({tuple(each) for each in orders}) == 4


def test_uncoordinated_order_inserts_a_new_member_at_a_random_position() -> None:
    """SWIM, section 4.3: a new member is not always inserted at the front or the back."""
    positions = set[int]()
    for seed in range(60):
        table = make_table("m0", names(9))
        order = ProbeOrder(table, Random(seed), coordinated=False)
        next_target(order)
        table.apply(claim("late"), 0)
        rest = [next_target(order) for _ in range(8)]
        assert sorted(rest).count("late") == 1
        positions.add(rest.index("late"))
    assert len(positions) >= 6


@given(st.integers(0, 2**32), st.integers(2, 12))
def test_uncoordinated_order_probes_each_member_within_two_passes(seed: int, count: int) -> None:
    """SWIM, section 4.3: with n peers, the gap between probes is at most 2n - 1 intervals."""
    order = probe_order("m0", names(count + 1), coordinated=False, seed=seed)
    last = dict.fromkeys(names(count + 1)[1:], 0)
    for number in range(1, 6 * count):
        name = next_target(order)
        assert number - last[name] <= 2 * count - 1
        last[name] = number


def test_uncoordinated_order_skips_departed_members() -> None:
    table = make_table("m0", names(5))
    order = ProbeOrder(table, Random(1), coordinated=False)
    next_target(order)
    table.apply(claim("m2", state=State.LEFT), 0)
    assert "m2" not in [next_target(order) for _ in range(12)]
