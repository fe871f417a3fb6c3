"""Tests for `ORMap`: implicit creation, arbitrary nesting, and observed-remove deletes."""

from typing import Any

import pytest

from coterie.crdt import (
    CrdtError,
    Delta,
    EWFlag,
    HybridClock,
    LWWRegister,
    MVRegister,
    ORMap,
    ORSet,
    PNCounter,
)

ACCESSORS = ["counter", "set", "map", "register", "mvregister", "flag"]

FIRST_UPDATES: dict[str, tuple[Any, ...]] = {
    "counter": ("increment", 3),
    "set": ("add", "x"),
    "register": ("set", "x"),
    "mvregister": ("set", "x"),
    "flag": ("enable",),
}
VALUES = {"counter": 3, "set": {"x"}, "register": "x", "mvregister": ["x"], "flag": True}

every_leaf = pytest.mark.parametrize("accessor", FIRST_UPDATES)


def new_store(name: str = "a") -> ORMap:
    return ORMap(name, clock=HybridClock(lambda: 1000))


def put(mapping: ORMap, accessor: str, key: str | bytes = "k") -> Delta:
    method, *arguments = FIRST_UPDATES[accessor]
    delta = getattr(getattr(mapping, accessor)(key), method)(*arguments)
    assert isinstance(delta, Delta)
    return delta


def populated_map() -> ORMap:
    """Return a map with one value of each type at the top level and three levels deep."""
    mapping = new_store()
    for accessor in FIRST_UPDATES:
        put(mapping, accessor, accessor)
        put(mapping.map("m").map("m").map("m"), accessor, accessor)
    return mapping


def test_accessors_return_the_standalone_types() -> None:
    a = new_store()
    views = [getattr(a, accessor)(accessor) for accessor in ACCESSORS]
    assert [type(view) for view in views] == [
        PNCounter, ORSet, ORMap, LWWRegister, MVRegister, EWFlag
    ]  # fmt: skip
    assert (len(a), list(a), a.value, repr(a)) == (0, [], {}, "ORMap({})")


def test_key_exists_while_it_has_a_visible_leaf() -> None:
    a = populated_map()
    assert list(a) == sorted([*FIRST_UPDATES, "m"])
    assert len(a) == 6
    assert a.value == {**VALUES, "m": {"m": {"m": VALUES}}}
    inner = a.map("m").map("m").map("m")
    for accessor in FIRST_UPDATES:
        del inner[accessor]
        del a[accessor]
        assert accessor not in a
        assert accessor not in inner
    assert a.value == {}
    assert len(a) == 0
    assert "m" not in a


def test_emptied_value_disappears_from_the_map() -> None:
    a = new_store()
    for accessor, undo in [("counter", "reset"), ("set", "clear"), ("flag", "disable")]:
        put(a, accessor, accessor)
        assert accessor in a
        getattr(getattr(a, accessor)(accessor), undo)()
        assert accessor not in a
    assert a.value == {}


def test_counter_that_sums_to_zero_stays_in_the_map() -> None:
    a = new_store()
    a.counter("k").increment(2)
    a.counter("k").decrement(2)
    assert a.value == {"k": 0}


def test_view_reflects_later_updates() -> None:
    a = new_store()
    view, b = a.map("m").set("s"), new_store("b")
    b.merge(a.map("m").set("s").add(1))
    assert view.value == {1}
    a.merge(b.map("m").set("s").add(2))
    assert sorted(view) == [1, 2]
    assert (len(view), 2 in view) == (2, True)
    a.delete("m")
    assert view.value == frozenset()
    view.add(3)
    assert a.value == {"m": {"s": {3}}}


def test_nested_update_returns_a_delta_of_the_outer_map() -> None:
    a, b = populated_map(), new_store("b")
    for accessor in FIRST_UPDATES:
        other = new_store(f"the one with a {accessor}")
        delta = put(other.map("m").map("n"), accessor)
        assert b.merge(Delta.from_bytes(delta.to_bytes()))
        assert b.value["m"]["n"] == {"k": VALUES[accessor]}
        b.delete("m")
    assert b.merge(a)
    assert b.value == a.value


