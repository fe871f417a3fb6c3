"""A node logs the exception of its block if the end of the block raises another exception."""

import asyncio
import signal
import threading

import pytest
import trio

from coterie import AsyncioNode, BlockingNode, Node
from tests.node.trio_nodes import config


def logged_exceptions(caplog):
    return [record.exc_info[0] for record in caplog.records if "its block" in record.getMessage()]


async def test_exception_that_propagates_is_not_logged(caplog):
    with pytest.raises(KeyError):
        async with Node(config("a")):
            raise KeyError("cart")
    assert logged_exceptions(caplog) == []


async def test_cancellation_of_the_block_is_not_logged(caplog):
    with trio.CancelScope() as scope:
        async with Node(config("a")):
            scope.cancel()
            await trio.sleep_forever()
    assert logged_exceptions(caplog) == []


async def test_cancelled_leave_of_a_trio_node_raises_the_exception(caplog):
    async def main():
        with trio.CancelScope() as scope:
            async with Node(config("a")):
                scope.cancel()
                raise KeyError("cart")

    with pytest.raises(KeyError):
        await main()
    assert logged_exceptions(caplog) == []


def test_interrupted_leave_of_a_trio_node_logs_the_exception(caplog):
    async def main():
        async with Node(config("a")):
            trio.lowlevel.current_trio_token().run_sync_soon(signal.raise_signal, signal.SIGINT)
            raise KeyError("cart")

    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            trio.run(main)
    finally:
        signal.signal(signal.SIGINT, previous)
    assert logged_exceptions(caplog) == [KeyError]


async def test_failure_of_a_trio_node_logs_the_exception(caplog):
    async def fail():
        raise ZeroDivisionError

    async def main():
        async with Node(config("a")) as node:
            node._runtime.messaging.nursery.start_soon(fail)
            raise KeyError("cart")

    with pytest.raises(ZeroDivisionError):
        await main()
    assert logged_exceptions(caplog) == [KeyError]


@pytest.mark.parametrize("calls_close", [False, True])
def test_cancelled_leave_of_an_asyncio_node_logs_the_exception(caplog, calls_close):
    node = AsyncioNode(config("a"))

    def fail():
        asyncio.current_task().cancel()
        raise KeyError("cart")

    async def in_block():
        async with node:
            fail()

    async def before_close():
        await node.start()
        try:
            fail()
        finally:
            await node.close()

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(before_close() if calls_close else in_block())
    node._thread.exited.result(30)
    assert logged_exceptions(caplog) == [KeyError]


def test_interrupted_leave_of_a_blocking_node_logs_the_exception(caplog, monkeypatch):
    has_exited = threading.Event()

    def exit_on_signal():
        raise SystemExit(143)

    def main():
        with BlockingNode(config("a")) as node:
            node._thread.exited.add_done_callback(lambda _: has_exited.set())
            monkeypatch.setattr(node._thread.exited, "result", exit_on_signal)
            raise KeyError("cart")

    with pytest.raises(SystemExit):
        main()
    assert has_exited.wait(30)
    assert logged_exceptions(caplog) == [KeyError]
