"""Tests for `ORSet`: an add wins over a concurrent remove, which affects only observed adds."""

import math
from typing import Any

import pytest

from coterie.crdt import CausalContext, Delta, HybridClock, ORSet
from tests.calls import count_calls


def test_add_survives_concurrent_remove() -> None:
    a = ORSet("a")
    a.add("x")
    b = a.fork("b")
    removed, again = a.remove("x"), b.add("x")
    for value in (a, b, ORSet("c")):
        value.merge(again)
        value.merge(removed)
        assert value.value == {"x"}
    assert a == b


def test_remove_cancels_all_observed_adds() -> None:
    a, b = ORSet("a"), ORSet("b")
    a.add("x")
    b.add("x")
    a.merge(b)
    b.merge(a.remove("x"))
    assert "x" not in a
    assert "x" not in b
    assert a.merge(b) is False


def test_removed_element_can_be_added_again() -> None:
    a, b = ORSet("a"), ORSet("b")
    changes = [a.add("x"), a.remove("x"), a.add("x")]
    for change in reversed(changes):
        b.merge(change)
        assert b.value == {"x"}
    b.remove("x")
    a.merge(b)
    assert a.value == frozenset()


def test_remove_arriving_early_cancels_late_add() -> None:
    a, b = ORSet("a"), ORSet("b")
    added, removed = a.add("x"), a.remove("x")
    b.merge(removed)
    assert b.merge(added)
    assert b.value == frozenset()
    assert b == a


def test_remove_also_cancels_superseded_adds() -> None:
    a, b = ORSet("a"), ORSet("b")
    first, _lost, removed = a.add("x"), a.add("x"), a.remove("x")
    b.merge(removed)
    assert b.merge(first)
    assert b.value == frozenset()


def test_full_state_merge_recovers_from_a_lost_delta() -> None:
    a, b = ORSet("a"), ORSet("b")
    first, _lost, removed = a.add("x"), a.add("x"), a.remove("x")
    b.merge(removed)
    b.merge(first)
    b.merge(a)
    assert b == a
    assert b.value == frozenset()


def test_clear_removes_only_observed_elements() -> None:
    a = ORSet("a")
    for element in (1, "x", (1, 2)):
        a.add(element)
    b = a.fork("b")
    cleared = a.clear()
    b.add("new")
    b.add(1)
    b.merge(cleared)
    assert set(b) == {"new", 1}
    assert len(a) == 0


def test_removing_absent_elements_changes_nothing() -> None:
    a = ORSet("a")
    with pytest.raises(KeyError, match="x"):
        a.remove("x")
    assert not a.fork("b").merge(a.discard("x"))
    assert not a.fork("b").merge(a.clear())
    assert a == ORSet("b")


def test_removed_elements_leave_only_the_context() -> None:
    a = ORSet("a")
    for number in range(100):
        a.add(number)
        a.remove(number)
    assert not a._kernel.entries
    assert not a._kernel.extra_contexts
    assert a._kernel.context == CausalContext([("a", 1, 200)])
    assert len(a.to_bytes()) < 20


def test_merge_reports_a_change_if_only_the_context_grows() -> None:
    a, b = ORSet("a"), ORSet("b")
    a.add("x")
    a.clear()
    assert a != b
    assert b.merge(a) is True
    assert b.merge(a) is False
    assert a == b


def test_elements_are_distinguished_by_type_and_value() -> None:
    a = ORSet("a")
    for element in (1, 1.0, True, 0.0, -0.0, math.nan, "1", b"1", None):
        a.add(element)
    assert len(a) == 9
    assert [repr(e) for e in a] == [repr(e) for e in ORSet.from_bytes(a.to_bytes(), "b")]
    # Python considers 1, 1.0 and True equal, and also the two zeros.
    assert len(a.value) == 6
    a.remove(math.nan)
    a.remove(1)
    assert 1 not in a
    assert 1.0 in a
    assert True in a


def test_list_elements_become_tuples() -> None:
    a = ORSet("a")
    a.add([1, [2, b"x"]])
    assert a.value == {(1, (2, b"x"))}
    assert (1, [2, b"x"]) in a
    a.remove((1, (2, b"x")))
    assert len(a) == 0


