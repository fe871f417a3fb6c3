"""Resuming a watch from a position, and throttling the subscriptions of many clients."""

import pytest
import trio
import trio.testing

from coterie.crdt import CausalContext, HybridClock, LWWMap, ORSet, PNCounter, Store
from coterie.node.concurrency import client_turns
from coterie.node.data.subscriptions import (
    NO_ITEM,
    CounterChanged,
    ElementAdded,
    ElementRemoved,
    EntryDeleted,
    EntryPut,
    EventReader,
    Snapshot,
    ThrottledReader,
)
from coterie.node.data.watches import Watcher


@pytest.fixture
def store():
    store = Store("r", HybridClock())
    store.open("m", LWWMap).update({"a": 1, "b": 2})
    return store


def watch(store, since=None, prefix=""):
    watcher = Watcher(store, prefix, since)
    store.on_change = watcher.notice
    return watcher


def read(watcher):
    items = []
    while (item := watcher.poll()) is not NO_ITEM:
        items.append(item)
    return items


def test_resumed_watch_gets_only_the_changes(store):
    first = watch(store)
    assert read(first) == [Snapshot({"m": {"a": 1, "b": 2}})]
    since = first.position
    values = store.open("m", LWWMap)
    values["c"] = 3
    values["a"] = 4
    del values["b"]
    values["c"] = 5
    second = watch(store, since)
    assert read(second) == [EntryPut("m", "a", 4), EntryDeleted("m", "b"), EntryPut("m", "c", 5)]
    assert read(watch(store, second.position)) == []
    assert read(watch(store, since, prefix="n")) == []


def test_position_does_not_advance_past_unread_changes(store):
    watcher = watch(store)
    read(watcher)
    elements = store.open("s", ORSet)
    for number in range(3):
        elements.add(number)
    watcher.poll()
    since = watcher.position
    elements.remove(0)
    again = read(watch(store, since))
    assert [item.element for item in again] == [1, 2, 0]
    assert isinstance(again[-1], ElementRemoved)


def test_watch_resumes_after_a_restart(store):
    watcher = watch(store)
    read(watcher)
    since, disk = watcher.position, dict(store.take_records())
    store.open("m", LWWMap)["c"] = 3
    disk |= dict(store.take_records())
    later = Store("later", HybridClock())
    later.load({key: value for key, value in disk.items() if value is not None})
    assert read(watch(later, since)) == [EntryPut("m", "c", 3)]


def test_watch_resumes_shortly_after_log_truncation(store):
    watcher = watch(store)
    read(watcher)
    since = watcher.position
    store.open("m", LWWMap)["c"] = 3
    del store.open("m", LWWMap)["a"]
    store.truncate_log(store.context.copy())
    assert not any(store.log.values())
    assert read(watch(store, since)) == [EntryPut("m", "c", 3), EntryDeleted("m", "a")]


def test_rewritten_key_is_delivered_after_the_changes_it_depends_on(store):
    watcher = watch(store)
    read(watcher)
    values = store.open("m", LWWMap)
    for order in range(3):
        values[f"order {order}"] = order
        values["newest"] = order
        assert not watcher.caught_up
    read_so_far = {}
    while not watcher.caught_up:
        change = watcher.poll()
        read_so_far[change.key] = change.value
        assert f"order {read_so_far.get('newest', 0)}" in read_so_far
    assert read_so_far == {"order 0": 0, "order 1": 1, "order 2": 2, "newest": 2}


def test_watch_continues_when_a_name_changes_type(store):
    watcher = watch(store)
    store.open("n", PNCounter).increment()
    read(watcher)
    for name in ("m", "n"):
        store.drop(name)
        store.open(name, ORSet).add(1)
    assert read(watcher) == [
        EntryDeleted("m", "a"),
        EntryDeleted("m", "b"),
        ElementAdded("m", 1),
        CounterChanged("n", 0),
        ElementAdded("n", 1),
    ]


def test_resumed_watch_gets_a_snapshot_if_the_history_is_gone(store):
    watcher = watch(store)
    read(watcher)
    since = watcher.position
    store.open("m", LWWMap)["c"] = 3
    store.truncate_log(store.context.copy())
    store.update_log.history.clear()
    assert read(watch(store, since)) == [Snapshot({"m": {"a": 1, "b": 2, "c": 3}})]
    assert store.context.covers(CausalContext([("r", 1, 3)]))


@pytest.mark.parametrize("since", ["", "nonsense", "é", "AgCQ"])
def test_invalid_position_is_rejected(store, since):
    with pytest.raises(ValueError, match="not a valid watch position"):
        watch(store, since)


async def test_throttled_readers_let_other_tasks_run():
    """Without throttling, 3,000 clients made a member unresponsive for seconds."""
    readers, read = [EventReader() for _ in range(200)], 0

    async def client(reader):
        nonlocal read
        assert await anext(ThrottledReader(reader)) == "event"
        read += 1

    async with trio.open_nursery() as nursery:
        for reader in readers:
            nursery.start_soon(client, reader)
        await trio.testing.wait_all_tasks_blocked()
        for reader in readers:
            reader.notice("event")
        steps = []
        while read < len(readers):
            before = read
            await trio.lowlevel.checkpoint()
            steps.append(read - before)
    # This task may observe two scheduler rounds as a single round.
    assert max(steps) <= 2 * 16


async def test_throttled_readers_of_a_slow_item_read_one_at_a_time(monkeypatch):
    """Sixteen reads of a large value in one scheduler round would pause the agent."""
    read = 0
    monkeypatch.setattr(client_turns, "perf_counter", lambda: 2 * client_turns.TURN_SECONDS * read)
    readers = [EventReader() for _ in range(16)]

    async def client(reader):
        nonlocal read
        assert await anext(ThrottledReader(reader)) == "event"
        read += 1

    async with trio.open_nursery() as nursery:
        for reader in readers:
            nursery.start_soon(client, reader)
        await trio.testing.wait_all_tasks_blocked()
        for reader in readers:
            reader.notice("event")
        steps = []
        while read < len(readers):
            before = read
            await trio.lowlevel.checkpoint()
            steps.append(read - before)
    # This task may observe two scheduler rounds as a single round.
    assert max(steps) <= 2


def deliver(writer, store, keys):
    for _, message in writer.encode_messages(dict(keys), 2**20):
        store.join(store.decode(message))


def leave_gaps(store):
    """Deliver every other update of a new writer, and return the writer and its lost updates."""
    writer = Store("killed", HybridClock())
    for number in range(4000):
        writer.open("bulk", LWWMap)[str(number)] = number
    updates = list(writer.take_unsent().items())
    deliver(writer, store, updates[1::2])
    return writer, updates[::2]


def test_position_with_many_gaps_fits_in_an_http_header(store):
    leave_gaps(store)
    watcher = watch(store)
    read(watcher)
    position = watcher.position
    assert len(position) < 200
    store.open("m", LWWMap)["c"] = 3
    (change,) = read(watch(store, since=position))
    assert isinstance(change, EntryPut)
    assert change.key == "c"


def test_resumed_watch_does_not_miss_an_update_that_fills_one_of_many_gaps(store):
    writer, lost = leave_gaps(store)
    watcher = watch(store)
    read(watcher)
    position = watcher.position
    deliver(writer, store, [lost[5]])
    (snapshot,) = read(watch(store, since=position))
    assert isinstance(snapshot, Snapshot)
    assert snapshot.values["bulk"]["10"] == 10
