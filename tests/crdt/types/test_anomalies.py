"""Short regression scenarios for anomalies known from other CRDT libraries.

The randomized tests in `test_replicated.py` and `test_state_machine.py` would eventually find most
of these, but here each has a name. Anomalies of size limits, clocks and growth are in
`test_extreme_values.py`.
"""

from itertools import permutations
from typing import Any

import pytest

from coterie.crdt import (
    BoundedCounter,
    Delta,
    LWWMap,
    LWWRegister,
    MVRegister,
    ORMap,
    ORSet,
    PNCounter,
)
from tests.crdt.laws import SUBJECTS, Subject, change, converged_value, frozen_clock

every_type = pytest.mark.parametrize("subject", SUBJECTS, ids=repr)
every_order = pytest.mark.parametrize("order", list(permutations(range(3))))


# Counters.


def test_reset_keeps_concurrent_increments() -> None:
    a = PNCounter("a")
    a.increment(5)
    b = a.fork("b")
    b.reset()
    a.increment(2)
    a.decrement(1)
    assert converged_value(a, b) == 1


def test_concurrent_resets_do_not_subtract_twice() -> None:
    a = PNCounter("a")
    a.increment(5)
    b, c = a.fork("b"), a.fork("c")
    b.reset()
    c.increment(1)
    c.reset()
    a.increment(3)
    assert converged_value(a, b, c) == 3
    b.reset()
    assert converged_value(a, b, c) == 0


@every_order
def test_reset_amounts_are_not_resurrected(order: tuple[int, ...]) -> None:
    a, b = PNCounter("a"), PNCounter("b")
    deltas = [a.increment(5), a.increment(6), a.reset()]
    for at in order:
        b.merge(deltas[at])
    assert b.value == 0
    b.increment(1)
    for delta in deltas:
        b.merge(delta)
    assert converged_value(a, b) == 1


@every_order
def test_deleted_counter_restarts_from_zero(order: tuple[int, ...]) -> None:
    a, b = ORMap("a"), ORMap("b")
    deltas = [a.counter("k").increment(5), a.delete("k"), a.counter("k").increment(2)]
    for at in order:
        b.merge(deltas[at])
    assert b.value == {"k": 2}
    assert b.counter("k").value == 2
    b.counter("k").increment(1)
    assert converged_value(a, b) == {"k": 3}


# Sets.


def test_add_survives_concurrent_remove() -> None:
    a = ORSet("a")
    a.add("x")
    b = a.fork("b")
    a.remove("x")
    b.add("x")
    assert converged_value(a, b) == {"x"}


def test_removed_element_can_be_added_again() -> None:
    a, b = ORSet("a"), ORSet("b")
    for _ in range(3):
        a.add("x")
        assert converged_value(a, b) == {"x"}
        b.remove("x")
        assert converged_value(a, b) == frozenset()


@every_order
def test_remove_cancels_earlier_add_when_a_delta_is_lost(order: tuple[int, ...]) -> None:
    a, b = ORSet("a"), ORSet("b")
    deltas = [a.add("x"), a.add("x"), a.remove("x")]
    lost = order[0]
    for at in order[1:]:
        b.merge(deltas[at])
    assert ("x" in b) is (lost == 2)
    b.merge(deltas[lost])
    assert b.value == frozenset()
    assert b == a


def test_deleting_one_key_of_a_bulk_update_keeps_the_other_key() -> None:
    a = LWWMap("a", clock=frozen_clock())
    b = a.fork("b")
    b.merge(a.update({"x": 1, "y": 2}))
    b.delete("x")
    assert converged_value(a, b) == {"y": 2}


def test_returning_replica_does_not_resurrect_removed_elements() -> None:
    a = ORSet("a")
    for element in range(10):
        a.add(element)
    away = a.fork("away")
    away.add("mine")
    for element in range(9):
        a.remove(element)
    assert converged_value(a, away) == {9, "mine"}


def test_equal_values_of_different_types_stay_distinct() -> None:
    a, b, c = ORSet("a"), ORSet("b"), ORSet("c")
    a.add(1)
    b.add(1.0)
    c.add(True)
    converged_value(a, b, c)
    assert sorted(map(repr, a)) == ["1", "1.0", "True"]
    b.remove(1)
    converged_value(a, b, c)
    assert sorted(map(repr, a)) == ["1.0", "True"]
    values = MVRegister("v"), MVRegister("w")
    values[0].set(1)
    values[1].set(True)
    assert len(converged_value(*values)) == 2


# Maps.

LEAVES: dict[str, tuple[tuple[str, Any], tuple[str, Any], Any]] = {
    "counter": (("increment", 5), ("increment", 2), 2),
    "set": (("add", "old"), ("add", "new"), {"new"}),
    "register": (("set", "old"), ("set", "new"), "new"),
    "mvregister": (("set", "old"), ("set", "new"), ["new"]),
}


