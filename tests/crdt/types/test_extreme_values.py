"""Edge cases known to lose data in other libraries: extreme values, wrong clocks and growth."""

import math
from typing import Any

import pytest

from coterie.crdt import (
    Delta,
    HybridClock,
    LWWMap,
    LWWRegister,
    MVRegister,
    ORMap,
    ORSet,
    PNCounter,
    Replicated,
)
from coterie.crdt.core.clock import MAX_TIMESTAMP, MAX_WALL_CLOCK_NS
from tests.crdt.laws import converged_value, frozen_clock

# Extreme values.


@pytest.mark.parametrize(
    "value",
    ["", b"", [], {}, "x" * 200_000, b"\xff" * 200_000, ["ü"] * 50_000, -(2**63), 2**64 - 1],
)
def test_empty_and_huge_values_round_trip(value: Any) -> None:
    a = LWWMap("a")
    a["k"] = value
    b = LWWMap.from_bytes(a.to_bytes(), "b")
    assert b["k"] == value
    assert a == b
    register = LWWRegister("r")
    copy = LWWRegister("c")
    copy.merge(Delta.from_bytes(register.set(value).to_bytes()))
    assert copy.value == value


NAMES = ["", "\0", "\0\0", "a", "a\0", "a\0\xff", "a\xff", "é", "e\u0301", "\uffff", "\U0010ffff"]
BYTES = [b"", b"\0", b"\0\xff", b"a", b"a\0", b"a\0\xff", b"a\xff", b"\xff", b"\xff\xff"]


def test_keys_with_boundary_bytes_and_non_bmp_characters_stay_sorted() -> None:
    a = LWWMap("a")
    keys: list[str | bytes] = [*NAMES, *BYTES]
    a.update({key: at for at, key in reversed(list(enumerate(keys)))})
    b = LWWMap.from_bytes(a.to_bytes(), "b")
    assert list(b) == [*sorted(NAMES), *sorted(BYTES)]
    assert [key for key, _ in b.prefix(b"a\0")] == [b"a\0", b"a\0\xff"]
    assert [key for key, _ in b.range("a\0", b"\0")] == [
        *(name for name in sorted(NAMES) if name >= "a\0"), b""
    ]  # fmt: skip
    assert [key for key, _ in b.prefix(b"\xff")] == [b"\xff", b"\xff\xff"]
    nested = ORMap("n")
    for key in keys:
        nested.map(key).set(key).add(key)
    assert list(nested) == list(b)
    assert nested.value == {key: {key: {key}} for key in keys}


@pytest.mark.parametrize("edge", [2**63 - 1, 2**63, 2**64 - 1, -(2**63), 2**31, 2**32, -1, 0])
def test_integers_are_limited_to_64_bits(edge: int) -> None:
    a = ORSet("a")
    a.add(edge)
    assert list(ORSet.from_bytes(a.to_bytes(), "b")) == [edge]
    for beyond in (2**64, -(2**63) - 1):
        with pytest.raises(ValueError, match="integer"):
            a.add(beyond)


def test_special_floats_round_trip() -> None:
    a = MVRegister("a")
    for value in (math.inf, -0.0, math.nan, 5e-324):
        a.set(value)
        assert repr(MVRegister.from_bytes(a.to_bytes(), "b").value) == repr([value])


# Clocks.


def test_jumping_clocks_never_lock_a_key() -> None:
    now = {"a": 10**18, "b": 10**18}
    a = LWWMap("a", clock=HybridClock(lambda: now["a"]))
    b = LWWMap("b", clock=HybridClock(lambda: now["b"]))
    jumps = [-(10**17), 10**17, -(10**18), 3 * 10**18, -(3 * 10**18), 10**9]
    for at, jump in enumerate(jumps):
        now["ab"[at % 2]] = max(0, now["ab"[at % 2]] + jump)
        for writer, other in ((a, b), (b, a)):
            other.merge(writer.put("k", (jump, writer.replica)))
            assert writer["k"] == other["k"] == [jump, writer.replica]
            other.merge(writer.delete("k"))
            assert "k" not in other
            assert "k" not in writer


