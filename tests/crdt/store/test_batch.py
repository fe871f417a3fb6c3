"""Tests for the atomicity of batches on all replicas and on disk, and for dropping names."""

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
from coterie.crdt.core.fragment import Fragment
from coterie.crdt.store import batch as batch_module
from coterie.crdt.store import message_builder
from coterie.crdt.store.formats import decode_fragment
from tests.crdt.cluster import new_store
from tests.crdt.disk import Disk, load_store
from tests.crdt.examples import at_least
from tests.crdt.fault_injection import every_line, verify

ACCOUNTS = "abcd"


def move(store: Store, source: str, target: str, amount: int = 1) -> None:
    """Transfer `amount` between two accounts and record it in the ledger, in one batch."""
    with store.batch():
        store.open(source, PNCounter).decrement(amount)
        store.open(target, PNCounter).increment(amount)
        store.open("ledger", LWWMap).update({"in": amount, "out": -amount})


def balance(store: Store) -> tuple[int, int]:
    """Return the sums of the accounts and of the ledger. Both are 0 unless a batch is torn."""
    accounts = sum(store.open(name, PNCounter).value for name in ACCOUNTS)
    return accounts, sum(store.open("ledger", LWWMap).values())


def push_messages(store: Store, size: int = 1) -> list[Fragment]:
    """Return the push messages of `store`, split as finely as possible."""
    keys = store.take_unsent()
    return [decode_fragment(data) for _, data in store.encode_messages(keys, size)]


def pull_messages(sender: Store, receiver: Store) -> list[Fragment]:
    """Return the messages that `receiver` would get by pulling from `sender`."""
    missing = sender.missing_updates(receiver.context)
    return [decode_fragment(data) for _, data in sender.encode_messages(missing.keys, 1)]


def observable_state(store: Store) -> tuple[Any, ...]:
    """Return everything a reader or a peer can observe of `store`."""
    values = [(name, kind.NAME, store.open(name, kind).value) for name, kind in store.types()]
    return values, store.digest(), store.context, dict(store.entries), dict(store.removals)


# On the replica that writes the batch.


def test_batch_is_visible_in_its_block_and_notifies_on_commit() -> None:
    store, notified, woken = new_store("a"), list[tuple[bytes, Any]](), list[int]()
    store.on_change = lambda key: notified.append((key, balance(store)))
    store.on_write = lambda: woken.append(1)
    with store.batch():
        store.open("a", PNCounter).decrement()
        assert store.open("a", PNCounter).value == -1
        store.open("b", PNCounter).increment()
        assert (notified, woken, store.queues.unsent, store.is_unsaved) == ([], [], {}, False)
    assert (len(notified), len(woken), len(store.queues.unsent)) == (2, 1, 2)
    assert {balance for _, balance in notified} == {(0, 0)}


def test_batch_uses_one_dot_per_changed_key() -> None:
    store = new_store("a")
    with store.batch():
        for _ in range(100):
            store.open("c", PNCounter).increment()
        store.open("s", ORSet).add("removed in the same batch")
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


def test_exception_rolls_back_batch() -> None:
    store, other = new_store("a"), new_store("b")
    for name, (kind, fill, _) in FILL.items():
        fill(store.open(name, kind))
    for fragment in push_messages(store):
        other.join(fragment)
    before, version = observable_state(store), store.version
    with pytest.raises(ZeroDivisionError), store.batch():  # noqa: PT012
        for name, (kind, _, change) in FILL.items():
            change(store.open(name, kind))
            assert store.open(name, kind).value != other.open(name, kind).value
            # Some values are already empty, so there is nothing to drop.
            with suppress(KeyError):
                store.drop(name)
        store.open("map", ORSet).add("of another type")
        store.open("new", EWFlag).enable()
        assert len(list(store.types())) == 2
        1 / 0  # noqa: B018
    assert observable_state(store) == before
    assert (store.queues.unsent, store.version > version) == ({}, True)
    store.check()
    for name, (kind, _, change) in FILL.items():
        change(store.open(name, kind))
    for fragment in push_messages(store):
        other.join(fragment)
    assert other.digest() == store.digest()


