"""Bounds the cost of reordering, loss and large inputs, measured in bytes and calls, not time."""

from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from coterie.crdt import (
    BoundedCounter,
    CrdtError,
    Delta,
    HybridClock,
    LWWMap,
    ORMap,
    ORSet,
    OutOfRange,
    PNCounter,
)
from coterie.crdt.core.codec import MAX_EXTRA_CONTEXT_SPANS
from coterie.crdt.core.context import MAX_COUNTER
from coterie.crdt.core.values import pack
from coterie.crdt.types.counter import MAX_COUNTER_TOTAL
from tests.crdt.messages import body


def shuffled(size: int) -> tuple[ORSet, list[Delta]]:
    a = ORSet("a")
    deltas = [a.add(number) for number in range(size)]
    Random(1).shuffle(deltas)
    return a, deltas


@pytest.mark.slow
def test_state_grows_linearly_with_reordered_deltas() -> None:
    sizes = []
    for size in (1000, 2000):
        a, deltas = shuffled(size)
        b = ORSet("b")
        for delta in deltas[: size // 2]:
            b.merge(delta)
        sizes.append(len(b.to_bytes()))
        assert ORSet.from_bytes(b.to_bytes(), "c") == b
        for delta in deltas:
            b.merge(delta)
        assert b == a
        assert b.residue == 0
        assert b.collect(b.context) == 0
        assert not b._kernel.extra_contexts
    assert sizes[1] < 2.5 * sizes[0]


def test_lost_delta_costs_a_few_bytes_per_key_until_recovered() -> None:
    a, b = ORSet("a"), ORSet("b")
    a.add("lost")
    for number in range(1000):
        b.merge(a.add(number))
        b.merge(a.remove(number))
    assert (len(b), b.residue) == (0, 1000)
    assert len(b.to_bytes()) < 15 * 1000
    late = b.fork("late")
    assert late.collect(a.context) == 1000
    assert len(late.to_bytes()) < 40
    b.merge(a)
    assert b == a
    assert b.residue == 0


def test_one_percent_loss_does_not_inflate_the_state() -> None:
    a, b, random = LWWMap("a"), LWWMap("b"), Random(2)
    for number in range(2000):
        delta = a.put(f"key {number}", number)
        if random.random() > 0.01:
            b.merge(delta)
    assert len(b.to_bytes()) < 4 * len(a.to_bytes())


def test_delta_with_too_many_extra_context_spans_is_rejected() -> None:
    spans = 2000
    known = [number for at in range(spans) for number in (0, 2 * at + 1, 0)]
    marks = [
        [pack(at), [], [0, 10**6 + at, 0]] for at in range(1 + MAX_EXTRA_CONTEXT_SPANS // spans)
    ]
    with pytest.raises(CrdtError):
        Delta.from_bytes(body(ORSet.KIND, known, [], [], [], [], marks))
    Delta.from_bytes(body(ORSet.KIND, known, [], [], [], [], marks[:100]))


@pytest.mark.slow
def test_cyclic_or_exponentially_shared_list_is_rejected() -> None:
    many: list[Any] = []
    for _ in range(60):
        many = [many, many]
    cyclic: list[Any] = []
    cyclic += [cyclic, cyclic]
    elements, entries = ORSet("a"), LWWMap("a")
    for value in (many, cyclic, [[0] * 5000] * 5000, [0] * 10**8):
        changes: list[Callable[[Any], object]] = [
            lambda value: entries.put("k", value),
            elements.add,
            elements.discard,
        ]
        for change in changes:
            with pytest.raises(ValueError, match=r"larger|nested"):
                change(value)
        assert value not in elements
    assert (entries, elements) == (LWWMap("b"), ORSet("b"))


def test_ordered_read_checks_only_changed_keys() -> None:
    entries = LWWMap("a")
    entries.update({f"key {number}": number for number in range(1000)})
    for key in list(entries):
        del entries[key]
    assert len(entries) == 0
    checked_keys, order = list[bytes](), entries._kernel.key_index
    real = order._is_visible

    def watched(key: bytes) -> bool:
        checked_keys.append(key)
        return real(key)

    order._is_visible = watched
    entries["key 1"] = 1
    assert len(entries) == 1
    assert len(checked_keys) == 1


def test_exported_nested_values_are_independent() -> None:
    outer = ORMap("m")
    outer.set("a").add("x")
    outer.set("b").add("y")
    part = outer.set("a").fork("s")
    assert part.value == {"x"}
    assert part.merge(outer.set("b"))
    assert part.value == {"x", "y"}
    outer.set("a").add("z")
    again = ORSet.from_bytes(outer.set("a").to_bytes(), "t")
    again.merge(part)
    assert again.value == {"x", "y", "z"}


def test_duplicate_key_in_update_is_written_once() -> None:
    class Twice(dict[str, int]):
        def items(self) -> Any:
            return [("a", 1), ("a", 2), ("b", 3)]

    a, b = LWWMap("a"), LWWMap("b")
    b.merge(a.update(Twice()))  # type: ignore[arg-type]
    assert a == b
    assert a.value == {"a": 2, "b": 3}
    for wrong in (None, 5):
        with pytest.raises(TypeError, match="not iterable"):
            a.update(wrong)  # type: ignore[arg-type]


def test_multi_key_change_is_atomic_when_the_dot_counter_overflows() -> None:
    elements = ORSet("a")
    for number in range(3):
        elements.add(number)
    elements._kernel.context.add_span("a", 4, MAX_COUNTER - 2)
    before = elements.to_bytes()
    with pytest.raises(OutOfRange):
        elements.clear()
    assert elements.to_bytes() == before


def test_decrement_counts_even_if_its_transfer_is_missing() -> None:
    a, b, c = BoundedCounter("a"), BoundedCounter("b"), BoundedCounter("c")
    added, transferred = a.increment(10), a.transfer(5, "b")
    b.merge(added)
    b.merge(transferred)
    taken = b.decrement(5)
    c.merge(added)
    c.merge(taken)
    assert c.value == 5
    d = BoundedCounter("d")
    d.merge(taken)
    assert d.value == 0


def test_overflowed_counter_can_still_be_decremented() -> None:
    a, b = PNCounter("a"), PNCounter("b")
    a.increment(MAX_COUNTER_TOTAL)
    b.increment(MAX_COUNTER_TOTAL)
    a.merge(b)
    assert a.value == 2 * MAX_COUNTER_TOTAL
    a.decrement(5)
    with pytest.raises(OutOfRange):
        a.increment()
    assert a.value == 2 * MAX_COUNTER_TOTAL - 5


def test_clock_of_wrong_type_is_rejected() -> None:
    entries = LWWMap("a", clock=HybridClock(lambda: 1.5))  # type: ignore[arg-type,return-value]
    with pytest.raises(TypeError, match="nanoseconds"):
        entries.put("k", 1)
    with pytest.raises(TypeError, match="HybridClock"):
        LWWMap("a", clock=5)  # type: ignore[arg-type]
    assert entries == LWWMap("b")


def test_duplicate_future_write_counts_as_drift_once() -> None:
    ahead, here = (
        LWWMap("a", clock=HybridClock(lambda: 10**18)),
        LWWMap("b", clock=HybridClock(lambda: 1)),
    )
    delta = ahead.put("k", 1)
    for _ in range(3):
        here.merge(delta)
    assert here.clock.drifted == 1
