"""Tests for `LWWMap`: the last writer wins for each entry, for both puts and deletes."""

import math
from collections.abc import Mapping
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import CausalContext, Delta, HybridClock, LWWMap, OutOfRange
from coterie.crdt.core.clock import MAX_TIMESTAMP, MAX_WALL_CLOCK_NS
from coterie.crdt.core.fragment import Fragment
from tests.crdt.laws import keys


def new_store(name: str, now: int = 1000) -> LWWMap:
    return LWWMap(name, clock=HybridClock(lambda: now))


def test_map_implements_mapping() -> None:
    a = new_store("a")
    a["k"] = 1
    assert isinstance(a, Mapping)
    assert (a["k"], a.get("x"), "k" in a, len(a), dict(a)) == (1, None, True, 1, {"k": 1})
    assert list(a.items()) == [("k", 1)]
    del a["k"]
    assert "k" not in a
    assert not a
    with pytest.raises(KeyError):
        a["k"]


def test_later_timestamp_wins_and_replica_name_breaks_ties() -> None:
    early, late, tied = new_store("z", 1), new_store("a", 2), new_store("b", 2)
    early["k"], late["k"], tied["k"] = "early", "late", "tied"
    for order in [(early, late), (late, early)]:
        both = new_store("c")
        for other in order:
            both.merge(other)
        assert both["k"] == "late"
        both.merge(tied)
        assert both["k"] == "tied"


def test_delete_competes_like_any_other_write() -> None:
    a = new_store("a")
    a["k"] = 1
    b = a.fork("b", clock=HybridClock(lambda: 2000))
    deleted = b.delete("k")
    a["k"] = 2  # Concurrent with the delete, and has an earlier timestamp.
    a.merge(deleted)
    assert "k" not in a
    a["k"] = 3  # Has seen the delete, so it wins.
    b.merge(a)
    assert b.value == {"k": 3}
    for absent in ("x", b"k"):
        with pytest.raises(KeyError):
            b.delete(absent)
    b.delete("k")
    with pytest.raises(KeyError):
        b.delete("k")


def test_update_returns_a_single_delta() -> None:
    a, b = new_store("a"), new_store("b")
    b.merge(Delta.from_bytes(a.update({"x": 1, b"x": 2, "y": [3]}).to_bytes()))
    assert a.value == b.value == {"x": 1, "y": [3], b"x": 2}
    assert not b.merge(a.update({}))


@pytest.mark.parametrize("bad", [{"x": {1}}, {1: 1}, {"x" * 5000: 1}, {"x": "\ud800"}])
def test_update_with_invalid_entry_changes_nothing(bad: dict[Any, Any]) -> None:
    a = new_store("a")
    with pytest.raises((TypeError, ValueError)):
        a.update({"first": 1, **bad} if all(type(k) is str for k in bad) else {"first": 1} | bad)
    assert a == new_store("b")


def test_max_timestamp_does_not_lock_keys() -> None:
    a = new_store("a")
    last = Fragment({b"\x01z": ((MAX_TIMESTAMP, "b", 1, "last"),)}, CausalContext([("b", 1, 1)]))
    a.merge(Delta.from_bytes(Delta(LWWMap.KIND, (last,)).to_bytes()))
    b = a.fork("b")
    b.merge(a.update({"a": 1, "z": 2}))
    assert a.value == b.value == {"a": 1, "z": 2}
    b.delete("z")
    a.merge(b)
    assert a.value == {"a": 1}


@pytest.mark.parametrize("change", ["put", "delete", "update"])
def test_out_of_range_clock_raises_and_changes_nothing(change: str) -> None:
    wall = [1000]
    a = LWWMap("a", clock=HybridClock(lambda: wall[0]))
    a["k"] = 1
    before = a.to_bytes()
    wall[0] = MAX_WALL_CLOCK_NS + 1
    arguments: dict[str, tuple[Any, ...]] = {
        "put": ("k", 2),
        "delete": ("k",),
        "update": ({"x": 1},),
    }
    with pytest.raises(OutOfRange):
        getattr(a, change)(*arguments[change])
    assert a.to_bytes() == before
    wall[0] = 1000  # The clock is corrected.
    a["k"] = 2
    assert a.value == {"k": 2}


@pytest.mark.parametrize("ahead", [10**9, 3600 * 10**9, MAX_WALL_CLOCK_NS - 1000])
def test_write_after_merge_wins_despite_clock_skew(ahead: int) -> None:
    a, b = new_store("a", 1000), new_store("b", 1000 + ahead)
    b["k"] = "future"
    a.merge(b)
    a["k"] = "now"
    b.merge(a)
    assert a["k"] == b["k"] == "now"
    b["k"] = "again"
    a.merge(b)
    assert a["k"] == "again"


