"""Tests that large reads and refusals of a threaded node do little work under its lock."""

import sys
from contextlib import contextmanager
from functools import partial

import pytest

from coterie import BlockingNode, Config
from coterie.crdt import ORMap, OverLimit
from coterie.crdt.core import key_index
from coterie.crdt.core.errors import StoreFull
from coterie.crdt.core.values import key_to_element
from coterie.crdt.store import read_copy
from coterie.crdt.store.store import HIDE_SLICE_KEYS
from coterie.crdt.types import lwwmap, orset
from coterie.gossip import Peer
from coterie.gossip.expiry.deadlines import data_prefix
from coterie.node import Node, internal_api
from coterie.node.data import watches
from coterie.node.threaded import base
from tests.calls import count_calls

DATA = {f"k{number:03}": number + 1 for number in range(600)}


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    for module in (read_copy, base):
        monkeypatch.setattr(module, "MAX_DIRECT_READ_LEAVES", 20)
    for module in (lwwmap, orset):
        monkeypatch.setattr(module, "MIN_PRECHECKED_WRITES", 20)


@pytest.fixture(scope="module")
def node():
    with BlockingNode(Config(bind="127.0.0.1:0", max_key=200)) as node:
        node.map("map").update(DATA)
        node.set("set").update(DATA)
        for key, number in DATA.items():
            node.counter(key).increment(number)
            node.ormap("ormap").map("inner").register(key).set(number)
        yield node


@contextmanager
def little_locked_work(node):
    """Assert that the block makes less than one call per entry under the lock."""
    node.names("none")
    calls = []
    sys.setprofile(lambda _, event, __: calls.append(event == "call" and node._lock.held_by_caller))
    try:
        yield
    finally:
        sys.setprofile(None)
    assert sum(calls) < len(DATA)


@pytest.mark.parametrize(
    ("read", "expected"),
    [
        (lambda node: node.names("k"), dict.fromkeys(DATA, "counter")),
        (lambda node: next(node.watch(prefix="k")).values, DATA),
        (lambda node: next(node.watch(prefix="map", type=int)).values, {"map": DATA}),
        (lambda node: node.map("map").value, DATA),
        (lambda node: node.map("map") == DATA, True),
        (lambda node: node.set("set").value, set(DATA)),
        (lambda node: node.ormap("ormap")["inner"], DATA),
        (lambda node: list(iter(node.ormap("ormap").map("inner"))), list(DATA)),
    ],
)
def test_large_read_decodes_without_the_lock(node, read, expected):
    with little_locked_work(node):
        assert read(node) == expected


@pytest.mark.parametrize("kind", ["map", "set"])
def test_oversized_key_in_a_bulk_write_is_refused_without_the_lock(node, kind):
    with little_locked_work(node), pytest.raises(OverLimit):
        getattr(node, kind)("refused").update(DATA | {"x" * 300: 1})


@pytest.mark.parametrize(("kind", "options"), [("map", {}), ("map", {"ttl": 60}), ("set", {})])
def test_full_node_refuses_a_bulk_write_without_the_lock(node, monkeypatch, kind, options):
    monkeypatch.setattr(node._started_store().limits, "full", lambda: "full")
    monkeypatch.setattr(node._started_store().limits, "make_room", lambda *_: False)
    value = getattr(node, kind)(kind)
    with little_locked_work(node), pytest.raises(StoreFull):
        value.update(DATA | {"new": 1}, **options)
    value.update(DATA)


@pytest.mark.parametrize(
    "read",
    [
        lambda node, _: node.names("none"),
        lambda node, _: node.map("none"),
        lambda _, entries: entries.value,
        lambda _, entries: len(entries),
        lambda _, entries: next(entries.walk()),
    ],
)
@pytest.mark.parametrize("is_loading", [False, True])
def test_read_sorts_new_keys_in_slices(node, monkeypatch, read, is_loading):
    backlogs = []
    current = key_index.KeyIndex._current

    def record_backlog(index):
        backlogs.append(index.count_backlog())
        return current(index)

    entries = node.map("map")
    monkeypatch.setattr(Peer, "do_idle_work", lambda _: False)
    entries.update(DATA)
    if is_loading:
        # After a start, the node has only begun to sort the stored keys.
        node._lock.call(node._started_store().key_index.invalidate)
        node._lock.call(node._started_store().key_index.advance)
    monkeypatch.setattr(key_index.KeyIndex, "_current", record_backlog)
    read(node, entries)
    assert max(backlogs) <= key_index.SORT_SLICE_KEYS


def start_hiding(store, name):
    """Queue the keys of `name` for hiding, as its expiry does, and return the queue."""
    store.hidden.set_bounds(data_prefix(name), {store.replica: store.last_counter})
    return store.hidden.names[data_prefix(name)].pending