@pytest.mark.parametrize("element", [{}, {1}, object(), ({},), 2**64, "\ud800", "x" * 5000])
def test_invalid_element_is_rejected_and_reported_absent(element: Any) -> None:
    a = ORSet("a")
    for change in (a.add, a.remove, a.discard):
        with pytest.raises((TypeError, ValueError)):
            change(element)
    assert element not in a
    assert a == ORSet("b")


def test_orset_reads_like_a_set() -> None:
    a = ORSet("a")
    for element in ("b", 2, None, b"b", (1,), "a", 1):
        a.add(element)
    assert len(a) == len(list(a)) == 7
    assert (1 in a, 3 in a, (1,) in a, [1] in a) == (True, False, True, True)
    assert list(a) == list(ORSet.from_bytes(a.to_bytes(), "b"))
    assert list(a) == list(reversed_copy(a))
    assert list(a.walk()) == list(a)
    assert a.value == {"b", 2, None, b"b", (1,), "a", 1}
    one = ORSet("b")
    one.add("x")
    assert repr(one) == "ORSet(frozenset({'x'}))"


def reversed_copy(original: ORSet) -> ORSet:
    """Return a set with the same elements, added in reverse order."""
    result = ORSet("twin")
    for element in reversed(list(original)):
        result.add(element)
    return result


def test_every_mutator_returns_its_delta() -> None:
    a, b = ORSet("a"), ORSet("b")
    for method, element in [("add", 1), ("add", 1), ("remove", 1), ("add", 2), ("discard", 2)]:
        assert b.merge(Delta.from_bytes(getattr(a, method)(element).to_bytes()))
        assert b == a
    a.add(3)
    assert b.merge(Delta.from_bytes(a.clear().to_bytes()))
    assert b.value == a.value == frozenset()


def test_element_size_and_depth_are_limited() -> None:
    a = ORSet("a")
    a.add("x" * 1000)
    nested: Any = ()
    for _ in range(63):
        nested = (nested,)
    a.add(nested)
    assert nested in a
    for bad in ("x" * 5000, b"x" * 5000, (nested,), tuple(range(3000))):
        with pytest.raises(ValueError, match=r"larger|deeper"):
            a.add(bad)
        assert bad not in a
    assert len(a) == 2


def test_set_can_be_modified_during_iteration() -> None:
    a = ORSet("a")
    for number in range(5):
        a.add(number)
    for element in a:
        a.remove(element)
        a.add(element + 10)
    assert a.value == {10, 11, 12, 13, 14}


def set_of(elements):
    result = ORSet("a")
    result.update(elements)
    return result


@pytest.mark.parametrize(
    ("operation", "expected"),
    [
        (lambda small, large: small & large, {5}),
        (lambda small, large: large & small, {5}),
        (lambda small, large: large.intersection(small, large), {5}),
        (lambda small, large: small - large, {True, 7.0}),
        (lambda small, large: small.difference([7.0], large), {True}),
        (lambda small, large: small <= large, False),
        (lambda small, large: large <= small, False),
        (lambda small, large: small.issuperset(large), False),
        (lambda small, large: small.isdisjoint(large), False),
        (lambda small, large: large.isdisjoint(small), False),
        (lambda _, large: set_of([5, 6]) < large, True),
        (lambda _, large: set_of([True]).isdisjoint(large), True),
    ],
)
def test_algebra_with_a_small_set_does_not_decode_a_large_set(operation, expected):
    small, large = set_of([5, True, 7.0]), set_of(range(1000))
    assert operation(small, large) == expected
    assert count_calls(lambda: operation(small, large)) < len(large)


def test_algebra_ignores_the_expired_elements_of_a_large_set():
    now = 10**18
    large = ORSet("a", clock=HybridClock(lambda: now))
    large.update(range(100))
    large.add("brief", ttl=1)
    small = set_of(["brief", 1])
    assert small <= large
    now += 2 * 10**9
    assert small & large == {1}
    assert small - large == {"brief"}
