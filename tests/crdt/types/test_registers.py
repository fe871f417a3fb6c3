"""Tests for the behavior that `LWWRegister` and `MVRegister` share."""

from typing import Any

import pytest

from coterie.crdt import Delta, LWWRegister, MVRegister
from tests.crdt.types.registers import Register, new_register

both = pytest.mark.parametrize("kind", [LWWRegister, MVRegister])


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
    a = new_register(kind, "a")
    b = a.fork("b")
    for writer, other, value in [(a, b, 1), (b, a, "two"), (a, b, None), (b, a, [3, {"k": b""}])]:
        assert other.merge(Delta.from_bytes(writer.set(value).to_bytes()))
        assert latest(writer) == latest(other) == value


@both
def test_values_are_copied_in_and_out(kind: type[Register]) -> None:
    a, mine = new_register(kind, "a"), {"list": [1]}
    a.set(mine)
    mine["list"].append(2)
    latest(a)["list"].append(3)
    assert latest(a) == {"list": [1]}


@both
@pytest.mark.parametrize("value", [{1}, object(), 2**64, -(2**63) - 1, {1: 1}, "\ud800"])
def test_invalid_value_changes_nothing(kind: type[Register], value: Any) -> None:
    a = new_register(kind, "a")
    a.set("kept")
    before = a.to_bytes()
    for bad in (value, [value], {"k": value}):
        with pytest.raises((TypeError, ValueError)):
            a.set(bad)
    assert a.to_bytes() == before


@both
def test_value_depth_and_size_are_limited(kind: type[Register]) -> None:
    a = new_register(kind, "a")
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
