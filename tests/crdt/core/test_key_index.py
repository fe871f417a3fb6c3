"""Tests for the lazy key index, which must always agree with sorting all keys from scratch."""

from collections.abc import Collection, Iterator
from itertools import pairwise
from typing import Any
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import HybridClock
from coterie.crdt.core import key_index as order
from coterie.crdt.core.expiry import ExpiryIndex
from coterie.crdt.core.key_index import SORT_SLICE_KEYS, WALK_PAGE_KEYS, KeyIndex
from tests.crdt.examples import at_least

Step = tuple[Any, ...]

keys = st.lists(st.sampled_from([b"/", b"a", b"b", b"\xff"]), max_size=5).map(b"".join)
steps = st.one_of(
    st.tuples(st.sampled_from(["show", "show", "show", "hide", "drop", "touch"]), keys),
    st.tuples(st.just("count"), keys),
    st.tuples(st.just("names"), keys),
    st.tuples(st.just("range"), keys, keys | st.none()),
    st.tuples(st.just("first"), keys, keys),
    st.tuples(st.just("walk"), keys, keys | st.none()),
    st.just(("advance",)),
    st.just(("advance",)),
    st.just(("replace",)),
)


def slashes(key: bytes) -> Iterator[tuple[int, int, int]]:
    """Yield the steps of a path whose names are terminated by slashes."""
    start = 0
    while (end := key.find(b"/", start)) >= 0:
        yield start, end, end + 1
        start = end + 1


class CountingKeys(Collection[bytes]):
    """A collection of all keys that counts how often it is iterated."""

    def __init__(self, model: Model) -> None:
        self._model = model

    def __contains__(self, key: object) -> bool:
        return key in self._model.visibility

    def __len__(self) -> int:
        return len(self._model.visibility)

    def __iter__(self) -> Iterator[bytes]:
        self._model.full_scans += 1
        return iter([*self._model.visibility])


class Model:
    """A model of visible and hidden keys, which notifies the index under test of every change."""

    def __init__(self) -> None:
        self.visibility: dict[bytes, bool] = {}
        self.full_scans = 0
        expiries = ExpiryIndex({}, HybridClock(), lambda _: None)
        self.key_index = KeyIndex(self._is_shown, self._all_keys, slashes, expiries)

    def _is_shown(self, key: bytes) -> bool:
        return self.visibility.get(key, False)

    def _all_keys(self) -> Collection[bytes]:
        return CountingKeys(self)

    def visible_keys(self) -> list[bytes]:
        return sorted(key for key, shown in self.visibility.items() if shown)

    def show(self, key: bytes) -> None:
        self.visibility[key] = True
        self.key_index.mark_changed(key)

    def hide(self, key: bytes) -> None:
        self.visibility[key] = False
        self.key_index.mark_changed(key)

    def drop(self, key: bytes) -> None:
        self.visibility.pop(key, None)
        self.key_index.mark_changed(key)

    def touch(self, key: bytes) -> None:
        self.key_index.mark_changed(key)

    def replace(self) -> None:
        self.visibility = {key + b"a": not shown for key, shown in self.visibility.items()}
        self.key_index.invalidate()

    def count(self, prefix: bytes) -> None:
        expected = sum(1 for key in self.visible_keys() if key.startswith(prefix))
        assert self.key_index.count(prefix) == expected

    def names(self, prefix: bytes) -> None:
        """Check the name count, which is defined only if `prefix` ends at a step boundary."""
        if not prefix or prefix.endswith(b"/"):
            expected = {
                key[:end] for key in self.visible_keys() for start, end, _ in slashes(key)
                if key[:start] == prefix
            }  # fmt: skip
            assert self.key_index.count_names(prefix) == len(expected)

    def range(self, low: bytes, high: bytes | None) -> None:
        expected = [
            key for key in self.visible_keys() if low <= key and (high is None or key < high)
        ]
        assert list(self.key_index.range(low, high)) == expected

    def walk(self, low: bytes, high: bytes | None) -> None:
        expected = [
            key for key in self.visible_keys() if low <= key and (high is None or key < high)
        ]
        assert list(self.key_index.walk(low, high)) == expected

    def advance(self) -> None:
        self.key_index.advance()

    def first(self, low: bytes, prefix: bytes) -> None:
        first = min((key for key in self.visible_keys() if low <= key), default=None)
        expected = first if first is not None and first.startswith(prefix) else None
        assert self.key_index.first(low, prefix) == expected


