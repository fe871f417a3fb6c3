"""Batches: another replica shows all changes of one or none, and so does a disk; dropped names."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import (
    BoundedCounter,
    CrdtError,
    EWFlag,
    LWWMap,
    LWWRegister,
    MVRegister,
    ORMap,
    ORSet,
    PNCounter,
    Store,
)
from coterie.crdt import batch as batch_module
from coterie.crdt import store as store_module
from coterie.crdt.fragment import Fragment
from coterie.crdt.store_format import decode_fragment
from tests.crdt.cluster import make
from tests.crdt.disk import Disk, loaded
from tests.crdt.examples import at_least
from tests.crdt.test_interrupts import every_line, verify

ACCOUNTS = "abcd"


def move(store: Store, source: str, target: str, amount: int = 1) -> None:
    """Move an amount, which is noted twice."""
    with store.batch():
        store.open(source, PNCounter).decrement(amount)
        store.open(target, PNCounter).increment(amount)
        store.open("ledger", LWWMap).update({"in": amount, "out": -amount})


def balance(store: Store) -> tuple[int, int]:
    """Both are 0 unless a part of a move shows."""
    accounts = sum(store.open(name, PNCounter).value for name in ACCOUNTS)
    return accounts, sum(store.open("ledger", LWWMap).values())


def news(store: Store, size: int = 1) -> list[Fragment]:
    """What a store pushes, in messages that are as small as they can be."""
    keys = store.take_unsent()
    return [decode_fragment(data) for _, data in store.fragments(keys, size)]


def answer(giver: Store, taker: Store) -> list[Fragment]:
    """What a pull brings."""
    missing = giver.missing(taker.context)
    return [decode_fragment(data) for _, data in giver.fragments(missing.keys, 1)]


def whole(store: Store) -> tuple[Any, ...]:
    """All that a reader or another replica can notice."""
    values = [(name, kind.NAME, store.open(name, kind).value) for name, kind in store.types()]
    return values, store.digest(), store.context, dict(store.entries), dict(store.removals)


# In the process that makes a batch.


def test_a_batch_shows_within_its_block_and_is_told_when_it_is_over() -> None:
    store, told, woken = make("a"), list[tuple[bytes, Any]](), list[int]()
    store.on_change = lambda key: told.append((key, balance(store)))
    store.on_write = lambda: woken.append(1)
    with store.batch():
        store.open("a", PNCounter).decrement()
        assert store.open("a", PNCounter).value == -1
        store.open("b", PNCounter).increment()
        assert (told, woken, store.unsent, store.is_unsaved) == ([], [], {}, False)
    assert (len(told), len(woken), len(store.unsent)) == (2, 1, 2)
    assert {balance for _, balance in told} == {(0, 0)}


def test_it_has_one_event_for_each_key_that_it_changed() -> None:
    store = make("a")
    with store.batch():
        for _ in range(100):
            store.open("c", PNCounter).increment()
        store.open("s", ORSet).add("gone at once")
        store.open("s", ORSet).clear()
    assert store.context.last("a") == 1
    assert list(store.types()) == [("c", PNCounter)]
    with store.batch():
        pass
    assert store.context.last("a") == 1


FILL: dict[str, tuple[type[Any], Callable[[Any], object], Callable[[Any], object]]] = {
    "counter": (PNCounter, lambda v: v.increment(3), lambda v: v.reset()),
    "bounded": (BoundedCounter, lambda v: v.increment(3), lambda v: v.decrement()),
    "flag": (EWFlag, lambda v: v.enable(), lambda v: v.disable()),
    "register": (LWWRegister, lambda v: v.set(1), lambda v: v.set(2)),
    "mvregister": (MVRegister, lambda v: v.set(1), lambda v: v.set(2)),
    "set": (ORSet, lambda v: v.add(1), lambda v: (v.remove(1), v.add(2))),
    "map": (LWWMap, lambda v: v.update({"a": 1, "b": 2}), lambda v: (v.delete("a"), v.put("c", 3))),
    "ormap": (ORMap, lambda v: v.counter("c").increment(), lambda v: v.delete("c")),
}


def test_after_an_error_nothing_has_happened() -> None:
    store, other = make("a"), make("b")
    for name, (kind, fill, _) in FILL.items():
        fill(store.open(name, kind))
    for fragment in news(store):
        other.join(fragment)
    before, version = whole(store), store.version
    with pytest.raises(ZeroDivisionError), store.batch():  # noqa: PT012
        for name, (kind, _, change) in FILL.items():
            change(store.open(name, kind))
            assert store.open(name, kind).value != other.open(name, kind).value
            with suppress(KeyError):  # some show nothing any more
                store.drop(name)
        store.open("map", ORSet).add("of another type")
        store.open("new", EWFlag).enable()
        assert len(list(store.types())) == 2
        1 / 0  # noqa: B018
    assert whole(store) == before
    assert (store.unsent, store.version > version) == ({}, True)
    store.check()
    for name, (kind, _, change) in FILL.items():
        change(store.open(name, kind))
    for fragment in news(store):
        other.join(fragment)
    assert other.digest() == store.digest()


def test_a_batch_within_another_is_a_part_of_it() -> None:
    store = make("a")
    with store.batch():
        move(store, "a", "b")
        with suppress(KeyError), store.batch():
            store.open("c", PNCounter).increment()
            raise KeyError
        assert store.unsent == {}
    assert len(news(store)) == 1
    assert store.open("c", PNCounter).value == 1


@pytest.mark.parametrize(
    ("entries", "limit"),
    [
        (dict.fromkeys(map(str, range(batch_module.EVENTS_MAX + 1))), "at most 10000 elements"),
        ({str(number): "x" * 2**18 for number in range(4)}, "larger than 1048576"),
    ],
)
def test_a_batch_that_is_too_large_has_not_happened(entries: dict[str, Any], limit: str) -> None:
    store = make("a")
    with pytest.raises(ValueError, match=limit), store.batch():
        store.open("m", LWWMap).update(entries)
    assert (len(store.open("m", LWWMap)), store.unsent) == (0, {})
    entries.popitem()
    with store.batch():
        store.open("m", LWWMap).update(entries)
    (fragment,) = news(store)
    assert make("b").join(fragment)


@pytest.mark.parametrize(
    "work",
    [
        lambda store: store.join(Fragment({})),
        Store.take_unsent,
        Store.take_records,
        Store.summary,
        lambda store: store.missing(make("b").context),
        lambda store: store.cut(store.context.copy()),
    ],
)
def test_a_node_that_works_during_a_batch_sees_nothing_of_it(work: Callable[[Store], Any]) -> None:
    store = make("a")
    store.open("before", EWFlag).enable()
    before = whole(store)
    with pytest.raises(CrdtError, match="before or after the block"), store.batch():  # noqa: PT012
        move(store, "a", "b")
        work(store)
        assert whole(store) == before
        with pytest.raises(CrdtError, match="has waited"):
            store.open("a", PNCounter).increment()
    assert whole(store) == before
    move(store, "a", "b")
    assert store.open("b", PNCounter).value == 1
    store.check()


def test_another_task_cannot_write_into_a_batch() -> None:
    store, task = make("a"), ["one"]
    with store.batch(lambda: task[0]):
        store.open("a", PNCounter).increment()
        task[0] = "other"
        with pytest.raises(CrdtError, match="another task is within a batch"):
            store.open("a", PNCounter).increment()
        task[0] = "one"
    assert store.open("a", PNCounter).value == 1


@pytest.mark.parametrize("again", [0, pytest.param(3, marks=pytest.mark.long)])
def test_an_interrupt_leaves_all_of_a_batch_or_nothing(again: int) -> None:
    seen = []
    for stop in every_line(again):
        store, disk = make("a"), Disk()
        move(store, "a", "b")
        store.open("s", ORSet).add(1)
        disk.save(store)

        def change(store: Store = store) -> None:
            with store.batch():
                store.open("a", PNCounter).decrement(2)
                store.open("s", ORSet).remove(1)
                store.open("c", PNCounter).increment(2)

        stop.during(change)
        store.open("later", EWFlag).enable()
        seen.append((balance(store), store.open("s", ORSet).value))
        verify(store, disk)
    assert seen[0] == ((0, 0), {1})
    assert seen[-1] == ((0, 0), set())
    assert all(each in (seen[0], seen[-1]) for each in seen)


# At other replicas.


def test_a_batch_comes_and_is_passed_on_in_one_message() -> None:
    first, second, third = make("a"), make("b"), make("c")
    move(first, "a", "b")
    assert [second.join(fragment) for fragment in news(first)] == [True]
    assert [third.join(fragment) for fragment in answer(second, third)] == [True]
    assert third.digest() == first.digest()


def test_what_follows_a_batch_is_refused_without_it() -> None:
    first, second, third = make("a"), make("b"), make("c")
    move(first, "a", "b")
    news(first)
    first.open("a", PNCounter).increment(5)  # its total contains what was moved
    (alone,) = news(first)
    assert not second.join(alone)
    assert second.open("a", PNCounter).value == 0
    for fragment in answer(first, second):
        assert second.join(fragment)
        assert second.open("b", PNCounter).value == 1
    assert second.open("a", PNCounter).value == 4
    second.open("ledger", LWWMap)["in"] = 7
    assert not third.join(news(second)[-1])


def test_of_two_batches_at_once_one_wins_everywhere() -> None:
    first, second = make("a"), make("b")
    with first.batch():
        for key in ("x", "y", "z"):
            first.open("m", LWWMap)[key] = "first"
    with second.batch():
        for key in ("z", "y", "x"):
            second.open("m", LWWMap)[key] = "second"
    (mine,), (theirs,) = news(first), news(second)
    first.join(theirs)
    second.join(mine)
    assert first.digest() == second.digest()
    assert len(set(first.open("m", LWWMap).values())) == 1


def test_a_long_answer_has_every_batch_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(batch_module, "MISSING_KEYS", 3)
    first, second = make("a"), make("b")
    for number in range(20):
        first.open("s", ORSet).add(number)
        move(first, ACCOUNTS[number % 4], ACCOUNTS[number % 3])
    rounds = 0
    while second.context != first.context:
        for fragment in answer(first, second):
            assert second.join(fragment)
            assert balance(second) == (0, 0)
        rounds += 1
    assert rounds > 3
    assert second.digest() == first.digest()


def test_what_is_too_large_for_one_message_comes_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store_module, "MESSAGE_BYTES_MAX", 60)
    first, second = make("a"), make("b")
    move(first, "a", "b")
    fragments = answer(first, second)
    assert len(fragments) == 4
    assert all(map(second.join, fragments))
    assert second.digest() == first.digest()


def test_a_batch_is_on_the_disk_whole_and_goes_on_whole_from_there() -> None:
    store, disk, stable = make("a"), Disk(), None
    for number in range(4):
        store.open("s", ORSet).add(number)
        move(store, "a", "b", number)
        disk.save(store)
        stable = stable or store.context.copy()
    for transactions in range(5):
        reborn, other = loaded(disk.read(transactions), f"reborn {transactions}"), make("b")
        assert balance(reborn) == (0, 0)
        for fragment in answer(reborn, other):
            assert other.join(fragment)
            assert balance(other) == (0, 0)
        assert other.digest() == reborn.digest()
    assert stable is not None
    store.cut(stable)
    disk.save(store)
    assert sum(record.startswith(b"t") for record in disk.read(5)) == 3
    store.cut(store.context.copy())
    disk.save(store)
    assert not any(record.startswith((b"t", b"s")) for record in disk.read(6))
    assert not store.batches._of


accounts, stores, chances = st.sampled_from(ACCOUNTS), st.integers(0, 3), st.integers(0, 2**16)
HISTORIES = st.lists(
    st.one_of(
        st.tuples(st.just("move"), stores, accounts, accounts),
        st.tuples(st.just("move"), stores, accounts, accounts),
        st.tuples(st.just("write"), stores, accounts),
        st.tuples(st.just("push"), stores, stores, chances),
        st.tuples(st.just("push"), stores, stores, chances),
        st.tuples(st.just("pull"), stores, stores, chances),
        st.tuples(st.just("again"), stores, chances),
        st.tuples(st.just("cut"), st.none()),
    ),
    min_size=20,
    max_size=60,
)


@at_least(36)
@given(HISTORIES)
def test_no_replica_ever_shows_a_part(history: list[tuple[Any, ...]]) -> None:
    """Messages are lost, come late, twice and in any order."""
    every, sent = [make(f"r{number}") for number in range(4)], list[Fragment]()

    def deliver(taker: Store, fragments: list[Fragment], chance: int) -> None:
        random = Random(chance)
        sent.extend(fragments)
        random.shuffle(fragments)
        for fragment in fragments:
            if random.random() < 0.7:
                taker.join(fragment)
                assert balance(taker) == (0, 0)

    for do, which, *rest in history:
        if do == "move":
            move(every[which], *rest)
        elif do == "write":  # total and ledger stay as they are, in a later event
            for delta in (1, -1):
                with every[which].batch():
                    every[which].open(rest[0], PNCounter).increment(1 + delta)
                    every[which].open(rest[0], PNCounter).decrement(1 + delta)
            every[which].open("s", ORSet).add(rest[0])
        elif do == "push":
            deliver(every[rest[0]], news(every[which]), rest[1])
        elif do == "pull":
            deliver(every[rest[0]], answer(every[which], every[rest[0]]), rest[1])
        elif do == "again" and sent:
            deliver(every[which], [sent[rest[0] % len(sent)]], 1)
        elif do == "cut":
            stable = every[0].context.copy()
            for store in every:
                stable = stable.common(store.context)
            for store in every:
                store.cut(stable)
    for _ in range(2):
        for giver in every:
            for taker in every:
                for fragment in answer(giver, taker):
                    assert taker.join(fragment) or giver is taker
                    assert balance(taker) == (0, 0)
    assert len({store.digest() for store in every}) == 1


# Dropped names.


@pytest.mark.parametrize("name", [*FILL])
def test_a_name_is_free_when_it_was_dropped(name: str) -> None:
    store, other = make("a"), make("b")
    kind, fill, _ = FILL[name]
    fill(store.open("n", kind))
    store.open("n2", EWFlag).enable()
    for fragment in news(store):
        other.join(fragment)
    other.drop("n")
    assert list(other.types()) == [("n2", EWFlag)]
    other.open("n", ORSet if kind is not ORSet else LWWRegister)
    for fragment in news(other):
        store.join(fragment)
    assert store.digest() == other.digest()
    with pytest.raises(KeyError):
        store.drop("n")


def test_a_change_that_a_drop_has_not_seen_survives_with_its_own_part() -> None:
    store, other = make("a"), make("b")
    store.open("c", PNCounter).increment(5)
    other.open("c", PNCounter).increment(3)
    for fragment in news(store):
        other.join(fragment)
    for fragment in news(other):
        store.join(fragment)
    store.drop("c")
    other.open("c", PNCounter).increment()
    (mine,), (theirs,) = news(store), news(other)
    other.join(mine)
    store.join(theirs)
    assert store.open("c", PNCounter).value == other.open("c", PNCounter).value == 1


def test_a_stranger_may_lack_a_batch_that_is_in_no_log_any_more():
    store, stranger = make("a"), make("b")
    move(store, "a", "b")
    news(store)
    while store.cut(store.context.copy()):
        pass
    move(store, "a", "c")
    store.batches.doubt()
    messages = news(store)
    assert messages
    assert all(stranger.lacks_batches(message) for message in messages)
    assert not any(stranger.join(message) for message in messages)
    assert balance(stranger) == (0, 0)
    while store.cut(store.context.copy()):
        pass
    assert store.batches.unclear() == []


def test_a_message_to_strangers_does_not_grow_by_every_boot(monkeypatch):
    monkeypatch.setattr(batch_module, "SETTLED_MAX", 3)
    store = make("a")
    for name in "bcdef":
        other = make(name)
        move(other, "a", "b")
        for message in news(other):
            store.join(message)
    while store.cut(store.context.copy()):
        pass
    store.batches.doubt()
    assert [replica for replica, _, _ in store.batches.unclear()] == ["d", "e", "f"]
