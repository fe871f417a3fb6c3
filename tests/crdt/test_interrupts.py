"""Every change is whole or has not happened, whichever line of it raises.

A tracer raises an exception at one line of the package after the other, as Ctrl-C can. After each
one the value is checked, saved and loaded, and told to another replica. All of it goes through
public calls.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from types import CodeType, FrameType
from typing import Any

import pytest

from coterie import crdt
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
from coterie.crdt.store_format import decode_fragment
from tests.crdt.cluster import make, pull
from tests.crdt.disk import Disk, loaded
from tests.crdt.examples import SCALE
from tests.crdt.messages import message

HERE = str(Path(crdt.__file__).resolve().parent)


class Stopped(BaseException):
    """Raised at some line; not an `Exception`, as KeyboardInterrupt is not."""


OFTEN = SCALE
"""How often a change is stopped at one line, if it comes there so often: once, and ten times in
`make long`."""


class Stop:
    """Raises `Stopped` at the next line that runs in the package after so many, unless the change
    was stopped there often enough. With `again`, also so many lines later, when the first exception
    is being dealt with.
    """

    def __init__(self, after: int, stopped: Counter[tuple[CodeType, int]], again: int = 0) -> None:
        self.after = after
        self.stopped = stopped
        self.again = again
        self.passed = 0
        self.at = 0
        """Which line it was; 0 when the change came to its end."""

    def __call__(self, frame: FrameType, event: str, _: Any) -> Any:
        if event == "call" and not frame.f_code.co_filename.startswith(HERE):
            return None
        if event == "line":
            self.passed += 1
            place = frame.f_code, frame.f_lineno
            if not self.at:
                if self.passed > self.after and self.stopped[place] < OFTEN:
                    self.stopped[place] += 1
                    self.at = self.passed
                    self.stop()
            elif self.again and self.passed == self.at + self.again:
                self.stop()
        return self

    def stop(self) -> None:
        """The line is reached."""
        raise Stopped

    def during(self, change: Callable[[], object]) -> bool:
        """Make a change; whether it was stopped."""
        before = sys.gettrace()
        sys.settrace(self)
        try:
            change()
        except Stopped:
            return True
        finally:
            sys.settrace(before)
        return False


def every_line(again: int = 0, kind: type[Any] = Stop) -> Iterator[Any]:
    """Stops at the first line, the second, and so on, until the change comes to its end."""
    after, stopped = 0, Counter[tuple[CodeType, int]]()
    while True:
        last = kind(after, stopped, again)
        yield last
        if not last.at:
            return
        after = last.at


Prepare = Callable[[Any], object]

CASES: dict[str, tuple[type[Any], Prepare, Prepare]] = {
    "increment a": (GCounter, lambda v: v.increment(), lambda v: v.increment(2)),
    "increment": (PNCounter, lambda v: v.increment(), lambda v: v.increment(2)),
    "reset": (PNCounter, lambda v: v.increment(3), lambda v: v.reset()),
    "transfer": (BoundedCounter, lambda v: v.increment(3), lambda v: v.transfer(2, "b")),
    "enable": (EWFlag, lambda v: None, lambda v: v.enable()),
    "set": (LWWRegister, lambda v: v.set(1), lambda v: v.set(2)),
    "set one of several": (MVRegister, lambda v: v.set(1), lambda v: v.set(2)),
    "add": (ORSet, lambda v: v.add(1), lambda v: v.add(2)),
    "add for a time": (ORSet, lambda v: v.add(1, ttl=30), lambda v: v.add(2, ttl=20)),
    "remove": (ORSet, lambda v: v.add(1), lambda v: v.remove(1)),
    "clear": (ORSet, lambda v: [v.add(n) for n in range(3)], lambda v: v.clear()),
    "put": (LWWMap, lambda v: v.put("a", 1), lambda v: v.put("a", 2)),
    "put for a time": (LWWMap, lambda v: v.put("a", 1), lambda v: v.put("a", 2, ttl=30)),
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


TWICE = [("increment", 3), ("clear", 3)]
"""Cases in which also what an exception leads to is stopped, so many lines later."""


def clock() -> HybridClock:
    return HybridClock(lambda: 1000)


def shown(value: Any) -> Any:
    return value.value, getattr(value, "rights", None)


@pytest.mark.parametrize(("case", "again"), [*((case, 0) for case in CASES), *TWICE])
def test_a_change_of_a_value_is_whole_or_has_not_happened(case: str, again: int) -> None:
    kind, prepare, change = CASES[case]
    allowed, seen = [], []
    for stop in every_line(again):
        value, other = kind("a", clock=clock()), kind("b", clock=clock())
        prepare(value)
        allowed = [shown(value)]
        stop.during(lambda value=value: change(value))
        seen.append(shown(value))
        value._kernel.check()
        other.merge(value)
        assert other.value == value.value
        assert kind.from_bytes(value.to_bytes(), "c") == value == other
        later(value, change)
        value._kernel.check()
        other.merge(value)
        assert other == value
    assert seen[0] == allowed[0] != seen[-1]
    assert all(each in (seen[0], seen[-1]) for each in seen)


def later(value: Any, change: Prepare) -> None:
    """The same change once more; what is gone cannot be removed again."""
    with suppress(KeyError, CrdtError):
        change(value)


def verify(store: Store, disk: Disk) -> None:
    """A store is in order: it can be loaded from its records, and tells another one everything."""
    store.check()
    disk.save(store)
    reborn = loaded(disk.read(len(disk.transactions)), "reborn")
    assert (reborn.digest(), reborn.context) == (store.digest(), store.context)
    told = make("told")
    pull(store, told)
    assert (told.digest(), told.log) == (store.digest(), store.log)


@pytest.mark.parametrize(("case", "again"), [*((case, 0) for case in CASES), *TWICE])
def test_a_change_in_a_store_is_whole_or_has_not_happened(case: str, again: int) -> None:
    kind, prepare, change = CASES[case]
    seen = []
    for stop in every_line(again):
        store, disk = make("a"), Disk()
        value = store.open("v", kind)
        prepare(value)
        disk.save(store)
        store.take_unsent()
        pushed = store.context.copy()
        changed: list[bytes] = []
        store.on_change = changed.append
        before = shown(value)
        stop.during(lambda value=value: change(value))
        seen.append(shown(value))
        assert again or bool(changed) is (seen[-1] != before)
        unsent = [span for spans in store.take_unsent().values() for span in spans]
        assert CausalContext(unsent) == CausalContext(store.context.beyond(pushed))
        store.open("later", EWFlag).enable()
        verify(store, disk)
    assert seen[0] == before != seen[-1]
    assert all(each in (before, seen[-1]) for each in seen)


def news(store: Store, seen: CausalContext) -> Any:
    return decode_fragment(message(store, store.missing(seen).keys))


@pytest.mark.parametrize("again", [0, 3])
def test_a_join_is_whole_or_has_not_happened(again: int) -> None:
    giver = make("giver")
    elements = giver.open("s", ORSet)
    for number in range(3):
        elements.add(number)
    first, seen = news(giver, CausalContext()), giver.context.copy()
    elements.remove(0)
    elements.add(3)
    giver.open("n", PNCounter).increment()
    second, states = news(giver, seen), []
    for stop in every_line(again):
        taker, disk = make("taker"), Disk()
        taker.join(first)
        taker.open("s", ORSet).add("mine")
        disk.save(taker)
        before = taker.digest()
        stop.during(lambda taker=taker: taker.join(second))
        states.append(taker.digest())
        taker.open("later", EWFlag).enable()
        verify(taker, disk)
        taker.join(second)
        taker.check()
        assert taker.open("s", ORSet).value == {1, 2, 3, "mine"}
    assert states[0] == before != states[-1]
    assert set(states) == {before, states[-1]}


@pytest.mark.parametrize("again", [0, 3])
@pytest.mark.parametrize("empty", [True, False])
def test_a_merge_of_whole_states_is_whole_or_has_not_happened(empty: bool, again: int) -> None:
    a, states = ORMap("a", clock=clock()), []
    a.set("s").add(1)
    old = a.fork("old")
    a.delete("s")
    a.counter("c").increment(5)
    for stop in every_line(again):
        b = ORMap("b", clock=clock())
        if not empty:
            b.merge(old)
            b.flag("f").enable()
        before = b.value
        stop.during(lambda b=b: b.merge(a))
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


def test_a_load_is_whole_or_has_not_happened() -> None:
    store, disk = make("a"), Disk()
    store.open("s", ORSet).add(1)
    store.open("s", ORSet).add(2)
    store.open("s", ORSet).remove(1)
    disk.save(store)
    for stop in every_line():
        fresh = make("fresh")
        stop.during(lambda fresh=fresh: fresh.load(disk.read(1)))
        fresh.check()
        assert fresh.digest() in (make("b").digest(), store.digest())
        pull(fresh, make("other"))


def test_records_that_were_not_handed_over_come_again() -> None:
    for stop in every_line():
        store, disk = make("a"), Disk()
        store.open("s", ORSet).add(1)
        stop.during(lambda store=store, disk=disk: disk.transactions.append(store.take_records()))
        if not disk.transactions:
            verify(store, disk)


# Calls that come in the middle of a change, as from a signal handler or a finaliser.


class Interruption(Stop):
    """Makes a call at a line, in place of raising."""

    call: Callable[[], object]

    def stop(self) -> None:
        self.call()


MORE: dict[str, Prepare] = {
    "increment a": lambda v: v.increment(5),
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
"""Changes that interrupt the `CASES` of these names."""


def outcome(case: str, *changes: Prepare) -> Any:
    """What a value shows after its preparation and these changes."""
    kind, prepare, _ = CASES[case]
    value = kind("a", clock=clock())
    for change in (prepare, *changes):
        change(value)
    return shown(value)


@pytest.mark.parametrize("stored", [False, True])
@pytest.mark.parametrize("case", MORE)
def test_a_change_that_interrupts_another_is_made_before_or_after_it(
    case: str, stored: bool
) -> None:
    kind, prepare, change = CASES[case]
    more = MORE[case]
    readable = [outcome(case), outcome(case, change)]
    allowed = [outcome(case, more, change), outcome(case, change, more)]
    seen = []
    for interruption in every_line(kind=Interruption):
        store, other = make("a"), PNCounter("other")
        value = store.open("v", kind) if stored else kind("a", clock=clock())
        prepare(value)

        def interrupt(value: Any = value, other: PNCounter = other) -> None:
            assert shown(value) in readable
            more(value)
            other.increment()

        interruption.call = interrupt
        interruption.during(lambda value=value: change(value))
        if interruption.at:
            seen.append(shown(value))
            assert (seen[-1] in allowed, other.value) == (True, 1), interruption.at
        value._kernel.check()
        assert kind.from_bytes(value.to_bytes(), "b").value == value.value
        if stored:
            verify(store, Disk())
    assert seen[-1] == allowed[1]


@pytest.mark.parametrize("stored", [False, True])
def test_a_read_that_a_change_interrupts_shows_what_was_before_or_after_it(stored: bool) -> None:
    seen = []
    for interruption in every_line(kind=Interruption):
        elements = make("a").open("s", ORSet) if stored else ORSet("a")
        for number in range(9):
            elements.add(number)
        assert len(elements) == 9
        elements.add("noted")

        def interrupt(elements: ORSet = elements) -> None:
            elements.discard(0)
            assert len(elements) == 9
            elements.discard(1)
            assert len(elements) == 8

        interruption.call = interrupt
        interruption.during(lambda elements=elements: seen.append(len(list(elements))))
        assert len(elements) == len(elements.value) == (8 if interruption.at else 10)
    assert {*seen} == {8, 10}


def test_a_change_that_interrupts_a_batch_is_not_lost() -> None:
    for interruption in every_line(kind=Interruption):
        store = make("a")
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

        interruption.call = interrupt
        interruption.during(change)
        if interruption.at:
            assert (count.value, elements.value, len(entries)) == (6, {"new"}, 3), interruption.at
        verify(store, Disk())


def is_refused(change: Callable[[], object]) -> bool:
    try:
        change()
    except CrdtError as error:
        return "nothing was changed" in str(error)
    return False


def test_in_the_middle_of_a_change_what_could_be_refused_is_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    told, seen = list[Any](), list[list[bool]]()
    monkeypatch.setattr(sys, "unraisablehook", lambda error: told.append(type(error.exc_value)))
    for interruption in every_line(kind=Interruption):
        stock, refused = BoundedCounter("a"), list[bool]()
        stock.increment(3)
        told.clear()

        def interrupt(stock: Any = stock, refused: Any = refused) -> None:
            refused += [
                is_refused(lambda: stock.decrement(2)),
                is_refused(lambda: stock.transfer(1, "b")),
            ]
            with suppress(ValueError):
                stock.increment(-1)  # if it is put off, nobody waits for its error
                told.append(None)

        interruption.call = interrupt
        interruption.during(lambda stock=stock: stock.increment(4))
        if interruption.at:
            assert told == ([None, ValueError] if refused[0] else [])
            assert (stock.value, stock.rights) == ((7, 7) if refused[0] else (5, 4))
            seen.append(refused)
    assert seen[0] == [False, False]
    assert [True, True] in seen


# Threads.


def test_threads_that_change_one_value_lose_nothing() -> None:
    counter, bounded, elements = PNCounter("a"), BoundedCounter("a"), ORSet("a")
    entries, other, deltas = LWWMap("a"), PNCounter("b"), list[Any]()
    heard = [other.increment() for _ in range(300)]

    def work(name: int) -> None:
        for number in range(300):
            deltas.append(counter.increment())
            bounded.increment(2)
            bounded.decrement()
            elements.add((name, number))
            elements.discard((name, number - 1))
            entries.update({f"{name} {number}": 1, f"{name}": number})
            if name == 0:
                counter.merge(heard[number])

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
