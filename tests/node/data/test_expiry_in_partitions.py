"""Deadlines and TTLs that pass during a partition lose no timely write, and reveal none."""

import pytest
import trio

from coterie.sim.app import SimulatedCluster
from tests.node.simulated import simulated


@pytest.mark.parametrize("last", [30, None])
@simulated
async def test_extensions_made_in_time_undo_an_expiry_on_the_other_side(last):
    async with SimulatedCluster(3) as cluster:
        cluster["n0"].set("cart").add("tea")
        for seconds in (20, 30):
            cluster["n0"].expire("cart", seconds)
        await cluster.converged()
        cluster.partition({"n0"})
        for _ in range(4):
            await trio.sleep(15)
            cluster["n0"].expire("cart", 30)
        cluster["n0"].expire("cart", None)
        if last:
            cluster["n0"].expire("cart", last)
        cluster["n1"].set("cart").add("milk")
        await trio.sleep(5)
        cluster.heal()
        await trio.sleep(15)
        assert all(cluster[name].set("cart") == {"tea", "milk"} for name in cluster.names)


@simulated
async def test_expired_entry_reveals_no_deleted_put():
    async with SimulatedCluster(3) as cluster:
        await cluster["n0"].sharded("s").put("ann", "guest")
        await cluster.converged()
        cluster.partition({"n2"})
        await trio.sleep(20)
        cluster["n2"].map("m")["ann"] = "admin"
        await cluster["n2"].sharded("s").put("ann", "admin")
        await trio.sleep(1)
        cluster["n0"].map("m")["ann"] = "guest"
        del cluster["n0"].map("m")["ann"]
        await cluster["n0"].sharded("s").delete("ann")
        cluster["n0"].map("m").put("ann", "blocked", ttl=5)
        await cluster["n0"].sharded("s").put("ann", "blocked", ttl=5)
        await trio.sleep(600)
        cluster.heal()
        await trio.sleep(120)
        for name in cluster.names:
            assert cluster[name].map("m").get("ann") is None
            assert await cluster[name].sharded("s").get("ann") is None
