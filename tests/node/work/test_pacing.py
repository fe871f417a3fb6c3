"""`node.pace` spaces the calls of all members."""

from itertools import pairwise

import pytest
import trio

from coterie.node import NodeClosed
from coterie.sim.app import SimulatedCluster
from tests.node.simulated import keep_first, simulated, vanish

HOSTS = [f"host-{number}" for number in range(6)]


def crawler(calls):
    async def fetch(node, host):
        while True:
            await node.pace(host, every=1)
            calls.setdefault(host, []).append(trio.current_time())

    async def program(node):
        async with trio.open_nursery() as nursery:
            for host in HOSTS * 2:
                nursery.start_soon(fetch, node, host)

    return program


def gaps(calls):
    return [later - earlier for times in calls.values() for earlier, later in pairwise(times)]


@simulated
async def test_calls_of_all_members_keep_their_distance():
    calls = {}
    async with SimulatedCluster(4) as cluster, trio.open_nursery() as nursery:
        await cluster.converged()
        for name in cluster.names:
            nursery.start_soon(crawler(calls), cluster[name])
        await trio.sleep(10)
        nursery.cancel_scope.cancel()
    assert min(gaps(calls)) > 0.99
    assert max(gaps(calls)) < 1.01
    assert min(map(len, calls.values())) >= 7


@simulated
async def test_distance_holds_while_members_join_and_vanish():
    calls = {}
    async with SimulatedCluster(3, program=crawler(calls)) as cluster:
        await keep_first(cluster, 2)
        await trio.sleep(5)
        calls.clear()
        await trio.sleep(3.3)
        await cluster.restart("n2")
        await trio.sleep(8.3)
        vanish(cluster, "n0")
        await trio.sleep(15)
        assert min(gaps(calls)) > 0.99
        assert min(times[-1] for times in calls.values()) > trio.current_time() - 2


@simulated
async def test_wait_ends_when_the_node_leaves():
    async with SimulatedCluster(1) as cluster, trio.open_nursery() as nursery:
        node = cluster["n0"]
        with pytest.raises(ValueError, match="every must be"):
            await node.pace("key", every=-1)
        await node.pace("key", every=1000)
        nursery.start_soon(cluster.leave, "n0")
        with trio.fail_after(5), pytest.raises(NodeClosed):
            await node.pace("key", every=1000)


@simulated
async def test_cancelled_calls_reserve_only_one_turn():
    async with SimulatedCluster(2) as cluster:
        await cluster.converged()
        for _ in range(50):
            with trio.move_on_after(0.1):
                await cluster["n0"].pace("key", every=1)
        with trio.fail_after(2.1):
            await cluster["n1"].pace("key", every=1)
