"""Tests for `LWWRegister` and `MVRegister`. In both, a write replaces the writes it has seen."""

from __future__ import annotations

import math
from typing import Any

import pytest

from coterie.crdt import Delta, HybridClock, LWWRegister, MVRegister, OutOfRange

Register = LWWRegister | MVRegister

both = pytest.mark.parametrize("kind", [LWWRegister, MVRegister])


def new_store(kind: type[Register], name: str, now: int = 1000) -> Any:
    return kind(name, clock=HybridClock(lambda: now))


def latest(register: Register) -> Any:
    """Return the value of a register that has no concurrent writes."""
    if isinstance(register, LWWRegister):
        return register.value
    (value,) = register.value
    return value


def test_unset_register_is_empty() -> None:
    assert LWWRegister("a").value is None
    assert MVRegister("a").value == []
    assert repr(LWWRegister("a")) == "LWWRegister(None)"
    assert repr(MVRegister("a")) == "MVRegister([])"


@both
def test_write_replaces_observed_writes(kind: type[Register]) -> None:
    a = new_store(kind, "a")
    b = a.fork("b")
    for writer, other, value in [(a, b, 1), (b, a, "two"), (a, b, None), (b, a, [3, {"k": b""}])]:
        assert other.merge(Delta.from_bytes(writer.set(value).to_bytes()))
        assert latest(writer) == latest(other) == value


def test_later_timestamp_wins_and_replica_name_breaks_ties() -> None:
    early, late, tied = (new_store(LWWRegister, *who) for who in [("z", 1), ("a", 2), ("b", 2)])
    for register, value in [(early, "early"), (late, "late"), (tied, "tied")]:
        register.set(value)
    for order in [(early, late), (late, early)]:
        register = new_store(LWWRegister, "c")
        for other in order:
            register.merge(other)
        assert register.value == "late"
        register.merge(tied)
        assert register.value == "tied"


def test_concurrent_values_are_kept_until_the_next_write() -> None:
    a, b, c = (new_store(MVRegister, name) for name in "abc")
    for register, value in [(a, "x"), (b, "y"), (c, "x")]:
        register.set(value)
    for order in [(a, b, c), (c, b, a)]:
        late = new_store(MVRegister, "late")
        for other in order:
            late.merge(other)
        assert late.value == ["x", "y"]
    a.merge(b)
    assert c.merge(a.set("z"))
    assert c.value == ["x", "z"]  # "a" has not seen the write of "c".
    c.set("end")
    a.merge(c)
    assert a.value == ["end"]


def test_equal_concurrent_values_appear_once_and_are_replaced_together() -> None:
    a, b = new_store(MVRegister, "a"), new_store(MVRegister, "b")
    a.set([1, 2])
    b.set((1, 2))
    a.merge(b)
    assert a.value == [[1, 2]]
    b.merge(a.set("next"))
    assert b.value == ["next"]


def test_values_are_distinguished_by_type_and_ordered_consistently() -> None:
    registers = []
    for name, value in zip("abcdefg", [1, 1.0, True, -0.0, 0.0, math.nan, math.nan], strict=True):
        registers.append(new_store(MVRegister, name))
        registers[-1].set(value)
    first, last = new_store(MVRegister, "x"), new_store(MVRegister, "y")
    for register in registers:
        first.merge(register)
    for register in reversed(registers):
        last.merge(register)
    assert len(first.value) == 6
    assert repr(first.value) == repr(last.value)
    assert first.to_bytes() == last.to_bytes()


@both
def test_values_are_copied_in_and_out(kind: type[Register]) -> None:
    a, mine = new_store(kind, "a"), {"list": [1]}
    a.set(mine)
    mine["list"].append(2)
    latest(a)["list"].append(3)
    assert latest(a) == {"list": [1]}


@both
@pytest.mark.parametrize("value", [{1}, object(), 2**64, -(2**63) - 1, {1: 1}, "\ud800"])
def test_invalid_value_changes_nothing(kind: type[Register], value: Any) -> None:
    a = new_store(kind, "a")
    a.set("kept")
    before = a.to_bytes()
    for bad in (value, [value], {"k": value}):
        with pytest.raises((TypeError, ValueError)):
            a.set(bad)
    assert a.to_bytes() == before


@both
def test_value_depth_and_size_are_limited(kind: type[Register]) -> None:
    a = new_store(kind, "a")
    nested: Any = None
    for _ in range(64):
        nested = [nested]
    a.set(nested)
    assert latest(kind.from_bytes(a.to_bytes(), "b")) == nested
    before = a.to_bytes()
    for bad in ([nested], "x" * 2**25, b"x" * 2**25, ["x" * 2**23] * 4):
        with pytest.raises(ValueError, match=r"deeper|larger"):
            a.set(bad)
    assert a.to_bytes() == before


def test_out_of_range_clock_raises_and_changes_nothing() -> None:
    a = new_store(LWWRegister, "a", now=2**63)
    with pytest.raises(OutOfRange):
        a.set(1)
    assert a == LWWRegister("b")