@pytest.mark.parametrize("far", [10**18, MAX_WALL_CLOCK_NS])
def test_far_future_write_converges_and_can_be_overwritten(far: int) -> None:
    a, b, wrong = (
        LWWMap(name, clock=frozen_clock(now)) for name, now in zip("abw", [5, 6, far], strict=True)
    )
    wrong["k"] = "from the future"
    assert a.merge(wrong)
    assert (a.clock.drifted, wrong.clock.drifted) == (1, 0)
    assert converged_value(a, b, wrong) == {"k": "from the future"}
    for writer in (a, b, wrong, a):
        writer["k"] = writer.replica
        assert converged_value(a, b, wrong) == {"k": writer.replica}
        del writer["k"]
        assert converged_value(a, b, wrong) == {}
    a["other"] = 1
    assert a.clock.tick() < 1000  # Other keys keep sane timestamps.


def test_extreme_timestamp_does_not_lock_a_register() -> None:
    a, b = LWWRegister("a", clock=frozen_clock()), LWWRegister("b", clock=frozen_clock())
    boundless = HybridClock(lambda: MAX_WALL_CLOCK_NS, max_drift_ns=MAX_TIMESTAMP)
    boundless.observe([MAX_TIMESTAMP - 1])
    wrong = LWWRegister("wrong", clock=boundless)
    wrong.set("last")
    assert converged_value(a, b, wrong) == "last"
    for writer in (a, b, a):
        writer.set(writer.replica)
        assert converged_value(a, b, wrong) == writer.replica


# Growth.


@pytest.mark.slow
def test_state_size_is_constant_over_many_updates() -> None:
    elements, counter, register = ORSet("a"), PNCounter("a"), LWWRegister("a")
    for at in range(10_000):
        elements.add("x")
        elements.remove("x")
        counter.increment()
        counter.reset()
        register.set(at)
    grown: list[Replicated] = [elements, counter, register]
    assert all(len(value.to_bytes()) < 64 for value in grown)
    assert elements.residue == 0
    assert len(elements._kernel.entries) == 0


def test_collected_entries_are_not_resurrected() -> None:
    a = LWWMap("a", clock=frozen_clock())
    b = a.fork("b")
    deltas = [a.put(f"k{at}", at) for at in range(1000)]
    deltas += [a.delete(f"k{at}") for at in range(999)]
    converged_value(a, b)
    assert a.residue == b.residue == 999
    assert [each.collect(each.context) for each in (a, b)] == [999, 999]
    assert [each.collect(each.context) for each in (a, b)] == [0, 0]
    assert len(a.to_bytes()) < 64
    # Deliver all deltas a second time.
    for delta in deltas:
        assert not b.merge(delta)
    assert converged_value(a, b) == {"k999": 999}
    b["k0"] = "new"
    assert converged_value(a, b) == {"k0": "new", "k999": 999}


def test_collected_counters_restart_from_zero() -> None:
    a, b = ORMap("a"), ORMap("b")
    deltas = []
    for at in range(100):
        deltas += [a.map("m").counter(f"k{at}").increment(3), a.map("m").delete(f"k{at}")]
    converged_value(a, b)
    assert a.residue == 100
    assert [each.collect(each.context) for each in (a, b)] == [100, 100]
    assert len(a.to_bytes()) < 32
    b.map("m").counter("k1").increment(2)
    a.map("m").counter("k1").increment(1)
    for delta in deltas:
        a.merge(delta)
    assert converged_value(a, b) == {"m": {"k1": 3}}


def test_unstable_tombstones_are_not_collected() -> None:
    a = LWWMap("a", clock=frozen_clock())
    b = a.fork("b")
    a["k"] = a["l"] = 1
    b.merge(a)
    b.delete("k")
    assert b.collect(a.context) == 0
    assert converged_value(a, b) == {"l": 1}
    assert a.collect(a.context) == b.collect(b.context) == 1
    assert converged_value(a, b) == {"l": 1}
