"""A starting node does not write a default over a value that has yet to arrive."""

import asyncio
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import trio

from coterie import AsyncioNode, Node
from coterie.agent import attach
from coterie.agent.client import AgentProblemError, Client
from coterie.cli.applications import find_socket
from coterie.node import NodeClosed, NodeError, internal_api
from coterie.node.concurrency import initial_data
from tests.node.sharded_cluster import member
from tests.node.stalled_start import join_source, limit_wait, stalled_downloads
from tests.node.trio_nodes import config
from tests.waiting import eventually, until

STARTING = "cannot tell whether the key 'signups' exists.*still starting"


@pytest.fixture
def stall():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def source(stall):
    with member("a", cluster="site") as node, stall:
        node.map("settings")["signups"] = "closed"
        stall.enter_context(stalled_downloads(node))
        yield node


@pytest.fixture
def starting(source):
    with member("b", min_members=2, cluster="site") as node:
        join_source(node, source)
        yield node


@pytest.fixture
def never_waits(monkeypatch):
    """Allow an unlimited wait, and fail the test if a call makes use of it."""
    limit_wait(monkeypatch, 1e6)
    sleep = lambda _: pytest.fail("the call waited")  # noqa: E731
    monkeypatch.setattr(initial_data, "time", SimpleNamespace(sleep=sleep))


@pytest.mark.parametrize("options", [{}, {"type": str}])
def test_setdefault_raises_when_the_time_for_the_start_is_over(starting, monkeypatch, options):
    limit_wait(monkeypatch, 0.5)
    with pytest.raises(NodeError, match=STARTING):
        starting.map("settings", **options).setdefault("signups", "open")
    assert not internal_api.read_partial(starting, lambda: "signups" in starting.map("settings"))


def test_setdefault_waits_for_the_stored_value(starting, stall, monkeypatch):
    limit_wait(monkeypatch, 60)
    monkeypatch.setattr(initial_data, "time", SimpleNamespace(sleep=lambda _: stall.close()))
    assert starting.map("settings").setdefault("signups", "open") == "closed"
    assert starting.map("settings").setdefault("theme", "dark") == "dark"


@pytest.mark.usefixtures("never_waits")
def test_setdefault_returns_a_key_that_it_finds(starting):
    starting.map("settings")["theme"] = "dark"
    assert starting.map("settings").setdefault("theme", "light") == "dark"


@pytest.mark.usefixtures("never_waits")
def test_setdefault_does_not_wait_in_a_batch(starting):
    def write():
        with starting.batch():
            starting.map("settings")["theme"] = "dark"
            starting.map("settings").setdefault("signups", "open")

    with pytest.raises(NodeError, match=STARTING):
        write()
    assert not internal_api.read_partial(starting, lambda: len(starting.map("settings")))


@pytest.mark.usefixtures("never_waits")
@pytest.mark.parametrize("run", [trio.run, lambda main: asyncio.run(main())])
def test_blocking_node_does_not_wait_on_an_event_loop(starting, run):
    async def main():
        starting.map("settings").setdefault("signups", "open")

    with pytest.raises(NodeError, match=STARTING):
        run(main)


@pytest.mark.usefixtures("never_waits")
async def test_trio_node_raises_immediately(source):
    async with Node(config("b", min_members=2, cluster="site")) as node:
        await node.join([str(source.address)])
        await eventually(lambda: "has not arrived" in node.readiness.reason)
        with pytest.raises(NodeError, match=STARTING):
            node.map("settings").setdefault("signups", "open")


@pytest.mark.usefixtures("never_waits")
def test_asyncio_node_raises_immediately(source):
    async def main():
        async with AsyncioNode(config("b", min_members=2, cluster="site")) as node:
            await node.join([str(source.address)])
            until(lambda: "has not arrived" in node.readiness.reason)
            node.map("settings").setdefault("signups", "open")

    with pytest.raises(NodeError, match=STARTING):
        asyncio.run(main())


def test_setdefault_on_a_closed_node_raises_node_closed(starting):
    settings = starting.map("settings")
    starting.close()
    with pytest.raises(NodeClosed):
        settings.setdefault("signups", "open")


def test_conditional_write_to_a_missing_entry_gets_503(source, stall, application):
    def put_default():
        with Client(find_socket(application)) as client, pytest.raises(AgentProblemError) as caught:
            client.request(
                "PUT", "v1", "maps", "settings", "signups", body='"open"',
                headers={"If-None-Match": "*"},
            )  # fmt: skip
        return caught.value.status

    with member("b", min_members=2, application=application, cluster="site") as node:
        attach(node)
        join_source(node, source)
        assert put_default() == 503
        stall.close()
        node.wait_ready(timeout=30)
        assert put_default() == 412