def test_write_order_survives_backward_clock_jumps() -> None:
    wall = [10**18]
    a = LWWMap("a", clock=HybridClock(lambda: wall[0]))
    b = new_store("b", 10**18)
    for number in range(5):
        b.merge(a.put("k", number))
        assert b["k"] == number
        wall[0] -= 10**15


def test_values_are_copied_in_and_out() -> None:
    a, mine = new_store("a"), {"list": [1]}
    a["k"] = mine
    mine["list"].append(2)
    a["k"]["list"].append(3)
    a.value["k"]["list"].append(4)
    next(iter(a.values()))["list"].append(5)
    next(a.range())[1]["list"].append(6)
    assert a["k"] == {"list": [1]}


def test_values_keep_their_type() -> None:
    a = new_store("a")
    a.update({"nan": math.nan, "zero": -0.0, "one": True, "tuple": (1, 2)})
    b = LWWMap.from_bytes(a.to_bytes(), "b")
    assert repr(b.value) == "{'nan': nan, 'one': True, 'tuple': [1, 2], 'zero': -0.0}"
    assert a == b


@pytest.mark.parametrize("key", [None, 1, ("a",), "\ud800", "x" * 5000])
def test_invalid_key_is_rejected_and_reported_absent(key: Any) -> None:
    a = new_store("a")
    with pytest.raises((TypeError, ValueError)):
        a[key] = 1
    assert key not in a
    assert a.get(key) is None
    assert a == new_store("b")


def test_invalid_value_changes_nothing() -> None:
    a = new_store("a")
    a["k"] = 1
    before = a.to_bytes()
    bad: list[Any] = [{1}, object(), 2**64, -(2**63) - 1, {1: 1}, "\ud800", ["\ud800"], "x" * 2**25]
    for value in bad:
        with pytest.raises((TypeError, ValueError)):
            a.put("k", value)
        with pytest.raises((TypeError, ValueError)):
            a.update({"a": 1, "k": value})
    assert a.to_bytes() == before


def test_map_reads_like_a_dict() -> None:
    a = new_store("a")
    a.update({"b": 2, "a": 1, b"a": 3})
    assert list(a) == ["a", "b", b"a"]
    assert list(a.keys()) == list(a)
    assert list(a.values()) == [1, 2, 3]
    assert dict(a) == a.value == {**a} == {"a": 1, "b": 2, b"a": 3}
    assert a.get("x", "default") == "default"
    assert repr(a) == "LWWMap({'a': 1, 'b': 2, b'a': 3})"
    for absent in ("x", b"b", 1, None, "\ud800"):
        with pytest.raises(KeyError):
            a[absent]  # type: ignore[index]
    with pytest.raises(KeyError):
        del a["x"]
    assert bool(a) is True


@given(
    st.dictionaries(keys, st.integers(0, 9), max_size=8),
    st.sets(keys),
    st.none() | keys,
    st.none() | keys,
)
def test_range_and_prefix_return_sorted_slices(
    entries: dict[Any, int], deleted: set[Any], start: Any, stop: Any
) -> None:
    def order(key: str | bytes) -> tuple[bool, Any]:
        return (type(key) is bytes, key)

    a = new_store("a")
    a.update(entries)
    for key in deleted & entries.keys():
        a.delete(key)
    left = [(k, v) for k, v in entries.items() if k not in deleted]
    left.sort(key=lambda item: order(item[0]))
    assert list(a.items()) == left
    assert list(a) == [key for key, _ in left]
    assert len(a) == len(left)
    assert list(a.range(start, stop)) == [
        (key, value)
        for key, value in left
        if (start is None or order(key) >= order(start))
        and (stop is None or order(key) < order(stop))
    ]
    assert list(a.walk(start, stop)) == list(a.range(start, stop))
    prefix = start if start is not None else ""
    assert list(a.prefix(prefix)) == [
        (key, value)
        for key, value in left
        if type(key) is type(prefix) and key[: len(prefix)] == prefix
    ]


def test_oldest_returns_least_recently_written_keys() -> None:
    a = new_store("a")
    for key in ("c", "a", b"b", "d", "c"):
        a[key] = 1
    del a["a"]
    assert a.oldest(2) == [b"b", "d"]
    assert a.oldest(9) == [b"b", "d", "c"]


def test_map_can_be_modified_during_iteration() -> None:
    a = new_store("a")
    a.update({"a": 1, "b": 2})
    for key in a:
        a.delete(key)
        a.put(key * 2, 0)
    assert list(a) == ["aa", "bb"]
    for key, _ in a.walk():
        a.delete(key)
    assert not a


def test_mutators_accept_keyword_arguments() -> None:
    entries = LWWMap("a")
    entries.put(key="k", value=1)
    assert entries.value == {"k": 1}
