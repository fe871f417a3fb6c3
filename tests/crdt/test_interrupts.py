"""Tests that every change is atomic, no matter which line raises an exception.

A trace function raises an exception at each line of the package in turn, as Ctrl-C could. After
each interruption, the value is checked, saved and reloaded, and replicated. The tests drive the
code through its public API only.
"""

import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

from coterie.crdt import (
    BoundedCounter,
    CausalContext,
    CrdtError,
    EWFlag,
    GCounter,
    HybridClock,
    LWWMap,
    LWWRegister,
    MVRegister,
    ORMap,
    ORSet,
    PNCounter,
    Store,
)
from coterie.crdt.store.formats import decode_fragment
from tests.crdt.cluster import new_store, pull
from tests.crdt.disk import Disk
from tests.crdt.fault_injection import (
    FaultInjector,
    every_line,
    verify,
)
from tests.crdt.messages import message

Prepare = Callable[[Any], object]

CASES: dict[str, tuple[type[Any], Prepare, Prepare]] = {
    "increment gcounter": (GCounter, lambda v: v.increment(), lambda v: v.increment(2)),
    "increment": (PNCounter, lambda v: v.increment(), lambda v: v.increment(2)),
    "reset": (PNCounter, lambda v: v.increment(3), lambda v: v.reset()),
    "transfer": (BoundedCounter, lambda v: v.increment(3), lambda v: v.transfer(2, "b")),
    "enable": (EWFlag, lambda v: None, lambda v: v.enable()),
    "set": (LWWRegister, lambda v: v.set(1), lambda v: v.set(2)),
    "set one of several": (MVRegister, lambda v: v.set(1), lambda v: v.set(2)),
    "add": (ORSet, lambda v: v.add(1), lambda v: v.add(2)),
    "add with ttl": (ORSet, lambda v: v.add(1, ttl=30), lambda v: v.add(2, ttl=20)),
    "remove": (ORSet, lambda v: v.add(1), lambda v: v.remove(1)),
    "clear": (ORSet, lambda v: [v.add(n) for n in range(3)], lambda v: v.clear()),
    "put": (LWWMap, lambda v: v.put("a", 1), lambda v: v.put("a", 2)),
    "put with ttl": (LWWMap, lambda v: v.put("a", 1), lambda v: v.put("a", 2, ttl=30)),
    "update": (LWWMap, lambda v: v.put("a", 1), lambda v: v.update({"a": 2, "b": 3})),
    "delete a map": (
        ORMap,
        lambda v: [v.counter("c").increment(), v.map("m").set("s").add(1), v.flag("f").enable()],
        lambda v: v.map("m").delete("s"),
    ),
    "increment within a map": (
        ORMap,
        lambda v: v.map("m").counter("c").increment(),
        lambda v: v.map("m").counter("c").increment(2),
    ),
}


DOUBLE_FAULT_CASES = [("increment", 3), ("clear", 3)]
"""Cases whose exception handling is interrupted too, after the given number of lines."""


def clock() -> HybridClock:
    return HybridClock(lambda: 1000)


def shown(value: Any) -> Any:
    return value.value, getattr(value, "rights", None)


@pytest.mark.parametrize(
    ("case", "second_after"), [*((case, 0) for case in CASES), *DOUBLE_FAULT_CASES]
)
def test_interrupted_update_of_standalone_value_is_atomic(case: str, second_after: int) -> None:
    kind, prepare, change = CASES[case]
    allowed, seen = [], []
    for injector in every_line(second_after):
        value, other = kind("a", clock=clock()), kind("b", clock=clock())
        prepare(value)
        allowed = [shown(value)]
        injector.during(lambda value=value: change(value))
        seen.append(shown(value))
        value._kernel.check()
        other.merge(value)
        assert other.value == value.value
        assert kind.from_bytes(value.to_bytes(), "c") == value == other
        repeat_change(value, change)
        value._kernel.check()
        other.merge(value)
        assert other == value
    assert seen[0] == allowed[0] != seen[-1]
    assert all(each in (seen[0], seen[-1]) for each in seen)


def repeat_change(value: Any, change: Prepare) -> None:
    """Repeat `change`, ignoring the error from removing something that is already gone."""
    with suppress(KeyError, CrdtError):
        change(value)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("case", "second_after"), [*((case, 0) for case in CASES), *DOUBLE_FAULT_CASES]
)
def test_interrupted_update_in_store_is_atomic(case: str, second_after: int) -> None:
    kind, prepare, change = CASES[case]
    seen = []
    for injector in every_line(second_after):
        store, disk = new_store("a"), Disk()
        value = store.open("v", kind)
        prepare(value)
        disk.save(store)
        store.take_unsent()
        pushed = store.context.copy()
        changed: list[bytes] = []
        store.on_change = changed.append
        before = shown(value)
        injector.during(lambda value=value: change(value))
        seen.append(shown(value))
        assert second_after or bool(changed) is (seen[-1] != before)
        unsent = [span for spans in store.take_unsent().values() for span in spans]
        assert CausalContext(unsent) == CausalContext(store.context.beyond(pushed))
        store.open("later", EWFlag).enable()
        verify(store, disk)
    assert seen[0] == before != seen[-1]
    assert all(each in (before, seen[-1]) for each in seen)


