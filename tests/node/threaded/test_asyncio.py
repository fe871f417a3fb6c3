"""`AsyncioNode`: a cluster member for asyncio applications."""

import asyncio
import gc
import shutil
import threading
import time

import pytest
import trio

from coterie import AsyncioNode, BlockingNode
from coterie.node import (
    CounterChanged,
    DiskError,
    MemberSuspected,
    Node,
    NodeClosed,
    NodeError,
    Snapshot,
    SyncTimeout,
)
from tests.marks import unix_only
from tests.node.threaded_nodes import config
from tests.waiting import until


def run(main):
    """Run `main` under asyncio. Async test functions would run under trio."""
    return asyncio.run(asyncio.wait_for(main(), 60))


def test_data_watches_and_messages_work_under_asyncio():
    async def main():
        async with AsyncioNode(config("a")) as a, AsyncioNode(config("b", a)) as b:
            await a.sync(acks=2, timeout=20)
            watch = b.watch(prefix="visits")
            assert await anext(watch) == Snapshot({})
            a.counter("visits").increment()
            assert await anext(watch) == CounterChanged("visits", 1)

            async def slowly(question):
                await asyncio.sleep(0.01)
                return [question.asker, b.counter("visits").value]

            b.answer("visits", slowly)
            a.answer("visits", lambda _: asyncio.get_running_loop() is not None)
            answers = await a.query("visits", timeout=20)
            responses = {answer.responder: answer.payload async for answer in answers}
            assert responses == {"a": True, "b": ["a", 1]}
            assert answers.silent == ()
            broadcasts = b.broadcasts()
            await a.broadcast("deploy", 7)
            assert (await anext(broadcasts)).payload == 7
            assert (await a.reachability())["silent"] == []
            with pytest.raises(SyncTimeout):
                await a.sync(acks=3, timeout=0.01)
            events = a.events()
        with pytest.raises(NodeClosed):
            await anext(watch)
        assert {type(event).__name__ async for event in events} <= {"MemberLeft", "MemberUpdated"}

    run(main)


def test_cancelled_call_is_abandoned_and_the_node_keeps_running():
    async def main():
        async with AsyncioNode(config("a")) as a:
            for _ in range(3):
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(a.sync(acks=5, timeout=1000), 0.02)
                with pytest.raises(TimeoutError):
                    await asyncio.wait_for(anext(a.events()), 0.02)
            until(lambda: not a._thread._pending_calls)
            a.counter("visits").increment()
            await a.sync(acks=1, timeout=20)

    run(main)


@pytest.mark.slow
def test_blocked_event_loop_is_not_suspected():
    async def main():
        with BlockingNode(config("other")) as other:
            suspicions = []
            events = other.events()
            thread = threading.Thread(
                target=lambda: suspicions.extend(e for e in events if type(e) is MemberSuspected)
            )
            thread.start()
            async with AsyncioNode(config("a", other)) as a:
                await a.sync(acks=2, timeout=20)
                time.sleep(3)  # noqa: ASYNC251  # the "local" profile suspects after 0.5 s
        thread.join(20)
        assert suspicions == []

    run(main)


def test_calls_fail_before_start_and_after_close():
    async def main():
        a = AsyncioNode(config("a"))
        with pytest.raises(NodeClosed, match="AsyncioNode"):
            a.members()
        await a.start()
        with pytest.raises(NodeError, match="already running"):
            await a.start()
        await a.close()
        await a.close()
        with pytest.raises(NodeClosed, match="left"):
            await a.sync(acks=1, timeout=1)

    run(main)


@unix_only("way to delete an open database")
def test_disk_error_can_be_caught(tmp_path):
    async def main():
        async with AsyncioNode(config("a", data_dir=tmp_path / "a")) as node:
            shutil.rmtree(tmp_path / "a")
            while True:
                node.counter("visits").increment()
                await node.sync(acks=1, timeout=20)

    with pytest.raises(DiskError):
        run(main)


@pytest.mark.slow
def test_cancelled_start_cleans_up(caplog):
    async def main():
        a = AsyncioNode(config("a"))
        task = asyncio.create_task(a.start())
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        async with a:
            assert a.phase == "running"

    run(main)
    gc.collect()
    assert "never retrieved" not in caplog.text


def test_node_survives_its_event_loop_being_closed():
    a = AsyncioNode(config("a"))
    loop = asyncio.new_event_loop()
    reports = []
    loop.set_exception_handler(lambda _, context: reports.append(context["message"]))
    loop.run_until_complete(a.start())
    a.answer("topic", lambda _: 1)
    waiting = loop.create_task(anext(a.events()))
    loop.run_until_complete(asyncio.sleep(0.01))
    loop.close()
    a.counter("visits").increment()
    with BlockingNode(config("b", a)) as b:
        assert list(b.query("topic", where=["a"], timeout=0.5)) == []
    asyncio.run(a.close())
    # A task cannot finish on a closed loop. Collect the task here, and not during a later test.
    del waiting
    gc.collect()
    assert reports == ["Task was destroyed but it is pending!"]


def test_wrong_node_class_error_names_the_right_class():
    with pytest.raises(NodeError, match="BlockingNode"), AsyncioNode(config("a")):
        pass
    with pytest.raises(NodeError, match="a Node under trio"):
        trio.run(AsyncioNode(config("a")).__aenter__)
    with pytest.raises(NodeError, match="AsyncioNode"):
        asyncio.run(Node(config("a")).__aenter__())
    with pytest.raises(NodeError, match="BlockingNode"), Node(config("a")):
        pass
