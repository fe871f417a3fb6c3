"""Tests for `MVRegister`, which keeps the values of concurrent writes."""

import math

from coterie.crdt import MVRegister
from tests.crdt.types.registers import new_register


def test_concurrent_values_are_kept_until_the_next_write() -> None:
    a, b, c = (new_register(MVRegister, name) for name in "abc")
    for register, value in [(a, "x"), (b, "y"), (c, "x")]:
        register.set(value)
    for order in [(a, b, c), (c, b, a)]:
        late = new_register(MVRegister, "late")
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
    a, b = new_register(MVRegister, "a"), new_register(MVRegister, "b")
    a.set([1, 2])
    b.set((1, 2))
    a.merge(b)
    assert a.value == [[1, 2]]
    b.merge(a.set("next"))
    assert b.value == ["next"]


def test_values_are_distinguished_by_type_and_ordered_consistently() -> None:
    registers = []
    for name, value in zip("abcdefg", [1, 1.0, True, -0.0, 0.0, math.nan, math.nan], strict=True):
        registers.append(new_register(MVRegister, name))
        registers[-1].set(value)
    first, last = new_register(MVRegister, "x"), new_register(MVRegister, "y")
    for register in registers:
        first.merge(register)
    for register in reversed(registers):
        last.merge(register)
    assert len(first.value) == 6
    assert repr(first.value) == repr(last.value)
    assert first.to_bytes() == last.to_bytes()