def missing_fragment(store: Store, seen: CausalContext) -> Any:
    return decode_fragment(message(store, store.missing_updates(seen).keys))


@pytest.mark.slow
@pytest.mark.parametrize("second_after", [0, 3])
def test_interrupted_join_is_atomic(second_after: int) -> None:
    sender = new_store("giver")
    elements = sender.open("s", ORSet)
    for number in range(3):
        elements.add(number)
    first, seen = missing_fragment(sender, CausalContext()), sender.context.copy()
    elements.remove(0)
    elements.add(3)
    sender.open("n", PNCounter).increment()
    second, states = missing_fragment(sender, seen), []
    for injector in every_line(second_after):
        receiver, disk = new_store("taker"), Disk()
        receiver.join(first)
        receiver.open("s", ORSet).add("mine")
        disk.save(receiver)
        before = receiver.digest()
        injector.during(lambda receiver=receiver: receiver.join(second))
        states.append(receiver.digest())
        receiver.open("later", EWFlag).enable()
        verify(receiver, disk)
        receiver.join(second)
        receiver.check()
        assert receiver.open("s", ORSet).value == {1, 2, 3, "mine"}
    assert states[0] == before != states[-1]
    assert set(states) == {before, states[-1]}


@pytest.mark.parametrize("second_after", [0, 3])
@pytest.mark.parametrize("empty", [True, False])
def test_interrupted_full_state_merge_is_atomic(empty: bool, second_after: int) -> None:
    a, states = ORMap("a", clock=clock()), []
    a.set("s").add(1)
    old = a.fork("old")
    a.delete("s")
    a.counter("c").increment(5)
    for injector in every_line(second_after):
        b = ORMap("b", clock=clock())
        if not empty:
            b.merge(old)
            b.flag("f").enable()
        before = b.value
        injector.during(lambda b=b: b.merge(a))
        b._kernel.check()
        states.append(b.value)
        assert ORMap.from_bytes(b.to_bytes(), "c") == b
        b.counter("c").increment()
        b.merge(a)
        c = a.fork("c")
        c.merge(b)
        assert c == b
    assert states[0] == before != states[-1]
    assert all(state in (before, states[-1]) for state in states)


@pytest.mark.slow
def test_interrupted_load_is_atomic() -> None:
    store, disk = new_store("a"), Disk()
    store.open("s", ORSet).add(1)
    store.open("s", ORSet).add(2)
    store.open("s", ORSet).remove(1)
    disk.save(store)
    for injector in every_line():
        fresh = new_store("fresh")
        injector.during(lambda fresh=fresh: fresh.load(disk.read(1)))
        fresh.check()
        assert fresh.digest() in (new_store("b").digest(), store.digest())
        pull(fresh, new_store("other"))


def test_interrupted_take_records_returns_the_records_next_time() -> None:
    for injector in every_line():
        store, disk = new_store("a"), Disk()
        store.open("s", ORSet).add(1)
        injector.during(
            lambda store=store, disk=disk: disk.transactions.append(store.take_records())
        )
        if not disk.transactions:
            verify(store, disk)


# Re-entrant calls in the middle of a change, as from a signal handler or a finalizer.


class CallInjector(FaultInjector):
    """A tracer that calls a function instead of raising."""

    call: Callable[[], object]

    def stop(self) -> None:
        self.call()


REENTRANT_CHANGES: dict[str, Prepare] = {
    "increment gcounter": lambda v: v.increment(5),
    "increment": lambda v: v.increment(5),
    "reset": lambda v: v.increment(5),
    "transfer": lambda v: v.increment(5),
    "enable": lambda v: v.disable(),
    "set": lambda v: (v.set("first"), v.set("second")),
    "add": lambda v: (v.add("new"), v.discard(2), v.add("newer")),
    "clear": lambda v: (v.add("new"), v.discard("new"), v.add("newer")),
    "put": lambda v: (v.put("a", "first"), v.put("a", "second")),
    "update": lambda v: (v.put("b", "first"), v.put("b", "second"), v.put("c", 1)),
    "delete a map": lambda v: (v.map("m").set("s").add("new"), v.counter("c").increment()),
    "increment within a map": lambda v: v.map("m").counter("c").increment(5),
}
"""The re-entrant changes that interrupt the `CASES` with the same names."""


def outcome(case: str, *changes: Prepare) -> Any:
    """Return what a reader sees after the case's preparation and `changes`."""
    kind, prepare, _ = CASES[case]
    value = kind("a", clock=clock())
    for change in (prepare, *changes):
        change(value)
    return shown(value)


