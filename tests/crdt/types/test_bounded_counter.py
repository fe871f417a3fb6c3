"""Tests for `BoundedCounter`, which never drops below zero, even during a partition."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import BoundedCounter, CrdtError, Delta, InsufficientRights, OutOfRange
from coterie.crdt.types.counter import MAX_COUNTER_TOTAL
from tests.crdt.histories import ReplicaGroup, histories
from tests.crdt.laws import SUBJECTS

(SUBJECT,) = (subject for subject in SUBJECTS if subject.type is BoundedCounter)


def counter_with_rights(n: int, name: str = "a") -> BoundedCounter:
    counter = BoundedCounter(name)
    counter.increment(n)
    return counter


def test_increment_gives_rights_to_the_incrementing_replica() -> None:
    a = BoundedCounter("a")
    assert (a.value, a.rights) == (0, 0)
    a.increment()
    a.increment(4)
    a.decrement()
    a.decrement(2)
    assert (a.value, a.rights) == (2, 2)
    b = a.fork("b")
    assert (b.value, b.rights) == (2, 0)
    assert repr(a) == "BoundedCounter(2)"


def test_transfer_moves_rights() -> None:
    a = counter_with_rights(5)
    b, c = a.fork("b"), a.fork("c")
    transferred = a.transfer(3, "b")
    assert (a.value, a.rights) == (5, 2)
    assert b.merge(Delta.from_bytes(transferred.to_bytes()))
    assert (b.value, b.rights) == (5, 3)
    c.merge(b.transfer(2, "c"))
    b.decrement(1)
    for other in (a, b, c, a, b):
        other.merge(a)
        other.merge(b)
        other.merge(c)
    assert [(x.value, x.rights) for x in (a, b, c)] == [(4, 2), (4, 0), (4, 2)]
    assert a == b == c


def test_only_one_concurrent_heir_keeps_the_rights() -> None:
    a = counter_with_rights(10)
    a.transfer(4, "b")
    heirs = [a.fork(name) for name in "bcd"]
    for heir in heirs:
        heir.inherit("a")
    for one in heirs:
        for other in heirs:
            one.merge(other)
    assert {(x.value, x.rights_of("b"), x.rights_of("c"), x.rights_of("d")) for x in heirs} == {
        (10, 4, 0, 6)
    }


def test_rights_can_be_transferred_to_a_future_replica() -> None:
    a = counter_with_rights(5)
    a.transfer(2, "late")
    late = BoundedCounter.from_bytes(a.to_bytes(), "late")
    assert (late.value, late.rights) == (5, 2)


@pytest.mark.parametrize("n", [3, 2**62, MAX_COUNTER_TOTAL])
def test_insufficient_rights_raise_and_change_nothing(n: int) -> None:
    a = counter_with_rights(2)
    # The value is high enough, but the rights belong to "b".
    a.merge(counter_with_rights(100, "b"))
    before = a.to_bytes()
    with pytest.raises(InsufficientRights, match="rights to 2"):
        a.decrement(n)
    with pytest.raises(CrdtError, match="transfer" if n <= 102 else "whole stock is only 102"):
        a.transfer(n, "b")
    assert a.to_bytes() == before
    assert (a.value, a.rights) == (102, 2)


def test_replica_can_spend_exactly_its_rights() -> None:
    a = counter_with_rights(2)
    a.decrement(2)
    with pytest.raises(InsufficientRights):
        a.decrement()
    with pytest.raises(InsufficientRights):
        a.transfer(1, "b")
    assert (a.value, a.rights) == (0, 0)


def test_transfer_to_self_is_a_no_op() -> None:
    a = counter_with_rights(2)
    before = a.to_bytes()
    for n in (0, 2, 3):
        assert not a.fork("b").merge(a.transfer(n, "a"))
    assert a.to_bytes() == before


def test_zero_amounts_are_allowed() -> None:
    a = BoundedCounter("a")
    for delta in (a.increment(0), a.decrement(0), a.transfer(0, "b")):
        assert isinstance(delta, Delta)
    assert (a.value, a.rights) == (0, 0)


@pytest.mark.parametrize("change", [("increment",), ("decrement",), ("transfer", "b")])
@pytest.mark.parametrize(
    ("n", "error"),
    [
        (-1, ValueError),
        (-(2**64), ValueError),
        (1.0, TypeError),
        (True, TypeError),
        ("1", TypeError),
    ],
)
def test_amount_must_be_a_non_negative_int(
    change: tuple[str, ...], n: Any, error: type[Exception]
) -> None:
    a = counter_with_rights(2)
    before = a.to_bytes()
    method, *to = change
    with pytest.raises(error, match=r"the amount"):
        getattr(a, method)(n, *to)
    assert a.to_bytes() == before


@pytest.mark.parametrize("to", ["", None, 1, b"b", "\ud800"])
def test_transfer_requires_a_valid_replica_name(to: Any) -> None:
    a = counter_with_rights(2)
    before = a.to_bytes()
    with pytest.raises(ValueError, match=r"name|surrogates"):
        a.transfer(1, to)
    assert a.to_bytes() == before


def test_totals_are_limited_to_63_bits() -> None:
    a = counter_with_rights(MAX_COUNTER_TOTAL)
    assert BoundedCounter.from_bytes(a.to_bytes(), "b").value == MAX_COUNTER_TOTAL
    with pytest.raises(OutOfRange):
        a.increment()
    a.decrement(MAX_COUNTER_TOTAL)
    with pytest.raises(ValueError, match="63 bits"):
        a.increment()
    assert (a.value, a.rights) == (0, 0)


def test_transfer_is_rejected_before_its_total_overflows() -> None:
    a = counter_with_rights(MAX_COUNTER_TOTAL)
    b = a.fork("b")
    b.merge(a.transfer(MAX_COUNTER_TOTAL, "b"))
    a.merge(b.transfer(MAX_COUNTER_TOTAL, "a"))
    before = a.to_bytes()
    with pytest.raises(OutOfRange):
        a.transfer(1, "b")
    assert a.to_bytes() == before
    assert (a.value, a.rights) == (MAX_COUNTER_TOTAL, MAX_COUNTER_TOTAL)


def test_merge_beyond_63_bits_does_not_wrap() -> None:
    a = counter_with_rights(MAX_COUNTER_TOTAL)
    a.merge(counter_with_rights(MAX_COUNTER_TOTAL, "b"))
    assert (a.value, a.rights) == (2 * MAX_COUNTER_TOTAL, MAX_COUNTER_TOTAL)
    a.decrement(MAX_COUNTER_TOTAL)
    assert a.value == MAX_COUNTER_TOTAL


def test_decrement_arriving_before_transfer_never_yields_a_negative_value() -> None:
    a = counter_with_rights(5)
    b = a.fork("b")
    transferred = a.transfer(5, "b")
    b.merge(transferred)
    used = b.decrement(5)
    observer = BoundedCounter("far")
    seen = []
    for delta in (used, transferred):
        observer.merge(delta)
        seen.append((observer.value, observer.rights))
    assert seen == [(0, 0), (0, 0)]
    other = BoundedCounter("other")
    other.merge(transferred)
    other.merge(used)
    assert (other.value, other) == (0, observer)


def test_chain_of_transfers_converges_in_reverse_order() -> None:
    a = counter_with_rights(3)
    b, c = BoundedCounter("b"), BoundedCounter("c")
    deltas = [a.increment(1), first := a.transfer(4, "b")]
    b.merge(first)
    deltas += [second := b.transfer(3, "c"), b.decrement()]
    c.merge(second)
    deltas += [c.decrement(2)]
    observer = BoundedCounter("far")
    for delta in reversed(deltas):
        observer.merge(delta)
        assert observer.value >= 0
    assert observer.value == 1


@given(histories(SUBJECT, size=40))
def test_value_is_never_negative_and_exact_after_convergence(history: list[Any]) -> None:
    group = ReplicaGroup(SUBJECT)
    for step in history:
        group.run([step])
        assert all(counter.value >= counter.rights >= 0 for counter in group.values.values())
    group.converge()
    events = [event.call for event in group.reference.history.events]
    exact = sum(n for kind, n, *_ in events if kind == "increment")
    exact -= sum(n for kind, n, *_ in events if kind == "decrement")
    assert {counter.value for counter in group.values.values()} == {exact}
    assert sum(counter.rights for counter in group.values.values()) <= exact


@given(st.integers(1, 20), st.lists(st.integers(1, 8), max_size=10))
def test_partitioned_replicas_cannot_oversell(stock: int, orders: list[int]) -> None:
    """Split the rights between two sides of a partition, which then sell independently."""
    left = counter_with_rights(stock, "left")
    left_part = left.transfer(stock // 2, "right")
    right = BoundedCounter("right")
    right.merge(left)
    right.merge(left_part)
    sold = 0
    for at, n in enumerate(orders):
        try:
            (left, right)[at % 2].decrement(n)
        except InsufficientRights:
            continue
        sold += n
    left.merge(right)
    assert left.value == stock - sold >= 0
