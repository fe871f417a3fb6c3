"""The contract of `Node`, `AsyncioNode` and `BlockingNode`. Each test runs on all three."""

import asyncio
import inspect
import math
import re
import tomllib
import types
from base64 import b64encode
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import trio

from coterie import AsyncioNode, BlockingNode, Node
from coterie.node import Address, ConfigError, NodeError, SyncTimeout, where
from tests.node.every_call import open_handles
from tests.node.extreme_calls import invoke, methods, prepare, valid_arguments
from tests.node.threaded_nodes import config
from tests.waiting import until

REFERENCE = Path(__file__).parents[2] / "docs" / "reference"
SECRET = b64encode(bytes(range(32)))

pytestmark = pytest.mark.parametrize("cls", [Node, AsyncioNode, BlockingNode])


@types.coroutine
def must_yield(coroutine):
    """Await `coroutine`, and fail if it returns without having yielded to the event loop."""
    has_yielded = False
    reply = None
    while True:
        try:
            request = coroutine.send(reply)
        except StopIteration as stop:
            result = stop.value
            break
        has_yielded = True
        reply = yield request
    assert has_yielded, coroutine
    return result


async def done(result):
    """Return the outcome of a call to any of the three classes."""
    return await must_yield(result) if inspect.iscoroutine(result) else result


async def enter(stack, context):
    if hasattr(context, "__aenter__") and not isinstance(context, BlockingNode):
        return await done(stack.enter_async_context(context))
    return stack.enter_context(context)


def run(cls, program, *others, **settings):
    async def main():
        async with AsyncExitStack() as stack:
            node = await enter(stack, cls(config("a", *others, **settings)))
            await done(node.wait_ready(timeout=60))
            await program(node)

    if cls is AsyncioNode:
        asyncio.run(main())
    else:
        trio.run(main)


@pytest.mark.parametrize("timeout", [math.inf, None])
def test_every_call_that_waits_yields_and_needs_no_time_limit(cls, timeout, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    async def call(handle, name):
        arguments = valid_arguments(handle, name)
        if "timeout" in arguments:
            arguments["timeout"] = timeout
        if name == "query" and timeout == math.inf:
            with pytest.raises(ValueError, match="pass None"):
                await done(invoke(handle, name, arguments))
            return
        result = await done(invoke(handle, name, arguments))
        if name == "items":
            assert not (list(result) if cls is BlockingNode else [each async for each in result])
        elif name == "leadership":
            async with AsyncExitStack() as stack:
                await enter(stack, result)

    async def program(node):
        handles = open_handles(node)
        # A lone member has no membership events, and `broadcasts` has the same `get`.
        del handles["events"]
        prepare(node)
        for kind, handle in handles.items():
            for name in methods(handle):
                method = getattr(handle, name)
                can_wait = inspect.iscoroutinefunction(method) or name == "leadership"
                if name == "expel" or (kind, name) == ("keys", "remove"):
                    with pytest.raises(NodeError, match=r"no member|no valid secret"):
                        await call(handle, name)
                elif name == "spend":
                    node.bounded("stock").increment()
                    await done(node.spend("stock", timeout=timeout))
                elif can_wait or "timeout" in inspect.signature(method).parameters:
                    await call(handle, name)
        await done(node.leave(timeout=timeout) if cls is BlockingNode else node.leave())

    run(cls, program, expected=["a"], secret=SECRET)


def test_calls_with_a_local_result_yield(cls):
    async def program(node):
        @node.cache("prices").memoize
        async def price():
            return 3

        assert [await done(price()), await done(price())] == [3, 3]
        assert not await done(node.exact_limiter("calls", rate=1, per=60).hit(n=2))
        assert await done(node.keys.list()) == []
        await done(node.leave())
        await done(node.leave())

    run(cls, program, expected=["a"])


def test_reference_lists_every_method_that_a_class_lacks(cls):
    pages = tomllib.loads((REFERENCE / "supported_api.toml").read_text()).values()
    api = {name: set(members.split()) for page in pages for name, members in page.items()}
    section = (REFERENCE / "node.md").read_text().split("## Differences")[1].split("\n## ")[0]
    listed = set(re.findall(r"(\w+)`", section))
    api["node.Watch"] = api["node.Watcher"]
    for name, members in api.items():
        if name.startswith("node.Blocking"):
            offered = members | api[name.replace("Blocking", "")]
            offered |= api[name.replace("Blocking", "Asyncio")]
            own = api[name.replace("Blocking", cls.__name__.removesuffix("Node"))]
            assert offered - own <= listed, name


def test_natural_calls_work(cls, tmp_path):
    async def program(node):
        tags = node.tags
        node.tags = {"role": "web"}
        node.tags = tags
        with pytest.raises(ConfigError):
            node.tags = {"role": 1}
        tags["zone"] = "eu"
        await done(node.join(other.address))
        await done(node.join(str(other.address)))
        seats = node.bounded("seats")
        seats.increment(10)
        await done(node.sync(acks=2, timeout=60))
        to_thread = asyncio.to_thread if cls is AsyncioNode else trio.to_thread.run_sync
        await to_thread(until, lambda: other.members()[0].tags == {"role": "web", "zone": "eu"})
        seats.transfer(4, "web-2")
        assert [seats.rights_of(name) for name in ("a", "web-2", "nobody")] == [6, 4, 0]
        assert node.owner("key", where=where(names="web-2")).name == "web-2"
        assert node.services.register("mail", tags="v1").tags == ("v1",)
        await done(node.backup(tmp_path / "backup"))
        await done(node.restore(tmp_path / "backup", only="seats"))

        for target in (other.address, str(other.address), "web-2", node.members()[1]):
            for argument in (target, [target]):
                node.block([Address("127.0.0.1", 9)])
                node.block(argument)
                assert node._runtime.blocked == {other.address}
        node.block([f"localhost:{other.address.port}"])
        with pytest.raises(ValueError, match="not an address"):
            node.block(["nobody"])
        seats.increment()
        with pytest.raises(SyncTimeout):
            await done(node.sync(acks=2, timeout=0.05))
        node.block([])
        assert await done(node.verify(timeout=None)) == {"web-2": 0}

    with BlockingNode(config("web-2")) as other:
        run(cls, program, tags={"old": "tag"}, fault_injection=True)
