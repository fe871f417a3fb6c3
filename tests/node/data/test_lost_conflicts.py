"""A write that has lost a conflict does not return when the winner's TTL ends."""

import trio

from coterie.sim.app import SimulatedCluster
from tests.node.simulated import simulated


@simulated
async def test_loser_stays_lost_in_maps_registers_and_ormaps():
    async with SimulatedCluster(3) as cluster:
        await cluster.converged()
        cluster.partition({"n1"})
        for name, role, ttl in (("n1", "admin", None), ("n2", "guest", 60)):
            node = cluster[name]
            node.map("roles").put("ann", role, ttl)
            node.register("role").set(role, ttl)
            node.ormap("users").register("ann").set(role, ttl)
            await trio.sleep(1)
        cluster.heal()
        await cluster.converged()
        assert cluster["n1"].map("roles")["ann"] == "guest"
        await trio.sleep(70)
        for node in map(cluster.__getitem__, cluster.names):
            assert node.map("roles").get("ann") is None
            assert node.register("role").value is None
            assert node.ormap("users").register("ann").value is None