def test_threaded_listing_hides_an_expired_name_in_slices(node):
    node.map("expired").update(DATA)
    pending = node._lock.call(start_hiding, node._started_store(), "expired")
    node.names("other")
    assert len(pending) == len(DATA)
    node.names("expired")
    assert len(pending) == len(DATA) - HIDE_SLICE_KEYS


@pytest.mark.parametrize(
    "read", [internal_api.types, lambda node: anext(watches.IncrementalWatch(node.watch()))]
)
async def test_agent_listing_hides_an_expired_name_in_slices(read):
    async with Node(Config(bind="127.0.0.1:0")) as node:
        node.map("expired").update(DATA)
        pending = start_hiding(internal_api.peer(node).store, "expired")
        await read(node)
        assert len(pending) == len(DATA) - HIDE_SLICE_KEYS


def test_change_of_a_large_ormap_is_decoded_without_the_lock(node):
    with node.watch(prefix="ormap") as watch:
        next(watch)
        for number in range(2):
            # The last write restores the value, which other tests read.
            node.ormap("ormap").map("inner").register("k000").set(number)
            with little_locked_work(node):
                assert next(watch).value == DATA | {"k000": number}


def test_snapshot_omits_the_batches_that_are_written_while_it_is_decoded(node, monkeypatch):
    names = [f"batch/{number:02}" for number in range(30)]
    read = watches.Watcher._read

    def write_and_read(*args):
        with node.batch():
            node.counter(names[0]).increment()
            node.counter(names[-1]).increment()
        return read(*args)

    for name in names:
        node.counter(name).increment()
    monkeypatch.setattr(watches.Watcher, "_read", write_and_read)
    with node.watch("batch/") as watch:
        assert next(watch).values == dict.fromkeys(names, 1)
        assert [next(watch).value, next(watch).value] == [31, 31]


def test_large_read_in_a_batch_sees_its_writes(node):
    with node.batch():
        node.map("batched").update(DATA)
        assert node.map("batched").value == DATA


def test_name_tree_includes_the_writes_between_its_slices(monkeypatch):
    monkeypatch.setattr(key_index, "SORT_SLICE_KEYS", 4)
    entries = ORMap("a")
    for key in "bcdefghijk":
        entries.flag(key).enable()
    assert entries._kernel.key_index.advance_names()
    entries.flag("a").enable()
    entries.flag("z").enable()
    del entries["c"]
    while entries._kernel.key_index.advance_names():
        pass
    del entries["z"]
    assert len(entries) == 10


def test_presence_entries_are_decoded_without_the_lock(node, monkeypatch):
    room = node.presence("room")
    room.add("ann")
    assert len(room) == 1
    was_locked = []

    def decode(key):
        was_locked.append(node._lock.held_by_caller)
        return key_to_element(key)

    for package in ("gossip", "node"):
        monkeypatch.setattr(f"coterie.{package}.coordination.presence.key_to_element", decode)
    assert list(room) == ["ann"]
    assert room.by_member() == {node.name: ["ann"]}
    room.watch().close()
    assert was_locked == [False, False]


@pytest.mark.parametrize(
    ("read", "expected"),
    [
        (lambda node: "inner" in list(node.ormap("ormap").keys()), True),
        (lambda node: "inner" in list(node.ormap("ormap")), True),
        (lambda node: node.ormap("ormap") == {}, False),
        (lambda node: node.map("map") == {}, False),
        (lambda node: node.map("map") != {"k": 1}, True),
        (lambda node: node.map("map") == "other", False),
        (lambda node: node.map("map", type=int) == {}, False),
        (lambda node: node.set("set") == set(), False),
        (lambda node: node.set("set") <= {"k000"}, False),
        (lambda node: next(reversed(node.map("map"))), max(DATA)),
        (lambda node: next(reversed(node.map("map", type=int))), max(DATA)),
    ],
)
def test_cheap_read_neither_copies_nor_decodes_a_large_value(node, monkeypatch, read, expected):
    # The first read builds the indexes and the converter.
    read(node)
    monkeypatch.delattr(read_copy, "ReadCopy")
    assert read(node) == expected
    assert count_calls(partial(read, node)) < len(DATA)


def test_typed_map_is_compared_by_its_entries(node):
    entries = node.map("map", type=int)
    assert entries == DATA
    assert entries != DATA | {"k000": 0}


def test_search_of_a_large_set_holds_the_lock_throughout(node, monkeypatch):
    """A batch of another thread must not fall between two lookups."""
    small = node.set("small")
    small.update(["k000", "absent"])
    was_locked = []
    has = orset.ORSet._has

    def record_lock(elements, key):
        was_locked.append(node._lock.critical_section._is_owned())
        return has(elements, key)

    monkeypatch.setattr(orset.ORSet, "_has", record_lock)
    assert small - node.set("set") == {"absent"}
    assert was_locked == [True, True]