def test_nested_batch_is_part_of_outer_batch() -> None:
    store = new_store("a")
    with store.batch():
        move(store, "a", "b")
        with store.batch():
            store.open("c", PNCounter).increment()
        assert store.queues.unsent == {}
    assert len(push_messages(store)) == 1
    assert store.open("c", PNCounter).value == 1


@pytest.mark.parametrize(
    ("entries", "limit"),
    [
        (dict.fromkeys(map(str, range(batch_module.MAX_BATCH_KEYS + 1))), "at most 10000 elements"),
        ({str(number): "x" * 2**18 for number in range(4)}, "larger than 1048576"),
    ],
)
def test_oversized_batch_is_rolled_back(entries: dict[str, Any], limit: str) -> None:
    store = new_store("a")
    with pytest.raises(ValueError, match=limit), store.batch():
        store.open("m", LWWMap).update(entries)
    assert (len(store.open("m", LWWMap)), store.queues.unsent) == (0, {})
    entries.popitem()
    with store.batch():
        store.open("m", LWWMap).update(entries)
    (fragment,) = push_messages(store)
    assert new_store("b").join(fragment)


@pytest.mark.parametrize(
    "work",
    [
        lambda store: store.join(Fragment({})),
        Store.take_unsent,
        Store.take_records,
        Store.summary,
        lambda store: store.missing_updates(new_store("b").context),
        lambda store: store.truncate_log(store.context.copy()),
    ],
)
def test_node_work_during_batch_rolls_it_back(work: Callable[[Store], Any]) -> None:
    store = new_store("a")
    store.open("before", EWFlag).enable()
    before = observable_state(store)
    with pytest.raises(CrdtError, match="before or after the batch"), store.batch():  # noqa: PT012
        move(store, "a", "b")
        work(store)
        assert observable_state(store) == before
        with pytest.raises(CrdtError, match="was rolled back"):
            store.open("a", PNCounter).increment()
    assert observable_state(store) == before
    move(store, "a", "b")
    assert store.open("b", PNCounter).value == 1
    store.check()


def test_open_batch_rejects_writes_from_other_tasks() -> None:
    store, task = new_store("a"), ["one"]
    with store.batch(lambda: task[0]):
        store.open("a", PNCounter).increment()
        task[0] = "other"
        with pytest.raises(CrdtError, match="another task has a batch open"):
            store.open("a", PNCounter).increment()
        task[0] = "one"
    assert store.open("a", PNCounter).value == 1


@pytest.mark.slow
@pytest.mark.parametrize("second_after", [0, pytest.param(3, marks=pytest.mark.long)])
def test_interrupted_batch_is_atomic(second_after: int) -> None:
    seen = []
    for injector in every_line(second_after):
        store, disk = new_store("a"), Disk()
        move(store, "a", "b")
        store.open("s", ORSet).add(1)
        disk.save(store)

        def change(store: Store = store) -> None:
            with store.batch():
                store.open("a", PNCounter).decrement(2)
                store.open("s", ORSet).remove(1)
                store.open("c", PNCounter).increment(2)

        injector.during(change)
        store.open("later", EWFlag).enable()
        seen.append((balance(store), store.open("s", ORSet).value))
        verify(store, disk)
    assert seen[0] == ((0, 0), {1})
    assert seen[-1] == ((0, 0), set())
    assert all(each in (seen[0], seen[-1]) for each in seen)


# On other replicas.


def test_batch_is_sent_and_forwarded_in_one_message() -> None:
    first, second, third = new_store("a"), new_store("b"), new_store("c")
    move(first, "a", "b")
    assert [second.join(fragment) for fragment in push_messages(first)] == [True]
    assert [third.join(fragment) for fragment in pull_messages(second, third)] == [True]
    assert third.digest() == first.digest()


