"""Starts and leaves end when their condition holds, without waiting for a retry or a poll."""

import pytest
import trio

from coterie.node.context import POLL_SECONDS
from coterie.sim.app import SimulatedCluster
from tests.node.simulated_shards import simulated


@pytest.mark.parametrize("settings", [{}, {"data_dir": None}])
@simulated
async def test_leave_does_not_idle(settings):
    async with SimulatedCluster(2, seed=1, **settings) as cluster:
        await cluster.converged(timeout=60)
        for name in cluster.names:
            cluster[name].counter("visits").increment()
        await cluster["n1"].sync(acks="all", timeout=5)
        began = trio.current_time()
        await cluster.leave("n1")
        assert trio.current_time() - began < POLL_SECONDS / 3


@simulated
async def test_start_ends_with_the_commit_of_its_data():
    async with SimulatedCluster(2, seed=1) as cluster:
        await cluster.converged(timeout=60)
        for _ in range(5):
            cluster["n0"].counter("visits").increment()
            await cluster.leave("n1")
            node = await cluster.restart("n1")
            began = trio.current_time()
            await node.wait_ready(timeout=60)
            assert trio.current_time() - began < POLL_SECONDS / 10
