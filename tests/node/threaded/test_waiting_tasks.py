"""A task that waits on a subscription survives garbage collection, unlike an abandoned reader."""

import asyncio
import gc
import weakref
from contextlib import suppress

import pytest

from coterie import AsyncioNode
from coterie.adapters.mailboxes import Mailboxes
from coterie.node import NodeClosed
from tests.node.threaded_nodes import config
from tests.waiting import until


async def unanswered_query(node):
    node.answer("slow", lambda _: asyncio.sleep(3600))
    return await node.query("slow", timeout=None)


SUBSCRIPTIONS = {
    "watch": lambda node: node.watch(),
    "events": lambda node: node.events(),
    "quorum": lambda node: node.quorum_changes(),
    "owners": lambda node: node.owner_changes(["key"]),
    "presence": lambda node: node.presence("room").watch(),
    "services": lambda node: node.services.watch("web"),
    "broadcasts": lambda node: node.broadcasts("topic"),
    "query": unanswered_query,
}


async def start_follower(node, subscribe):
    """Return weak references to a task that waits for an item, and to its reader."""
    reader = subscribe(node)
    if asyncio.iscoroutine(reader):
        reader = await reader

    async def follow():
        async for _ in reader:
            pass

    task = asyncio.create_task(follow())
    while not reader._reader.ready._callbacks:  # noqa: ASYNC110  # no event
        await asyncio.sleep(0)
    return weakref.ref(task), weakref.ref(reader._reader)


@pytest.mark.parametrize("subscribe", SUBSCRIPTIONS.values(), ids=SUBSCRIPTIONS)
def test_waiting_task_lives_until_it_is_cancelled_or_the_node_leaves(subscribe):
    async def main():
        async with AsyncioNode(config("a")) as node:
            task, reader = await start_follower(node, subscribe)
            gc.collect()
            task().cancel()
            await asyncio.wait([task()])
            # The node's thread may still be in the call that has created the reader.
            async with asyncio.timeout(30):
                while reader() is not None:
                    await asyncio.sleep(0)
                    gc.collect()

            task, reader = await start_follower(node, subscribe)
            gc.collect()
            follower = task()
        # A watch raises, and the other subscriptions end.
        with suppress(NodeClosed):
            await asyncio.wait_for(follower, 30)

    asyncio.run(main())


def test_reader_of_a_closed_loop_is_freed_by_its_next_item():
    async def start():
        node = await AsyncioNode(config("a")).start()
        return node, *await start_follower(node, SUBSCRIPTIONS["watch"])

    def is_freed():
        gc.collect()
        return reader() is None

    loop = asyncio.new_event_loop()
    node, _, reader = loop.run_until_complete(start())
    loop.close()
    try:
        node.counter("c").increment()
        until(is_freed)
    finally:
        asyncio.run(node.close())


def test_receiver_of_an_unreferenced_channel_layer_lives_until_it_is_cancelled():
    async def main():
        mailboxes = Mailboxes()
        task = weakref.ref(asyncio.create_task(mailboxes.wait("channel")))
        reference = weakref.ref(mailboxes)
        del mailboxes
        await asyncio.sleep(0)
        gc.collect()
        task().cancel()
        await asyncio.wait([task()])
        await asyncio.sleep(0)
        gc.collect()
        assert reference() is None

    asyncio.run(main())
