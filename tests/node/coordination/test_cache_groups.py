"""An unused cache group costs nothing, and a group in use keeps its settings and invalidations."""

import trio

from coterie.node.coordination import cache_groups
from coterie.sim.app import SimulatedCluster
from tests.node.simulated_shards import simulated

IDLE_SECONDS = 15
"""Long enough for short-lived entries to expire, and for a purge."""


@simulated
async def test_group_without_entries_or_cache_objects_is_freed():
    async with SimulatedCluster(1) as cluster:
        runtime = cluster["n0"]._runtime
        callbacks = runtime.peer.components.maps._callbacks
        before = len(callbacks)
        for number in range(20):
            cluster["n0"].cache(f"customer {number}").put("key", number, ttl=1)
        cluster["n0"].cache("lasting")["key"] = 1
        await trio.sleep(IDLE_SECONDS)
        assert [each.group for each in runtime.caches.values()] == ["lasting"]
        assert len(callbacks) == before + 1
        assert cluster["n0"].cache("lasting")["key"] == 1


@simulated
async def test_cache_object_that_was_empty_keeps_its_size_and_gets_invalidations():
    async with SimulatedCluster(2) as cluster:
        cache = cluster["n0"].cache("users", size=2)
        cache.put("ann", 1, ttl=1)
        await trio.sleep(IDLE_SECONDS)
        for name in "ann", "bob", "eve":
            cache[name] = name
        assert "ann" not in cache
        assert cluster["n0"].cache("users")["bob"] == "bob"
        cluster["n1"].cache("users").invalidate("bob")
        await cluster.until(lambda: "bob" not in cache, 5)
        assert cache["eve"] == "eve"


@simulated
async def test_latest_unused_groups_keep_their_sizes(monkeypatch):
    monkeypatch.setattr(cache_groups, "MAX_UNUSED_SIZES", 2)
    async with SimulatedCluster(1) as cluster:
        node = cluster["n0"]
        held = node.cache("held", size=9)
        for size in 1, 2, 3:
            node.cache(f"group {size}", size=size)
        await trio.sleep(IDLE_SECONDS)
        sizes = [node.cache(f"group {size}").values.size for size in (1, 2, 3)]
        assert sizes == [10_000, 2, 3]
        assert held.values.size == node.cache("held").values.size == 9