@every_leaf
def test_delete_removes_observed_data_at_every_depth(accessor: str) -> None:
    a = new_store()
    put(a, accessor)
    put(a.map("m"), accessor)
    put(a.map("m").map("m"), accessor)
    b = a.fork("b")
    assert b.merge(Delta.from_bytes(a.delete("m").to_bytes()))
    assert a.value == b.value == {"k": VALUES[accessor]}
    b.delete("k")
    a.merge(b)
    assert a.value == {}
    assert a == b


@every_leaf
def test_concurrent_update_survives_delete_without_old_data(accessor: str) -> None:
    a = new_store()
    put(a.map("m"), accessor, "old")
    put(a.map("m"), accessor, "k")
    b = a.fork("b", clock=HybridClock(lambda: 1000))
    deleted, again = a.delete("m"), put(b.map("m"), accessor, "k")
    for order in ([deleted, again], [again, deleted]):
        late = new_store("late")
        for delta in order:
            late.merge(delta)
        assert late.value == {"m": {"k": VALUES[accessor]}}
    a.merge(b)
    b.merge(a)
    assert a.value == b.value == {"m": {"k": VALUES[accessor]}}


def test_deleting_a_missing_key_raises_key_error() -> None:
    a = populated_map()
    before = a.to_bytes()
    for absent in ("nothing", b"m", "", b""):
        with pytest.raises(KeyError):
            a.delete(absent)
        with pytest.raises(KeyError):
            del a.map("m")[absent]
    assert a.to_bytes() == before
    a.delete("m")
    with pytest.raises(KeyError, match="m"):
        a.delete("m")


@pytest.mark.parametrize("accessor", ACCESSORS)
@pytest.mark.parametrize("existing", ACCESSORS)
def test_key_cannot_be_opened_with_a_different_type(existing: str, accessor: str) -> None:
    a = new_store()
    parent = a.map("outer")
    if existing == "map":
        put(parent.map("k"), "flag")
    else:
        put(parent, existing)
    before = a.to_bytes()
    if accessor != existing:
        with pytest.raises(CrdtError, match="'k' is a "):
            getattr(parent, accessor)("k")
        assert a.to_bytes() == before
        del parent["k"]
    getattr(parent, accessor)("k")
    assert a.value in ({}, {"outer": parent.value})


def test_stale_view_cannot_write_after_the_key_changes_type() -> None:
    a, b = new_store(), new_store("b")
    counter, leaf = a.counter("k"), a.map("k").flag("x")
    b.register("k").set(1)
    a.merge(b)
    before = a.to_bytes()
    with pytest.raises(CrdtError, match="'k' is a "):
        counter.increment()
    with pytest.raises(CrdtError, match="'k' is a "):
        leaf.enable()
    assert a.to_bytes() == before
    a.delete("k")
    counter.increment()
    assert a.value == {"k": 1}


def test_concurrently_created_types_coexist_under_one_key() -> None:
    a, b = new_store(), new_store("b")
    a.counter("k").increment(2)
    a.map("m").set("s").add(1)
    b.set("k").add("x")
    b.map("m").map("s").flag("f").enable()
    a.merge(b)
    b.merge(a)
    assert a == b
    for mapping in (a, b):
        assert (mapping.counter("k").value, *mapping.set("k")) == (2, "x")
        assert mapping.map("m").set("s").value == {1}
        assert mapping.map("m").map("s").value == {"f": True}
        assert (len(mapping), list(mapping)) == (2, ["k", "m"])
        assert mapping.value["k"] == 2
        with pytest.raises(CrdtError, match=" and a "):
            mapping.register("k")
    a.delete("k")  # Deletes both types.
    assert b.merge(a)
    assert list(b) == ["m"]


@pytest.mark.parametrize("accessor", [*ACCESSORS, "delete"])
@pytest.mark.parametrize(
    ("key", "error"),
    [(None, TypeError), (1, TypeError), (("a",), TypeError), ("\ud800", ValueError),
     ("x" * 5000, ValueError), (b"x" * 5000, ValueError)],
)  # fmt: skip
def test_invalid_key_is_rejected(accessor: str, key: Any, error: type[Exception]) -> None:
    a = new_store()
    with pytest.raises(error):
        getattr(a, accessor)(key)
    assert key not in a
    assert a == new_store("b")