def assert_matches_model(history: list[Step]) -> None:
    model = Model()
    for name, *arguments in history:
        getattr(model, name)(*arguments)
    model.range(b"", None)
    model.count(b"")


@at_least(40)
@given(st.lists(steps, max_size=60))
def test_index_matches_sorted_keys(history: list[Step]) -> None:
    with patch.multiple(order, SORT_SLICE_KEYS=2, WALK_PAGE_KEYS=2):
        assert_matches_model(history)


def test_advance_sorts_keys_ahead_of_the_read() -> None:
    model = Model()
    for number in range(5 * SORT_SLICE_KEYS):
        model.show(b"%d" % (number * 7919 % (5 * SORT_SLICE_KEYS)))
    steps = 0
    while model.key_index.advance():
        steps += 1
        # Keys that change between slices must be sorted too.
        for number in range(5):
            model.hide(b"%d" % (steps * 5 + number))
            model.show(b"new %d" % (steps * 5 + number))
    assert steps == 5
    model.range(b"", None)
    model.names(b"")
    assert model.full_scans == 1
    for number in range(2 * SORT_SLICE_KEYS):
        model.show(b"later %d" % number)
    assert model.key_index.advance()
    assert not model.key_index.advance()
    model.range(b"", None)
    model.names(b"")
    assert model.full_scans == 1


@pytest.mark.parametrize("steps", [1, 9])
def test_read_between_slices_sorts_the_remaining_keys(steps: int) -> None:
    model = Model()
    for number in range(10 * SORT_SLICE_KEYS):
        model.show(b"%d" % number)
    for _ in range(steps):
        assert model.key_index.advance()
    model.range(b"", None)
    model.names(b"")


def test_walk_resumes_after_the_last_key_despite_writes() -> None:
    model = Model()
    for number in range(3 * WALK_PAGE_KEYS):
        model.show(b"%04d" % number)
    walked = []
    for key in model.key_index.walk(b"", None):
        walked.append(key)
        model.drop(key)
        model.show(b"0000 behind")
    assert walked == [b"%04d" % number for number in range(3 * WALK_PAGE_KEYS)]


def test_keys_are_not_sorted_before_the_first_read() -> None:
    model = Model()
    for number in range(1000):
        model.show(b"%d" % number)
    assert model.full_scans == 0
    model.count(b"1")
    assert model.full_scans == 1


@pytest.mark.parametrize(("changes", "scans"), [(1, 1), (142, 1), (143, 2), (999, 2)])
def test_few_changes_are_inserted_and_many_trigger_a_rebuild(changes: int, scans: int) -> None:
    model = Model()
    for number in range(1000):
        model.show(b"%03d" % number)
    model.names(b"")
    model.count(b"")
    for number in range(changes):
        model.hide(b"%03d" % (number * 7 % 1000))
        model.show(b"new/%03d" % number)
        model.hide(b"new/%03d" % number)
    model.range(b"", None)
    model.names(b"")
    model.count(b"new")
    assert model.full_scans == scans


def test_open_range_iterator_is_unaffected_by_writes() -> None:
    model = Model()
    for key in [b"a", b"b", b"c"]:
        model.show(key)
    keys = model.key_index.range(b"a", b"c")
    model.drop(b"b")
    assert list(keys) == [b"a", b"b"]
    model.range(b"a", b"c")


@pytest.mark.parametrize(
    ("size", "max_ranges", "ranges"), [(48, 4096, 21), (48, 10, 10), (2000, 9, 1)]
)
def test_bounds_divide_all_keys_into_equal_ranges(size: int, max_ranges: int, ranges: int) -> None:
    model = Model()
    for number in range(1000):
        model.show(b"%04d" % number)
    bounds = [b"", *model.key_index.bounds(size, max_ranges), None]
    counts = [len([*model.key_index.range(*ends)]) for ends in pairwise(bounds)]
    assert len(counts) == ranges
    assert sum(counts) == 1000
    assert set(counts[:-1]) <= {max(size, -(-1000 // max_ranges))}
