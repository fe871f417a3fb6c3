"""What a node can do as soon as its start has returned, or as soon as it is ready."""

import pytest
import trio

from coterie.node import CallTimeout, Node
from coterie.sim.app import SimulatedCluster
from tests.node.simulated import keep_first, simulated, start_new
from tests.node.trio_nodes import config


@pytest.mark.parametrize("size", [1, 2])
@simulated
async def test_first_decrement_after_a_clean_restart_has_the_rights(size):
    async with SimulatedCluster(size) as cluster:
        cluster["n0"].bounded("stock").increment(100)
        await cluster.converged()
        for _ in range(5):
            await cluster.leave("n0")
            (await cluster.restart("n0")).bounded("stock").decrement()
        assert cluster["n0"].bounded("stock").value == 95


@simulated
async def test_start_waits_for_a_borrower_that_restarts_a_moment_later():
    async def restart_borrower():
        await trio.sleep(delay)
        await cluster.restart("n1")

    async with SimulatedCluster(2) as cluster, trio.open_nursery() as nursery:
        await keep_first(cluster, 2)
        cluster["n0"].counter("warm").increment()
        await cluster.leave("n1")
        await cluster.leave("n0")
        began = trio.current_time()
        await cluster.restart("n0")
        delay = trio.current_time() - began + 0.3
        await cluster.restart("n1")
        cluster["n0"].bounded("stock").increment(100)
        await cluster.converged()
        await cluster.leave("n0")
        await cluster.leave("n1")
        nursery.start_soon(restart_borrower)
        (await cluster.restart("n0")).bounded("stock").decrement()


@simulated
async def test_start_waits_at_most_a_second_for_a_borrower_that_is_cut_off():
    async def time_restart(counter):
        async with SimulatedCluster(2) as cluster:
            getattr(cluster["n0"], counter)("stock").increment(100)
            await cluster.converged()
            await cluster.leave("n0")
            cluster.partition({"n0"})
            began = trio.current_time()
            await cluster.restart("n0")
            return trio.current_time() - began

    assert await time_restart("bounded") <= await time_restart("counter") + 1.05


@pytest.mark.parametrize("timeout", [0, 0.1, 1, 1.5])
async def test_lone_node_with_a_short_timeout_reads_after_its_start(port, timeout):
    async with Node(config("a", bind=f"127.0.0.1:{port}", ready_timeout=timeout)) as node:
        assert node.map("m").get("k") is None


@simulated
async def test_observer_is_ready_only_once_it_can_read():
    async with SimulatedCluster(2) as cluster:
        cluster["n0"].map("points")["flo"] = 700
        await keep_first(cluster, 0)
        observer = await start_new(cluster, "n1", join=[], observer=True)
        with pytest.raises(CallTimeout, match="start or reconnect a full member"):
            await observer.wait_ready(timeout=60)
        await cluster.restart("n0")
        await observer.wait_ready(timeout=60)
        assert observer.map("points")["flo"] == 700