def test_path_length_is_limited() -> None:
    parent = root = new_store()
    for _ in range(16):
        parent = parent.map("x" * 1000)
    with pytest.raises(ValueError, match="path"):
        parent.map("x" * 1000)
    deep = parent.flag("f").enable()
    assert Delta.from_bytes(deep.to_bytes()) == deep
    assert ORMap.from_bytes(root.to_bytes(), "b") == root


@every_leaf
def test_invalid_nested_update_changes_nothing(accessor: str) -> None:
    a = populated_map()
    before = a.to_bytes()
    bad: dict[str, list[tuple[str, Any]]] = {
        "counter": [("increment", -1), ("decrement", 1.0), ("increment", 2**64)],
        "set": [("add", {}), ("add", 2**64), ("remove", "absent")],
        "register": [("set", object()), ("set", "\ud800")],
        "mvregister": [("set", object()), ("set", 2**64)],
        "flag": [],
    }
    for parent in (a, a.map("m").map("m").map("m")):
        for method, argument in bad[accessor]:
            with pytest.raises((TypeError, ValueError, KeyError)):
                getattr(getattr(parent, accessor)(accessor), method)(argument)
    assert a.to_bytes() == before


def test_nested_value_cannot_be_merged_or_collected_directly() -> None:
    a = populated_map()
    before = a.to_bytes()
    nested: list[tuple[Any, Any]] = [
        (a.counter("counter"), PNCounter("b")),
        (a.map("m"), new_store("b")),
    ]
    for view, standalone in nested:
        with pytest.raises(CrdtError, match="nested in a node or a map"):
            view.merge(standalone)
        with pytest.raises(CrdtError, match="nested in a node or a map"):
            view.collect(a.context)
    assert a.to_bytes() == before


def test_reads_return_copies() -> None:
    a = new_store()
    a.map("m").register("r").set([1])
    value = a.value
    value["m"]["r"].append(2)
    value["m"]["x"] = value["n"] = 3
    a.map("m").register("r").value.append(4)
    assert a.value == {"m": {"r": [1]}}


def test_keys_keep_their_type_and_are_sorted() -> None:
    a = new_store()
    names: list[str | bytes] = [
        "",
        "\0",
        "\0\xff",
        "a",
        "a\0b",
        "b",
        "ü",
        "\U0001f600",
        b"",
        b"\0",
        b"\0\xff",
        b"\xff",
    ]
    for name in reversed(names):
        a.map(name).map(name).counter(name).increment()
    b = ORMap.from_bytes(a.to_bytes(), "b")
    assert list(b) == list(b.value) == list(a) == names
    for name in names:
        assert list(b.map(name)) == [name]
        assert list(b.map(name).map(name).value) == [name]
    b.delete("\0")
    assert list(b) == [name for name in names if name != "\0"]


@pytest.mark.parametrize(
    ("one", "other"), [("a", "a\0"), ("", "\0\xff"), (b"", b"\0"), ("a", b"a")]
)
def test_key_is_not_confused_with_a_key_that_extends_it(
    one: str | bytes, other: str | bytes
) -> None:
    a = new_store()
    put(a, "counter", other)
    assert one not in a
    with pytest.raises(KeyError):
        a.delete(one)
    put(a, "set", one)
    put(a.map("m"), "set", one)
    put(a.map("m"), "flag", other)
    assert list(a) == sorted([one, other, "m"], key=lambda key: (isinstance(key, bytes), key))
    assert list(a.map("m").value) == [one, other]
    a.delete(one)
    assert a.value == {other: 3, "m": {one: {"x"}, other: True}}


def test_map_can_be_modified_during_iteration() -> None:
    a = new_store()
    for key in "abc":
        a.flag(key).enable()
    for key in map(str, a):
        a.delete(key)
        a.flag(key + key).enable()
    assert list(a) == ["aa", "bb", "cc"]
