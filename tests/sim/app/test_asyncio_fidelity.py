"""A simulated asyncio run reports every failure, repeats exactly, and behaves like production."""

import asyncio
import socket
import sys
from asyncio import as_completed, wait

import anyio
import pytest
import sniffio

from coterie.node import NodeClosed
from coterie.sim import SimError
from coterie.sim.app import SimulatedCluster, run


def simulate(main, **options):
    return run(main, backend="asyncio", **options).value


def fail():
    raise AssertionError("oversold")


async def fail_soon():
    fail()


async def fail_in_cleanup():
    try:
        await asyncio.Event().wait()
    finally:
        fail()


def failed(future):
    future.set_exception(AssertionError("oversold"))
    return future


@pytest.mark.parametrize(
    "start",
    [
        lambda loop: loop.create_task(fail_soon()),
        lambda loop: loop.create_task(fail_in_cleanup()),
        lambda loop: asyncio.gather(fail_soon()),
        lambda loop: asyncio.shield(fail_soon()),
        lambda loop: loop.run_in_executor(None, fail),
        lambda loop: loop.call_later(0.5, fail),
        lambda loop: asyncio.run_coroutine_threadsafe(fail_soon(), loop),
        lambda loop: failed(loop.create_future()),
    ],
)
def test_background_failure_fails_the_run_even_after_a_late_cancel(start):
    async def main():
        background = start(asyncio.get_running_loop())
        await asyncio.sleep(1)
        background.cancel()

    with pytest.raises(AssertionError, match="oversold"):
        simulate(main)


@pytest.mark.parametrize(("timeout", "expected"), [(None, AssertionError), (1, TimeoutError)])
def test_background_failure_is_reported_when_it_makes_the_scenario_hang(timeout, expected):
    async def main():
        _task = asyncio.create_task(fail_soon())  # noqa: RUF006
        await asyncio.wait_for(asyncio.Event().wait(), timeout)

    with pytest.raises(expected, match="oversold"):
        simulate(main)


@pytest.mark.parametrize("function", [fail_soon, fail_in_cleanup])
def test_failure_of_a_directly_constructed_task_fails_the_run(function):
    tasks = []

    async def main():
        tasks.append(asyncio.Task(function()))
        await asyncio.sleep(1)

    with pytest.raises(AssertionError, match="oversold"):
        simulate(main)


def test_retrieved_exception_of_a_submitted_coroutine_does_not_fail_the_run():
    async def main():
        future = asyncio.run_coroutine_threadsafe(fail_soon(), asyncio.get_running_loop())
        with pytest.raises(AssertionError, match="oversold"):
            await asyncio.wrap_future(future)

    simulate(main)


def test_exception_that_is_retrieved_late_does_not_fail_the_run():
    async def main():
        tasks = [asyncio.create_task(fail_soon()) for _ in range(3)]
        await asyncio.sleep(100)
        with pytest.raises(AssertionError):
            await tasks[0]
        assert tasks[1].exception()
        await asyncio.gather(tasks[2], return_exceptions=True)
        asyncio.gather(asyncio.sleep(100))

    simulate(main)


def test_exit_in_a_task_is_the_only_error():
    async def stop():
        sys.exit(3)

    async def main():
        await wait([asyncio.create_task(stop()), asyncio.create_task(asyncio.sleep(1))])

    with pytest.raises(SystemExit, match="3"):
        simulate(main)


def test_suspended_async_generator_is_closed_at_the_end():
    closed = []

    async def numbers():
        try:
            yield 1
        finally:
            closed.append(await asyncio.sleep(1, True))

    async def main():
        await anext(generator := numbers())
        return generator

    simulate(main)
    assert closed == [True]


def test_order_does_not_depend_on_memory_addresses():
    numbers = list(range(30))

    async def sleep_in_scope(number, cancelled):
        try:
            with anyio.CancelScope():
                await anyio.sleep_forever()
        finally:
            cancelled.append(number)

    async def main():
        sleeps = [asyncio.sleep(1, number) for number in numbers]
        assert [await each for each in as_completed(sleeps)] == numbers
        futures = [asyncio.Future() for _ in numbers]
        for future in futures:
            future.set_result(None)
        done, _ = await wait(futures)
        assert [done.pop(), *done] == futures
        cancelled = []
        async with anyio.create_task_group() as group:
            for number in numbers:
                group.start_soon(sleep_in_scope, number, cancelled)
            await anyio.sleep(1)
            group.cancel_scope.cancel()
        assert cancelled == numbers

    simulate(main)
    assert "set" not in vars(asyncio.tasks)


@pytest.mark.parametrize("to_thread", [asyncio.to_thread, anyio.to_thread.run_sync])
def test_function_in_a_thread_has_no_loop_and_stays_isolated(to_thread):
    def function(loop):
        for call in (
            asyncio.get_running_loop,
            asyncio.get_event_loop,
            sniffio.current_async_library,
        ):
            with pytest.raises(RuntimeError):
                call()
        assert asyncio.run(asyncio.sleep(0, "nested")) == "nested"
        with pytest.raises(SimError, match="no real sockets"):
            socket.socket()
        with pytest.raises(SimError, match="cannot wait"):
            asyncio.run_coroutine_threadsafe(asyncio.sleep(0), loop).result(5)

    async def main():
        await to_thread(function, asyncio.get_running_loop())
        await asyncio.sleep(1)

    simulate(main)


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_crashed_node_rejects_calls_immediately(backend):
    async def program(node):
        try:
            await anyio.sleep_forever()
        finally:
            node.counter("stops").increment()

    async def main():
        async with SimulatedCluster(nodes=2, program=program) as cluster:
            await cluster.converged(timeout=60)
            node = cluster["n1"]
            counter, limiter = node.counter("visits"), node.limiter("api", rate=5, per=1)
            sharded, lobby = node.sharded("carts"), node.presence("lobby")
            cluster.crash("n1")
            for call in (counter.increment, limiter.hit, node.watch, lobby.watch):
                with pytest.raises(NodeClosed):
                    call()
            with pytest.raises(NodeClosed):
                node.tags["role"] = "web"
            for call in (
                lambda: sharded.put("a", 1),
                lambda: node.broadcast("topic"),
                lambda: node.sync(acks=1, timeout=1),
            ):
                with pytest.raises(NodeClosed):
                    await call()
            await cluster.restart("n1")
            await cluster.converged(timeout=60)

    run(main, backend=backend)


def test_stopping_a_node_does_not_count_as_a_background_failure():
    async def follow(node):
        try:
            async for _ in node.watch():
                pass
        finally:
            node.counter("stops").increment()

    async def program(node):
        asyncio.get_running_loop().call_later(5, node.counter("late").increment)
        await wait([asyncio.create_task(follow(node))])

    async def main():
        async with SimulatedCluster(nodes=2, program=program) as cluster:
            follower = asyncio.create_task(follow(cluster["n0"]))
            await asyncio.sleep(1)
            cluster.crash("n1")
            await asyncio.sleep(10)
        await wait([follower])

    simulate(main)


def test_eager_task_factory_starts_a_task_before_its_creator_continues():
    order = []

    async def child():
        order.append("child")

    async def main():
        asyncio.get_running_loop().set_task_factory(asyncio.eager_task_factory)
        task = asyncio.create_task(child())
        order.append("parent")
        await task

    simulate(main)
    assert order == ["child", "parent"]