@pytest.mark.parametrize("stored", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize("case", REENTRANT_CHANGES)
def test_reentrant_update_runs_before_or_after_the_interrupted_update(
    case: str, stored: bool
) -> None:
    kind, prepare, change = CASES[case]
    more = REENTRANT_CHANGES[case]
    readable = [outcome(case), outcome(case, change)]
    allowed = [outcome(case, more, change), outcome(case, change, more)]
    seen = []
    for injector in every_line(kind=CallInjector):
        store, other = new_store("a"), PNCounter("other")
        value = store.open("v", kind) if stored else kind("a", clock=clock())
        prepare(value)

        def interrupt(value: Any = value, other: PNCounter = other) -> None:
            assert shown(value) in readable
            more(value)
            other.increment()

        injector.call = interrupt
        injector.during(lambda value=value: change(value))
        if injector.at:
            seen.append(shown(value))
            assert (seen[-1] in allowed, other.value) == (True, 1), injector.at
        value._kernel.check()
        assert kind.from_bytes(value.to_bytes(), "b").value == value.value
        if stored:
            verify(store, Disk())
    assert seen[-1] == allowed[1]


@pytest.mark.parametrize("stored", [False, True])
def test_read_interrupted_by_update_sees_the_old_or_new_state(stored: bool) -> None:
    seen = []
    for injector in every_line(kind=CallInjector):
        elements = new_store("a").open("s", ORSet) if stored else ORSet("a")
        for number in range(9):
            elements.add(number)
        assert len(elements) == 9
        elements.add("noted")

        def interrupt(elements: ORSet = elements) -> None:
            elements.discard(0)
            assert len(elements) == 9
            elements.discard(1)
            assert len(elements) == 8

        injector.call = interrupt
        injector.during(lambda elements=elements: seen.append(len(list(elements))))
        assert len(elements) == len(elements.value) == (8 if injector.at else 10)
    assert {*seen} == {8, 10}


@pytest.mark.slow
def test_reentrant_update_during_batch_is_not_lost() -> None:
    for injector in every_line(kind=CallInjector):
        store = new_store("a")
        count, elements, entries = (
            store.open("n", PNCounter),
            store.open("s", ORSet),
            store.open("m", LWWMap),
        )
        elements.add("old")

        def change(
            store: Store = store,
            count: Any = count,
            elements: Any = elements,
            entries: Any = entries,
        ) -> None:
            with store.batch():
                count.increment()
                elements.remove("old")
                entries.update({"a": 1, "b": 2})

        def interrupt(count: Any = count, elements: Any = elements, entries: Any = entries) -> None:
            count.increment(5)
            elements.add("new")
            entries["c"] = len(entries)

        injector.call = interrupt
        injector.during(change)
        if injector.at:
            assert (count.value, elements.value, len(entries)) == (6, {"new"}, 3), injector.at
        verify(store, Disk())


def is_rejected(change: Callable[[], object]) -> bool:
    try:
        change()
    except CrdtError as error:
        return "nothing was changed" in str(error)
    return False


def test_reentrant_update_that_needs_its_result_is_rejected(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    errors, seen = list[Any](), list[list[bool]]()
    monkeypatch.setattr(sys, "unraisablehook", lambda error: errors.append(type(error.exc_value)))
    for injector in every_line(kind=CallInjector):
        stock, rejected = BoundedCounter("a"), list[bool]()
        stock.increment(3)
        errors.clear()

        def interrupt(stock: Any = stock, rejected: Any = rejected) -> None:
            rejected += [
                is_rejected(lambda: stock.decrement(2)),
                is_rejected(lambda: stock.transfer(1, "b")),
            ]
            with suppress(ValueError):
                # If the call is deferred, its error goes to `sys.unraisablehook` instead of the
                # caller.
                stock.increment(-1)
                errors.append(None)

        injector.call = interrupt
        injector.during(lambda stock=stock: stock.increment(4))
        if injector.at:
            assert errors == ([None, ValueError] if rejected[0] else [])
            assert (stock.value, stock.rights) == ((7, 7) if rejected[0] else (5, 4))
            seen.append(rejected)
    assert seen[0] == [False, False]
    assert [True, True] in seen


# Threads.


def test_concurrent_threads_lose_no_updates() -> None:
    counter, bounded, elements = PNCounter("a"), BoundedCounter("a"), ORSet("a")
    entries, other, deltas = LWWMap("a"), PNCounter("b"), list[Any]()
    remote_deltas = [other.increment() for _ in range(300)]

    def work(name: int) -> None:
        for number in range(300):
            deltas.append(counter.increment())
            bounded.increment(2)
            bounded.decrement()
            elements.add((name, number))
            elements.discard((name, number - 1))
            entries.update({f"{name} {number}": 1, f"{name}": number})
            if name == 0:
                counter.merge(remote_deltas[number])

    usual = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(4) as pool:
            assert list(pool.map(work, range(4))) == [None] * 4
    finally:
        sys.setswitchinterval(usual)
    assert (counter.value, bounded.value) == (1500, 1200)
    assert elements.value == {(name, 299) for name in range(4)}
    assert len(entries) == 1204
    for value in (counter, bounded, elements, entries):
        value._kernel.check()
    for delta in deltas:
        other.merge(delta)
    assert other.value == 1500
