"""Tests for `CausalContext`, which must behave exactly like a plain set of dots."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import CausalContext, Dot, OutOfRange
from coterie.crdt.core.context import MAX_COUNTER, Span

spans = st.lists(
    st.tuples(st.sampled_from("ab"), st.integers(1, 30), st.integers(0, 6)).map(
        lambda s: (s[0], s[1], s[1] + s[2])
    ),
    max_size=12,
)
dots = st.tuples(st.sampled_from("abc"), st.integers(0, 40))


def dot_set(spans: list[Span]) -> set[Dot]:
    return {(replica, n) for replica, low, high in spans for n in range(low, high + 1)}


@given(spans, dots)
def test_context_contains_exactly_the_added_dots(added: list[Span], dot: Dot) -> None:
    context, expected = CausalContext(), set[Dot]()
    for span in added:
        new_dots = dot_set([span])
        assert context.add_span(*span) == bool(new_dots - expected)
        expected |= new_dots
        context.check()
    assert (dot in context) is (dot in expected)
    assert all(d in context for d in expected)
    assert dot_set(list(context.spans())) == expected
    assert bool(context) is bool(expected)
    assert context == CausalContext(reversed(added))
    assert context.last("a") == max((n for r, n in expected if r == "a"), default=0)


@given(spans)
def test_spans_are_sorted_and_coalesced(added: list[Span]) -> None:
    listed = list(CausalContext(added).spans())
    assert listed == sorted(listed)
    for (one, _, high), (two, low, _) in pairwise(listed):
        assert one != two or low > high + 1


@given(spans, spans)
def test_union_and_difference(one: list[Span], two: list[Span]) -> None:
    context, other = CausalContext(one), CausalContext(two)
    beyond = list(context.beyond(other))
    assert dot_set(beyond) == dot_set(one) - dot_set(two)
    assert list(CausalContext(beyond).spans()) == beyond
    assert context.covers(other) is (dot_set(two) <= dot_set(one))
    union = context.copy()
    assert union.merge(other) == bool(dot_set(two) - dot_set(one))
    union.check()
    assert dot_set(list(union.spans())) == dot_set(one) | dot_set(two)
    assert dot_set([*context.common(other).spans()]) == dot_set(one) & dot_set(two)
    context.common(other).check()
    assert context == CausalContext(one)


@given(spans, st.sampled_from("ab"))
def test_advance_adds_the_dot_after_the_last(added: list[Span], replica: str) -> None:
    context = CausalContext(added)
    counter = context.last(replica) + 1
    assert context.advance(replica) == counter
    context.check()
    assert dot_set([*context.spans()]) == dot_set(added) | {(replica, counter)}


@given(st.permutations(range(1, 12)))
def test_gaps_close_in_any_arrival_order(order: list[int]) -> None:
    context = CausalContext()
    for counter in order:
        assert context.add(("a", counter))
        assert not context.add(("a", counter))
    assert list(context.spans()) == [("a", 1, 11)]


@given(spans, spans)
def test_copy_is_independent(one: list[Span], two: list[Span]) -> None:
    context = CausalContext(one)
    clone = context.copy()
    clone.merge(CausalContext(two))
    assert context == CausalContext(one)
    context.merge(CausalContext(two))
    assert context == clone


def test_counters_are_limited_to_max_counter() -> None:
    context = CausalContext([("a", 1, MAX_COUNTER)])
    assert ("a", MAX_COUNTER) in context
    assert ("a", MAX_COUNTER + 1) not in context
    assert not context.add_span("a", 5, MAX_COUNTER)
    with pytest.raises(OutOfRange, match="replica 'a' has exhausted its dot counter"):
        context.advance("a")
    with pytest.raises(OutOfRange):
        CausalContext([("a", MAX_COUNTER, MAX_COUNTER)]).advance("a")
    assert list(context.beyond(CausalContext([("a", 2, 3)]))) == [
        ("a", 1, 1),
        ("a", 4, MAX_COUNTER),
    ]


def test_context_has_a_repr_and_is_unhashable() -> None:
    context = CausalContext([("b", 1, 2), ("a", 4, 4)])
    assert repr(context) == "CausalContext(a:4-4, b:1-2)"
    assert context != {("a", 4)}
    with pytest.raises(TypeError):
        hash(context)


vectors = st.dictionaries(st.sampled_from("abcd"), st.integers(1, 30))


def beyond_baseline(context):
    """Return the spans that a fragment lists in addition to the baseline of `context`."""
    return context._possibly_new_to_baseline(context.baseline)


def with_baseline(vector: dict[str, int], added: list[Span]) -> CausalContext:
    """Return a context with the dots `added` on top of the baseline `vector`."""
    common = CausalContext((replica, 1, seen) for replica, seen in vector.items())
    return CausalContext(added, common.as_baseline())


@given(vectors, vectors, spans, spans, dots)
def test_baseline_does_not_affect_set_operations(
    one: dict[str, int], two: dict[str, int], added: list[Span], more: list[Span], dot: Dot
) -> None:
    bases = [(one, one), (one, two), (one, {}), ({}, two)]
    for first, second in bases:
        mine, theirs = with_baseline(first, added), with_baseline(second, more)
        plain_mine, plain_theirs = CausalContext(mine.spans()), CausalContext(theirs.spans())
        mine.check()
        assert (dot in mine) is (dot in plain_mine)
        assert bool(mine) is bool(plain_mine)
        assert mine == plain_mine
        assert plain_mine == mine
        assert mine.fingerprint() == plain_mine.fingerprint()
        assert (mine == theirs) is (mine.fingerprint() == theirs.fingerprint())
        assert mine.covers(theirs) is plain_mine.covers(plain_theirs)
        assert [*mine.beyond(theirs)] == [*plain_mine.beyond(plain_theirs)]
        assert mine.common(theirs) == plain_mine.common(plain_theirs)
        assert mine.ahead_of(theirs) == plain_mine.ahead_of(plain_theirs)
        assert CausalContext(beyond_baseline(mine), mine.baseline) == mine
        joined, plain_joined = mine.copy(), plain_mine.copy()
        assert joined.merge(theirs) is plain_joined.merge(plain_theirs)
        joined.check()
        assert joined == plain_joined
        assert mine == plain_mine, "modifying a copy changed the original"
        for replica in "abc":
            assert mine.last(replica) == plain_mine.last(replica)
            assert joined.advance(replica) == plain_joined.advance(replica)
        assert joined == plain_joined


@given(vectors, vectors, spans)
def test_context_rebases_only_onto_a_covered_baseline(
    one: dict[str, int], two: dict[str, int], added: list[Span]
) -> None:
    context, baseline = with_baseline(one, added), with_baseline(two, []).baseline
    before = [*context.spans()]
    covers = context.covers(CausalContext(baseline=baseline))
    assert context.use_baseline(baseline) is covers
    context.check()
    assert [*context.spans()] == before
    assert covers is (context.baseline is baseline)
    own = context.as_baseline()
    assert context.use_baseline(own)
    assert [*context.spans()] == before
    assert all(low > 1 for _, low, _ in beyond_baseline(context)), (
        "only dots after a gap may remain"
    )
