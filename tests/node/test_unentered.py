"""A public context manager warns if it is dropped unentered, and otherwise works as usual."""

# Each lambda gives the warning a line to point to.
# ruff: noqa: PLW0108

import asyncio
import gc
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
)

import pytest

from coterie import AsyncioNode, BlockingNode, Node
from coterie.crdt import HybridClock, PNCounter, Store, UsageWarning
from coterie.sim import Simulation
from coterie.sim.app import SimulatedCluster, run
from tests.node.threaded_nodes import config

# The other tests ignore this warning. Here it must not appear for a manager that is used.
pytestmark = pytest.mark.filterwarnings("error")


def check_warns(create, name, statement):
    """Check that the result of `create` warns once when it is dropped, at the line of the call."""
    kept = [create()]
    assert isinstance(kept[0], AbstractContextManager) == (statement == "with")
    assert isinstance(kept[0], AbstractAsyncContextManager) == (statement == "async with")
    with pytest.warns(UsageWarning, match=rf"{name}\(\) was never .* `{statement}`") as caught:
        kept.clear()
    assert [(each.filename, each.lineno) for each in caught] == [
        (__file__, create.__code__.co_firstlineno)
    ]


def test_store():
    store = Store("a", HybridClock())
    check_warns(lambda: store.batch(), "batch", "with")

    @store.batch()
    def write():
        assert store.in_batch
        store.open("c", PNCounter).increment()

    write()
    write()
    del write
    assert store.open("c", PNCounter).value == 2


def test_simulated_member():
    node = Simulation(nodes=1, seed=1)["n0"]
    check_warns(lambda: node.batch(), "batch", "with")


def test_blocking_node():
    with BlockingNode(config("a")) as node:
        check_warns(lambda: node.batch(), "batch", "with")
        check_warns(lambda: node.leadership("mail"), "leadership", "with")

        @node.leadership("mail", timeout=30)
        def lead():
            return node.leader("mail").name

        assert [lead(), lead()] == ["a", "a"]
        with ExitStack() as stack:
            assert not stack.enter_context(node.leadership("mail", timeout=30)).lost
        assert node.leader("mail") is None
        del lead
        gc.collect()


async def check_async_node(node):
    async with node:
        check_warns(lambda: node.batch(), "batch", "with")
        check_warns(lambda: node.leadership("mail"), "leadership", "async with")

        @node.leadership("mail")
        async def lead():
            return node.leader("mail").name

        assert [await lead(), await lead()] == ["a", "a"]
        async with AsyncExitStack() as stack:
            assert not (await stack.enter_async_context(node.leadership("mail"))).lost
        assert node.leader("mail") is None
        del lead
        gc.collect()


async def test_trio_node():
    await check_async_node(Node(config("a")))


def test_asyncio_node():
    asyncio.run(check_async_node(AsyncioNode(config("a"))))


def test_random_faults():
    async def main():
        async with SimulatedCluster(nodes=2) as cluster:
            check_warns(lambda: cluster.random_faults("crash"), "random_faults", "async with")

            @cluster.random_faults("loss")
            async def work():
                return "done"

            return await work()

    assert run(main).value == "done"
