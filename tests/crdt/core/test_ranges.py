"""Contexts that share their gaps must still behave like independent sets of dots."""

from contextlib import ExitStack
from random import Random
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import CausalContext, CrdtError
from coterie.crdt.core import codec, context, ranges
from coterie.crdt.core.fragment import Fragment
from coterie.crdt.store.formats import STORE, decode_fragment
from tests.crdt.messages import body


def dots_of(spans):
    return {(replica, n) for replica, low, high in spans for n in range(low, high + 1)}


def context_of(dots):
    return CausalContext((replica, counter, counter) for replica, counter in sorted(dots))


def random_dots(random, size):
    dots = set()
    for replica in "ab":
        density = random.choice([0, 0.2, 0.5, 0.5, 0.9, 1])
        dots |= dots_of([(replica, 1, random.choice([0, 3, size // 4]))])
        dots |= {(replica, n) for n in range(1, size) if random.random() < density}
    return dots


def check_queries(left, left_dots, right, right_dots):
    assert left.covers(right) == (left_dots >= right_dots)
    assert (left == right) == (left_dots == right_dots)
    assert list(left.beyond(right)) == list(context_of(left_dots - right_dots).spans())
    ahead = left.ahead_of(right)
    assert dots_of(ahead.spans()) | right_dots == left_dots | right_dots
    assert ahead == context_of(left_dots - right_dots).ahead_of(right)
    assert left.count_dots() == len(left_dots)
    assert left.fingerprint() == context_of(left_dots).fingerprint()


def apply_operation(random, size, left, left_dots, right, right_dots):
    """Return a context and its dots. Some operations modify `left` and `left_dots`."""
    match random.choice(["merge", "add", "without", "common", "baseline", "codec"]):
        case "merge":
            assert left.merge(right) == bool(right_dots - left_dots)
            left_dots |= right_dots
        case "add":
            low = random.choice([1, random.randint(1, size)])
            span = random.choice("ab"), low, low + random.choice([0, 2, size // 3])
            assert left.add_span(*span) == bool(dots_of([span]) - left_dots)
            left_dots |= dots_of([span])
        case "without":
            return left.without(right), left_dots - right_dots
        case "common":
            return left.common(right), left_dots & right_dots
        case "baseline":
            assert right.use_baseline(right.as_baseline())
            left.use_baseline(right.baseline)
        case "codec":
            data = codec.encode(STORE, Fragment({}, left), relative=random.random() < 0.5)
            return decode_fragment(data, left.baseline).known, set(left_dots)
    return left.copy(), set(left_dots)


@given(st.integers(), st.sampled_from([1, 2, 4, 8, ranges.MIN_SHARED_RANGES]))
def test_operations_agree_with_python_sets(seed, min_shared):
    random = Random(seed)
    size = 20 + 6 * min_shared
    with ExitStack() as stack:
        for module in (codec, context, ranges):
            stack.enter_context(patch.object(module, "MIN_SHARED_RANGES", min_shared))
        pool = [(context_of(dots), dots) for dots in [random_dots(random, size) for _ in range(3)]]
        for _ in range(15):
            operands = *random.choice(pool), *random.choice(pool)
            check_queries(*operands)
            pool.append(apply_operation(random, size, *operands))
        for result, dots in pool:
            result.check()
            assert dots_of(result.spans()) == dots


@pytest.mark.parametrize(("index", "prefix"), [(0, [0, 1, 8]), (0, [0, 1, 50]), (9, []), (-1, [])])
def test_known_gaps_do_not_excuse_a_malformed_context(index, prefix):
    counters = range(10, 400, 2)
    known = context_of(("a", counter) for counter in counters).copy()
    valid = [number for counter in counters for number in (0, counter, 0)]
    assert decode_fragment(body(STORE, valid)).known == known
    spans = [number for counter in counters for number in (index, counter, 0)]
    with pytest.raises(CrdtError):
        decode_fragment(body(STORE, prefix + spans))
