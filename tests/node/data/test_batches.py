"""Batches on real nodes of all three classes."""

import asyncio
import threading

import pytest
import trio

from coterie import AsyncioNode, BlockingNode, Node
from coterie.crdt import CrdtError
from coterie.node import NodeError
from coterie.node.data.batches import threaded_batch
from coterie.node.data.subscriptions import CounterChanged, Snapshot
from tests.node.threaded_nodes import config
from tests.waiting import until


def locked_batch(node):
    """Open a batch on a threaded node."""
    return threaded_batch(node._lock, lambda: node._runtime.active_peer().store)


async def test_trio_batch_reaches_watchers_and_members_atomically():
    async with Node(config("a")) as a, Node(config("b", a)) as b:
        with trio.fail_after(20):
            await a.sync(acks=2, timeout=20)
            watch = b.watch()
            assert await anext(watch) == Snapshot({})
            with a.batch():
                a.counter("x").decrement()
                a.counter("y").increment()
            first = await anext(watch)
            assert (b.counter("x").value, b.counter("y").value) == (-1, 1)
            assert {first, await anext(watch)} == {CounterChanged("x", -1), CounterChanged("y", 1)}


async def test_trio_batch_that_awaits_is_rolled_back():
    async with Node(config("a")) as a, Node(config("b", a)) as b:

        async def other():
            with pytest.raises(CrdtError, match="another task has a batch open"):
                a.counter("y").increment()

        async with trio.open_nursery() as nursery:
            with pytest.raises(CrdtError, match="wait before"), a.batch():  # noqa: PT012
                a.counter("x").increment()
                nursery.start_soon(other)
                with trio.fail_after(20):
                    while a.names():  # noqa: ASYNC110  # until the node aborts the batch
                        await trio.sleep(0.01)
        assert a.names() == b.names() == {}
        a.counter("x").increment()
        assert a.counter("x").value == 1


def test_other_threads_wait_for_a_batch():
    with BlockingNode(config("a")) as a, BlockingNode(config("b", a)) as b:
        a.sync(acks=2, timeout=20)
        seen, started = [], threading.Event()

        def read():
            started.set()
            seen.append(a.counter("x").value)

        reader = threading.Thread(target=read)
        with locked_batch(a):
            a.counter("x").increment()
            reader.start()
            assert started.wait(20)
            with locked_batch(a):
                a.counter("x").increment()
        reader.join(20)
        assert seen == [2]
        until(lambda: b.counter("x").value == 2)


def test_asyncio_batch_that_awaits_is_rolled_back():
    async def main():
        async with AsyncioNode(config("a")) as a:
            with locked_batch(a):
                a.counter("x").increment()
            await a.sync(acks=1, timeout=20)
            with pytest.raises(NodeError, match="within another call"), locked_batch(a):  # noqa: PT012
                a.counter("x").increment()
                await a.sync(acks=1, timeout=20)
            with pytest.raises(CrdtError, match="wait before"), locked_batch(a):  # noqa: PT012
                a.counter("x").increment()
                await asyncio.sleep(0.01)
            assert a.counter("x").value == 1
            a.counter("x").increment()
            await a.sync(acks=1, timeout=20)

    asyncio.run(asyncio.wait_for(main(), 60))


async def test_expire_is_rejected_and_rolls_back_its_batch():
    async with Node(config("a")) as node:

        def count_with_deadline():
            with node.batch():
                node.counter("visits").increment()
                node.expire("visits", 60)

        with pytest.raises(CrdtError, match="cannot call expire in a batch"):
            count_with_deadline()
        assert (node.counter("visits").value, node.ttl("visits")) == (0, None)
