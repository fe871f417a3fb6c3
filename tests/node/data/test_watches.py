"""Exact and typed watches in the three node classes, and what watches cost a writer."""

import asyncio
import inspect
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from enum import Enum
from random import Random
from typing import Annotated

import pytest
import trio

from coterie import AsyncioNode, BlockingNode, Config, Node
from coterie.crdt import CrdtError, HybridClock, LWWMap, ORMap, Store
from coterie.crdt.store import read_copy
from coterie.node import CounterChanged, EntryPut, NodeClosed, Snapshot, ValueChanged
from coterie.node.data.subscriptions import NO_ITEM
from coterie.node.data.watches import IncrementalWatch, Watcher, Watchers
from coterie.sim.app import SimulatedCluster
from tests.calls import count_calls
from tests.node.simulated_shards import simulated
from tests.waiting import until

CONFIG = Config(bind="127.0.0.1:0")


@dataclass
class Flag:
    percent: int


@pytest.fixture(params=[Node, AsyncioNode, BlockingNode])
def run_on_node(request):
    async def main(scenario):
        if request.param is BlockingNode:
            with BlockingNode(CONFIG) as node:
                await scenario(node)
        else:
            async with request.param(CONFIG) as node:
                await scenario(node)

    if request.param is AsyncioNode:
        return lambda scenario: asyncio.run(main(scenario))
    return lambda scenario: trio.run(main, scenario)


async def get(watch, timeout=0):
    item = watch.get(timeout)
    return await item if inspect.isawaitable(item) else item


def test_exact_watch_ignores_longer_names(run_on_node):
    async def scenario(node):
        node.counter("t10").increment()
        watch = node.watch(Enum("Tenant", {"ONE": "t1"}, type=str).ONE, exact=True)
        assert await get(watch) == Snapshot({})
        position = watch.position
        node.counter("t10").increment()
        node.counter("t1").increment()
        for each in (watch, node.watch("t1", exact=True, since=position)):
            assert await get(each) == CounterChanged("t1", 1)
            with pytest.raises(TimeoutError):
                await get(each, timedelta(milliseconds=1))
        assert await get(node.watch("t1", exact=True)) == Snapshot({"t1": 1})
        assert await get(node.watch(prefix="t1")) == Snapshot({"t1": 1, "t10": 2})
        assert repr(watch).endswith(" of the name 't1', open>")
        with pytest.raises(TypeError, match="must be a str"):
            node.watch(node.map("flags"))

    run_on_node(scenario)


@pytest.mark.needs_packages("pydantic")
def test_typed_watch_converts_outside_the_lock_and_survives_a_bad_value(run_on_node):
    from pydantic import AfterValidator

    async def scenario(node):
        def require_unlocked(flag):
            assert not node._lock.critical_section._is_owned()
            return flag

        node.map("map")["a"] = {"percent": 1}
        node.register("register").set({"percent": 2})
        watch = node.watch(type=Annotated[Flag, AfterValidator(require_unlocked)])
        assert await get(watch) == Snapshot({"map": {"a": Flag(1)}, "register": Flag(2)})
        node.map("map")["bad"] = "text"
        node.map("map")["b"] = {"percent": 3}
        node.register("register").set({"percent": 4})
        with pytest.raises(ValueError, match="'bad'"):
            await get(watch)
        assert await get(watch) == EntryPut("map", "b", Flag(3))
        assert await get(watch) == ValueChanged("register", Flag(4))
        node.drop("register")
        assert await get(watch) == ValueChanged("register", None)

    run_on_node(scenario)


def test_with_block_closes_every_kind_of_watch(run_on_node):
    async def scenario(node):
        for watch in (node.watch(), node.presence("lobby").watch(), node.services.watch("web")):
            with watch as entered:
                assert entered is watch
            node.counter("visits").increment()
            watch.close()
            assert repr(watch).endswith("closed>")
            is_blocking = isinstance(node, BlockingNode)
            assert not (list(watch) if is_blocking else [item async for item in watch])
            with pytest.raises(NodeClosed):
                await get(watch)

    run_on_node(scenario)


def test_close_wakes_a_waiting_thread_and_works_after_the_leave():
    with ThreadPoolExecutor() as pool, BlockingNode(CONFIG) as node:
        watch, other = node.watch(), node.watch()
        items = pool.submit(list, watch)
        until(lambda: watch._reader.ready._callbacks)
        watch.close()
        assert items.result(30) == [Snapshot({})]
    other.close()


