"""Tests for counters, which count every update once, even across resets, and never wrap."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import CrdtError, Delta, GCounter, OutOfRange, PNCounter
from coterie.crdt.types.counter import MAX_COUNTER_TOTAL

Counter = GCounter | PNCounter

both = pytest.mark.parametrize("kind", [GCounter, PNCounter])
changes = pytest.mark.parametrize(
    ("kind", "change"),
    [(GCounter, "increment"), (PNCounter, "increment"), (PNCounter, "decrement")],
)


@both
def test_duplicated_increments_are_counted_once(kind: type[Counter]) -> None:
    a, b, late = kind("a"), kind("b"), kind("late")
    assert (a.value, repr(a)) == (0, f"{kind.__name__}(0)")
    deltas = [a.increment(), a.increment(4), b.increment(7)]
    for value in (a, b, late):
        for delta in [*deltas, *reversed(deltas)]:
            value.merge(delta)
        assert value.value == 12
    assert a == b == late


def test_gcounter_has_no_decrement_or_reset() -> None:
    assert not hasattr(GCounter, "decrement")
    assert not hasattr(GCounter, "reset")


@both
def test_zero_increment_is_a_no_op(kind: type[Counter]) -> None:
    a, b = kind("a"), kind("b")
    b.merge(a.increment(0))
    assert a.value == b.value == 0


def test_increments_and_decrements_add_up_across_replicas() -> None:
    a, b = PNCounter("a"), PNCounter("b")
    a.increment()
    a.increment(4)
    b.decrement(7)
    assert a.merge(b)
    assert b.merge(a)
    assert a.value == b.value == -2


def test_reset_removes_observed_updates_and_keeps_concurrent_updates() -> None:
    a = PNCounter("a")
    a.increment(5)
    b = a.fork("b")
    reset = b.reset()
    a.increment(2)
    a.decrement(1)
    a.merge(reset)
    b.merge(a)
    assert a.value == b.value == 1


def test_concurrent_resets_do_not_subtract_twice() -> None:
    a = PNCounter("a")
    a.increment(5)
    b, c = a.fork("b"), a.fork("c")
    b.reset()
    a.increment(3)
    c.merge(a)
    c.reset()
    a.increment(10)
    for other in (b, c, b):
        a.merge(other)
    assert a.value == 10
    a.reset()
    assert a.value == 0
    assert a.merge(b) is False


def test_reset_of_empty_counter_is_a_no_op() -> None:
    a = PNCounter("a")
    assert not a.fork("b").merge(a.reset())
    a.increment(0)
    a.reset()
    assert a.value == 0
    assert not a.fork("b").merge(a.reset())


def test_reset_delta_covers_every_part() -> None:
    a = PNCounter("a")
    for number in range(20):
        a.merge(PNCounter(f"r{number}").increment(number))
    late = a.fork("late")
    assert late.merge(Delta.from_bytes(a.reset().to_bytes()))
    assert late.value == a.value == 0


def test_later_delta_includes_earlier_increments_of_its_replica() -> None:
    a, b = PNCounter("a"), PNCounter("b")
    first, second = a.increment(3), a.increment(4)
    b.merge(second)
    assert b.value == 7
    b.merge(first)
    b.merge(second)
    assert b.value == 7
    assert b == a


def test_fork_and_original_count_independently() -> None:
    a = PNCounter("a")
    a.increment(10)
    b = a.fork("b")
    a.increment(1)
    b.increment(2)
    assert (a.value, b.value) == (11, 12)
    a.merge(b)
    b.merge(a)
    assert a.value == b.value == 13


@changes
@pytest.mark.parametrize("amount", [-1, -(2**63), 2**63, 2**64])
def test_out_of_range_amount_changes_nothing(kind: type[Counter], change: str, amount: int) -> None:
    a = kind("a")
    a.increment(3)
    before = a.to_bytes()
    with pytest.raises(ValueError, match=r"negative|63 bits"):
        getattr(a, change)(amount)
    assert a.to_bytes() == before


@changes
@pytest.mark.parametrize("amount", [True, 1.0, "1", None, ""])
def test_amount_must_be_an_int(kind: type[Counter], change: str, amount: Any) -> None:
    a = kind("a")
    with pytest.raises(TypeError, match=f"not {type(amount).__name__}"):
        getattr(a, change)(amount)
    assert a == kind("b")


def test_totals_are_limited_to_63_bits() -> None:
    a = PNCounter("a")
    a.increment(MAX_COUNTER_TOTAL)
    assert PNCounter.from_bytes(a.to_bytes(), "b").value == MAX_COUNTER_TOTAL
    with pytest.raises(OutOfRange):
        a.increment()
    a.decrement(MAX_COUNTER_TOTAL)
    assert a.value == 0
    with pytest.raises(OutOfRange):
        a.decrement()
    with pytest.raises(CrdtError):
        a.increment()
    assert a.value == 0


def test_gcounter_is_limited_to_63_bits() -> None:
    a = GCounter("a")
    a.increment(MAX_COUNTER_TOTAL - 1)
    b = GCounter.from_bytes(a.to_bytes(), "b")
    b.increment()
    before = b.to_bytes()
    with pytest.raises(OutOfRange):
        b.increment()
    assert b.to_bytes() == before
    a.increment()
    a.merge(b)
    assert a.value == MAX_COUNTER_TOTAL + 1


def test_value_is_also_bounded_below() -> None:
    a, b = PNCounter("a"), PNCounter("b")
    b.decrement(MAX_COUNTER_TOTAL)
    a.merge(b)
    before = a.to_bytes()
    with pytest.raises(OutOfRange):
        a.decrement()
    assert a.to_bytes() == before
    a.increment(2)
    a.decrement(1)
    assert a.value == 1 - MAX_COUNTER_TOTAL


def test_reset_does_not_free_up_the_range_of_totals() -> None:
    """Totals only grow, so a replica can add at most 63 bits over a counter's lifetime."""
    a = PNCounter("a")
    a.increment(MAX_COUNTER_TOTAL)
    a.reset()
    with pytest.raises(OutOfRange):
        a.increment()
    assert a.value == 0


def test_merge_beyond_63_bits_does_not_wrap() -> None:
    a, b = PNCounter("a"), PNCounter("b")
    a.increment(MAX_COUNTER_TOTAL)
    b.increment(MAX_COUNTER_TOTAL)
    assert a.merge(b)
    assert a.value == 2 * MAX_COUNTER_TOTAL
    with pytest.raises(OutOfRange):
        a.fork("c").increment()
    a.decrement(MAX_COUNTER_TOTAL)
    assert a.value == MAX_COUNTER_TOTAL


@given(st.lists(st.integers(0, 2**62), max_size=6))
def test_increments_are_exact_or_rejected(amounts: list[int]) -> None:
    a, total = PNCounter("a"), 0
    for amount in amounts:
        if total + amount <= MAX_COUNTER_TOTAL:
            a.increment(amount)
            total += amount
        else:
            with pytest.raises(OutOfRange):
                a.increment(amount)
    assert a.value == total