@pytest.mark.parametrize("accessor", LEAVES)
@pytest.mark.parametrize("depth", [0, 1, 3])
@pytest.mark.parametrize("creator_deletes", [True, False])
def test_delete_leaves_only_the_concurrent_update(
    accessor: str, depth: int, creator_deletes: bool
) -> None:
    old, new, kept = LEAVES[accessor]

    def leaf(mapping: ORMap) -> Any:
        for _ in range(depth):
            mapping = mapping.map("m")
        return getattr(mapping, accessor)("k")

    a = ORMap("a", clock=frozen_clock())
    getattr(leaf(a), old[0])(old[1])
    b = a.fork("b", clock=frozen_clock())
    one, other = (a, b) if creator_deletes else (b, a)
    (top,) = a
    one.delete(top)
    getattr(leaf(other), new[0])(new[1])
    converged_value(a, b)
    assert leaf(a).value == kept


def test_recreated_map_starts_empty() -> None:
    a, b = ORMap("a"), ORMap("b")
    a.map("m").counter("n").increment(7)
    a.map("m").set("s").add("old")
    converged_value(a, b)
    b.delete("m")
    b.map("m").set("s").add("new")
    assert converged_value(a, b) == {"m": {"s": {"new"}}}


def test_update_survives_two_concurrent_deletes() -> None:
    a, b, c = ORMap("a"), ORMap("b"), ORMap("c")
    a.map("m").counter("n").increment(7)
    converged_value(a, b, c)
    a.delete("m")
    b.map("m").delete("n")
    c.map("m").counter("n").decrement(1)
    assert converged_value(a, b, c) == {"m": {"n": -1}}


@every_order
def test_key_with_conflicting_types_converges(order: tuple[int, ...]) -> None:
    a, b, c = ORMap("a"), ORMap("b"), ORMap("c")
    deltas = [a.counter("k").increment(), b.set("k").add(1), c.map("k").flag("f").enable()]
    late = ORMap("late")
    for at in order:
        late.merge(deltas[at])
    converged_value(a, b, c)
    assert late == a
    assert late.value == a.value
    assert (late.counter("k").value, *late.set("k")) == (1, 1)
    assert late.map("k").value == {"f": True}


def test_timestamp_ties_have_the_same_winner_everywhere() -> None:
    maps = [LWWMap(name, clock=frozen_clock()) for name in "abc"]
    for mapping in maps:
        mapping["k"] = mapping.replica
    assert converged_value(*maps) == {"k": "c"}
    registers = [LWWRegister(name, clock=frozen_clock()) for name in "cab"]
    for register in registers:
        register.set(register.replica)
    assert converged_value(*registers) == "c"


def test_winner_does_not_depend_on_merge_order() -> None:
    """Deleting the winner must reveal the loser, so a merge must not discard the loser."""
    a, b = ORMap("a", clock=frozen_clock()), ORMap("b", clock=frozen_clock())
    low, high = a.register("k").set("low"), b.register("k").set("high")
    gone = b.delete("k")
    for order in permutations([low, high, gone]):
        late = ORMap("late")
        for delta in order:
            late.merge(delta)
        assert late.value == {"k": "low"}


# The network.


@every_type
def test_reversed_and_duplicated_deltas_converge(subject: Subject) -> None:
    x = subject.new("x")
    deltas = [change(x, subject.sample) for _ in range(6)]
    late = subject.new("late")
    for delta in [*deltas[::-2], *deltas[1::2], *deltas]:
        assert delta is not None
        late.merge(Delta.from_bytes(delta.to_bytes()))
        late._kernel.check()
    assert late == x
    assert late.to_bytes() == x.to_bytes()


@every_type
def test_fork_and_original_update_independently(subject: Subject) -> None:
    x = subject.new("x")
    change(x, subject.sample)
    fork = x.fork("fork")
    for value in (x, fork, x, fork):
        delta = change(value, subject.sample)
        assert delta is not None
    observer = x.fork("heard")
    assert observer.merge(fork)
    assert fork.merge(x)
    assert observer == fork
    assert not x.context.covers(fork.context)


@every_type
def test_deserialized_replica_does_not_reuse_dots(subject: Subject) -> None:
    x = subject.new("x")
    change(x, subject.sample)
    # This simulates a restart of the same replica.
    restarted = subject.type.from_bytes(x.to_bytes(), "x", clock=frozen_clock())
    delta = change(restarted, subject.sample)
    assert delta is not None
    assert restarted.context.last("x") == x.context.last("x") + 1
    assert x.merge(delta)
    assert x == restarted


# Rights.


@every_order
def test_reordered_transfers_never_yield_a_negative_value(
    order: tuple[int, ...],
) -> None:
    a = BoundedCounter("a")
    made = a.increment(5)
    b = a.fork("b")
    transferred = a.transfer(5, "b")
    b.merge(transferred)
    deltas = [made, transferred, b.decrement(5)]
    late = BoundedCounter("late")
    for at in order:
        late.merge(deltas[at])
        assert late.value >= late.rights >= 0
    assert late.value == converged_value(a, b) == 0