def watched_store(*prefixes, clock=None):
    store, registry = Store("a", clock or HybridClock()), Watchers()
    store.on_change = registry.notice
    watchers = [Watcher(store, prefix) for prefix in prefixes]
    for watcher in watchers:
        registry.add(watcher)
        watcher.poll()
    return store, watchers


def fill(ormap, size):
    for number in range(size):
        ormap.counter(f"c{number}").increment()
    return ormap


def test_write_cost_is_independent_of_the_watchers_of_other_names():
    def cost(count):
        store, _watchers = watched_store(*("x" * length for length in range(1, count)))
        entries = store.open("a rather long name", LWWMap)
        entries.put("key", 0)
        return count_calls(lambda: entries.put("key", 1))

    assert cost(300) <= cost(3)


def test_ormap_event_cost_is_independent_of_the_size_of_the_map():
    def cost(size):
        store, [watcher] = watched_store("m")
        counter = fill(store.open("m", ORMap), size).counter("c0")
        assert len(list(iter(watcher.poll, NO_ITEM))) == size
        return count_calls(lambda: [(counter.increment(), watcher.poll()) for _ in range(20)])

    assert cost(500) <= 1.1 * cost(50)


def change_randomly(ormap, random):
    for _ in range(random.randrange(3)):
        ormap = ormap.map(random.choice("ab"))
    key, number = random.choice(["a", "b", "c", "a\0", b"a"]), random.randrange(3)
    random.choice(
        [
            lambda: ormap.counter(key).increment(),
            lambda: ormap.set(key).add("x" * number, ttl=random.choice([None, 5])),
            lambda: ormap.set(key).discard("x" * number),
            lambda: ormap.register(key).set({"a": [number]}, ttl=random.choice([None, 5])),
            lambda: ormap.mvregister(key).set([number]),
            lambda: ormap.flag(key).enable(),
            lambda: ormap.delete(key),
        ]
    )()


@pytest.mark.parametrize("seed", range(5))
def test_ormap_events_add_up_to_its_value(seed):
    random, now = Random(seed), [10**18]
    store, [watcher] = watched_store("m", clock=HybridClock(lambda: now[0]))
    other = Store("b", HybridClock(lambda: now[0]))
    ormap = fill(store.open("m", ORMap), 20)
    mirror = {}
    for step in range(400):
        with suppress(CrdtError, KeyError):
            change_randomly(random.choice([ormap, other.open("m", ORMap)]), random)
        if step % 20 == 0:
            store.join(other.fragment_of(other.missing_updates(store.context).keys))
        if random.random() < 0.3:
            for event in iter(watcher.poll, NO_ITEM):
                if isinstance(event, EntryPut):
                    mirror[event.key] = event.value
                else:
                    mirror.pop(event.key, None)
            assert mirror == ormap.value
    assert len(mirror) > 20


async def test_agent_stream_coalesces_the_changes_to_a_large_entry(autojump_clock, monkeypatch):
    monkeypatch.setattr(read_copy, "MAX_DIRECT_READ_LEAVES", 100)
    store, [watcher] = watched_store("m")
    counter = fill(store.open("m", ORMap).map("nested"), 1000).counter("c0")

    async def write():
        for _ in range(99):
            await trio.sleep(0.001)
            counter.increment()

    stream, counts = IncrementalWatch(watcher), []
    async with trio.open_nursery() as nursery:
        nursery.start_soon(write)
        while 100 not in counts:
            counts.append((await anext(stream)).finish().value["c0"])
    assert len(counts) < 10


@simulated
async def test_watch_ends_on_the_new_value_when_a_name_changes_its_type():
    async with SimulatedCluster(2) as cluster:
        cluster["n0"].register("visits").set(5)
        await cluster.converged(timeout=30)
        with cluster["n1"].watch(prefix="visits") as watch:
            assert watch.poll() == Snapshot({"visits": 5})
            cluster["n0"].drop("visits")
            cluster["n0"].counter("visits").increment(7)
            await cluster.converged(timeout=30)
            assert list(iter(watch.poll, NO_ITEM))[-1] == CounterChanged("visits", 7)