def test_update_is_rejected_without_the_batch_it_depends_on() -> None:
    first, second, third = new_store("a"), new_store("b"), new_store("c")
    move(first, "a", "b")
    push_messages(first)
    # The new total includes the amount that the batch moved.
    first.open("a", PNCounter).increment(5)
    (alone,) = push_messages(first)
    assert not second.join(alone)
    assert second.open("a", PNCounter).value == 0
    for fragment in pull_messages(first, second):
        assert second.join(fragment)
        assert second.open("b", PNCounter).value == 1
    assert second.open("a", PNCounter).value == 4
    second.open("ledger", LWWMap)["in"] = 7
    assert not third.join(push_messages(second)[-1])


def test_one_of_two_concurrent_batches_wins_all_keys() -> None:
    first, second = new_store("a"), new_store("b")
    with first.batch():
        for key in ("x", "y", "z"):
            first.open("m", LWWMap)[key] = "first"
    with second.batch():
        for key in ("z", "y", "x"):
            second.open("m", LWWMap)[key] = "second"
    (mine,), (theirs,) = push_messages(first), push_messages(second)
    first.join(theirs)
    second.join(mine)
    assert first.digest() == second.digest()
    assert len(set(first.open("m", LWWMap).values())) == 1


def test_limited_pull_response_contains_only_complete_batches(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(batch_module, "MAX_PULL_KEYS", 3)
    first, second = new_store("a"), new_store("b")
    for number in range(20):
        first.open("s", ORSet).add(number)
        move(first, ACCOUNTS[number % 4], ACCOUNTS[number % 3])
    rounds = 0
    while second.context != first.context:
        for fragment in pull_messages(first, second):
            assert second.join(fragment)
            assert balance(second) == (0, 0)
        rounds += 1
    assert rounds > 3
    assert second.digest() == first.digest()


def test_batch_over_message_limit_is_split(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(message_builder, "MAX_MESSAGE_BYTES", 60)
    first, second = new_store("a"), new_store("b")
    move(first, "a", "b")
    fragments = pull_messages(first, second)
    assert len(fragments) == 4
    assert all(map(second.join, fragments))
    assert second.digest() == first.digest()


def test_batch_stays_atomic_across_restart() -> None:
    store, disk, stable = new_store("a"), Disk(), None
    for number in range(4):
        store.open("s", ORSet).add(number)
        move(store, "a", "b", number)
        disk.save(store)
        stable = stable or store.context.copy()
    for transactions in range(5):
        restarted, other = (
            load_store(disk.read(transactions), f"reborn {transactions}"),
            new_store("b"),
        )
        assert balance(restarted) == (0, 0)
        for fragment in pull_messages(restarted, other):
            assert other.join(fragment)
            assert balance(other) == (0, 0)
        assert other.digest() == restarted.digest()
    assert stable is not None
    store.truncate_log(stable)
    disk.save(store)
    assert sum(record.startswith(b"t") for record in disk.read(5)) == 3
    store.truncate_log(store.context.copy())
    disk.save(store)
    assert not any(record.startswith((b"t", b"s")) for record in disk.read(6))
    assert not store.batches._by_key


accounts, stores, seeds = st.sampled_from(ACCOUNTS), st.integers(0, 3), st.integers(0, 2**16)
HISTORIES = st.lists(
    st.one_of(
        st.tuples(st.just("move"), stores, accounts, accounts),
        st.tuples(st.just("move"), stores, accounts, accounts),
        st.tuples(st.just("write"), stores, accounts),
        st.tuples(st.just("push"), stores, stores, seeds),
        st.tuples(st.just("push"), stores, stores, seeds),
        st.tuples(st.just("pull"), stores, stores, seeds),
        st.tuples(st.just("redeliver"), stores, seeds),
        st.tuples(st.just("cut"), st.none()),
    ),
    min_size=20,
    max_size=60,
)


@pytest.mark.slow
@at_least(36)
@given(HISTORIES)
def test_no_replica_exposes_a_partial_batch(history: list[tuple[Any, ...]]) -> None:
    """Check atomicity while messages are lost, delayed, duplicated and reordered."""
    replicas, sent = [new_store(f"r{number}") for number in range(4)], list[Fragment]()

    def deliver(receiver: Store, fragments: list[Fragment], seed: int) -> None:
        random = Random(seed)
        sent.extend(fragments)
        random.shuffle(fragments)
        for fragment in fragments:
            if random.random() < 0.7:
                receiver.join(fragment)
                assert balance(receiver) == (0, 0)

    for action, which, *rest in history:
        if action == "move":
            move(replicas[which], *rest)
        elif action == "write":
            # Supersede a batch's write without changing the balance.
            for delta in (1, -1):
                with replicas[which].batch():
                    replicas[which].open(rest[0], PNCounter).increment(1 + delta)
                    replicas[which].open(rest[0], PNCounter).decrement(1 + delta)
            replicas[which].open("s", ORSet).add(rest[0])
        elif action == "push":
            deliver(replicas[rest[0]], push_messages(replicas[which]), rest[1])
        elif action == "pull":
            deliver(replicas[rest[0]], pull_messages(replicas[which], replicas[rest[0]]), rest[1])
        elif action == "redeliver" and sent:
            deliver(replicas[which], [sent[rest[0] % len(sent)]], 1)
        elif action == "cut":
            stable = replicas[0].context.copy()
            for store in replicas:
                stable = stable.common(store.context)
            for store in replicas:
                store.truncate_log(stable)
    for _ in range(2):
        for sender in replicas:
            for receiver in replicas:
                for fragment in pull_messages(sender, receiver):
                    assert receiver.join(fragment) or sender is receiver
                    assert balance(receiver) == (0, 0)
    assert len({store.digest() for store in replicas}) == 1


# Dropped names.


@pytest.mark.parametrize("name", [*FILL])
def test_dropped_name_can_be_reused_with_another_type(name: str) -> None:
    store, other = new_store("a"), new_store("b")
    kind, fill, _ = FILL[name]
    fill(store.open("n", kind))
    store.open("n2", EWFlag).enable()
    for fragment in push_messages(store):
        other.join(fragment)
    other.drop("n")
    assert list(other.types()) == [("n2", EWFlag)]
    other.open("n", ORSet if kind is not ORSet else LWWRegister)
    for fragment in push_messages(other):
        store.join(fragment)
    assert store.digest() == other.digest()
    with pytest.raises(KeyError):
        store.drop("n")


def test_drop_keeps_only_concurrent_updates() -> None:
    store, other = new_store("a"), new_store("b")
    store.open("c", PNCounter).increment(5)
    other.open("c", PNCounter).increment(3)
    for fragment in push_messages(store):
        other.join(fragment)
    for fragment in push_messages(other):
        store.join(fragment)
    store.drop("c")
    other.open("c", PNCounter).increment()
    (mine,), (theirs,) = push_messages(store), push_messages(other)
    other.join(mine)
    store.join(theirs)
    assert store.open("c", PNCounter).value == other.open("c", PNCounter).value == 1


def test_unknown_replica_rejects_updates_that_depend_on_truncated_batch():
    store, unknown_replica = new_store("a"), new_store("b")
    move(store, "a", "b")
    push_messages(store)
    while store.truncate_log(store.context.copy()):
        pass
    move(store, "a", "c")
    store.batches.relist_truncated()
    messages = push_messages(store)
    assert messages
    assert all(unknown_replica.is_missing_batches(message) for message in messages)
    assert not any(unknown_replica.join(message) for message in messages)
    assert balance(unknown_replica) == (0, 0)
    while store.truncate_log(store.context.copy()):
        pass
    assert store.batches.global_dependencies(store.context) == []


def test_list_of_truncated_batches_is_bounded_across_restarts(monkeypatch):
    monkeypatch.setattr(batch_module, "MAX_STABLE_REPLICAS", 3)
    store = new_store("a")
    for name in "bcdef":
        other = new_store(name)
        move(other, "a", "b")
        for message in push_messages(other):
            store.join(message)
    while store.truncate_log(store.context.copy()):
        pass
    store.batches.relist_truncated()
    assert [replica for replica, _, _ in store.batches.global_dependencies(store.context)] == [
        "d",
        "e",
        "f",
    ]
