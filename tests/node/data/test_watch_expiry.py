"""A watch reports expired entries as removals."""

import trio

from coterie.crdt import HybridClock, LWWMap, ORSet, Store
from coterie.node.data.subscriptions import (
    NO_ITEM,
    ElementAdded,
    ElementRemoved,
    EntryDeleted,
    EntryPut,
    Snapshot,
)
from coterie.node.data.watches import Watcher
from coterie.sim.app import SimulatedCluster
from tests.node.simulated import simulated


def test_expiry_is_reported_once_as_a_removal():
    wall = [10**18]
    store = Store("a", HybridClock(lambda: wall[0]))
    watcher = Watcher(store, "")
    store.on_change = watcher.notice
    assert watcher.poll() == Snapshot({})
    store.open("m", LWWMap).put("k", 1, ttl=1)
    store.open("s", ORSet).add("x", ttl=1)
    assert [watcher.poll() for _ in range(3)] == [
        EntryPut("m", "k", 1), ElementAdded("s", "x"), NO_ITEM,
    ]  # fmt: skip
    wall[0] += 10**9
    store.expiries.hide()
    changes = [watcher.poll() for _ in range(3)]
    assert sorted(changes[:2], key=repr) == [ElementRemoved("s", "x"), EntryDeleted("m", "k")]
    for key in list(store.queues.newly_expired):
        store.drop_expired(key, include_unstable=True)
    assert [changes[2], watcher.poll()] == [NO_ITEM, NO_ITEM]


async def watch_expiring_cart(cluster):
    """Return a watch at n1 that has read a cart, which expires in a second."""
    await trio.sleep(2)
    cluster["n0"].map("cart")["k"] = 1
    cluster["n0"].expire("cart", 2)
    await trio.sleep(1)
    watch = cluster["n1"].watch("cart")
    assert await anext(watch) == Snapshot({"cart": {"k": 1}})
    return watch


@simulated
async def test_expired_name_is_reported_once():
    async with SimulatedCluster(2) as cluster:
        watch = await watch_expiring_cart(cluster)
        assert await anext(watch) == EntryDeleted("cart", "k")
        await trio.sleep(20)
        assert watch.poll() is NO_ITEM
        cluster["n0"].map("cart")["k"] = 2
        assert await anext(watch) == EntryPut("cart", "k", 2)


@simulated
async def test_resumed_watch_reports_a_name_that_an_extension_has_revealed():
    async with SimulatedCluster(2) as cluster:
        watch = await watch_expiring_cart(cluster)
        cluster.partition(["n1"])
        cluster["n0"].expire("cart", 1000)
        assert await anext(watch) == EntryDeleted("cart", "k")
        position = watch.position
        cluster.heal()
        assert await anext(watch) == EntryPut("cart", "k", 1)
        assert cluster["n1"].watch("cart", since=position).poll() == EntryPut("cart", "k", 1)
