"""The index of a list of keys identifies the changed row, and reveals every deletion."""

import time
from contextlib import asynccontextmanager

import pytest
import trio

from coterie.agent.consul import application, kv
from tests.agent.listeners import count_blocked_queries, discovery_agent
from tests.waiting import eventually


@pytest.mark.parametrize("query", ["recurse", "keys"])
async def test_list_reveals_a_deletion_after_a_restart(tmp_path, query):
    async with discovery_agent(data_dir=tmp_path) as agent:
        await agent.put("kv/app/old", 1)
        await agent.put("kv/app/new", 1)
        first = await agent.http_request("GET", f"kv/app/?{query}")
    async with discovery_agent(data_dir=tmp_path) as agent:
        await agent.http_request("DELETE", "kv/app/old")
        with trio.fail_after(30):
            second = await agent.http_request("GET", f"kv/app/?{query}&index={first.index}")
        assert (len(second.value), second.index > first.index) == (1, True)


async def test_list_blocks_a_client_that_sends_the_highest_modify_index(monkeypatch):
    monkeypatch.setattr(application, "ROW_INDEX_WAIT_SECONDS", 60)
    async with discovery_agent() as agent:
        await agent.put("kv/app/old", 1)
        await agent.put("kv/app/new", 1)
        index = max(row["ModifyIndex"] for row in await agent.get("kv/app/?recurse"))
        target = f"kv/app/?recurse&index={index}"
        with trio.fail_after(30):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(agent.get, target)
                await eventually(count_blocked_queries)
                await agent.http_request("DELETE", "kv/app/old")
            # The index also blocks after the deletion, which has not changed it.
            async with trio.open_nursery() as nursery:
                nursery.start_soon(agent.get, target)
                await eventually(count_blocked_queries)
                await agent.put("kv/app/next", 1)


async def test_highest_modify_index_hides_an_earlier_deletion_only_briefly(monkeypatch):
    monkeypatch.setattr(application, "ROW_INDEX_WAIT_SECONDS", 0.01)
    async with discovery_agent() as agent:
        await agent.put("kv/app/old", 1)
        await agent.put("kv/app/new", 1)
        index = max(row["ModifyIndex"] for row in await agent.get("kv/app/?recurse"))
        await agent.http_request("DELETE", "kv/app/old")
        # Another client is the first to read the shorter list.
        await agent.get("kv/app/?recurse")
        with trio.fail_after(30):
            reply = await agent.http_request("GET", f"kv/app/?recurse&index={index}")
        assert ([row["Key"] for row in reply.value], reply.index > index) == (["app/new"], True)


async def test_delete_of_a_missing_key_keeps_the_index_of_a_list():
    async with discovery_agent() as agent:
        await agent.put("kv/app/key", 1)
        await agent.http_request("DELETE", "kv/app/missing")
        reply = await agent.http_request("GET", "kv/app/?recurse")
        assert reply.index == modify_index(reply, "app/key")


def modify_index(reply, key):
    [index] = [row["ModifyIndex"] for row in reply.value if row["Key"] == key]
    return index


def write_from_the_future(agent, key):
    """Write `key` like a member whose clock is an hour ahead."""
    with pytest.MonkeyPatch.context() as patch:
        stamp = time.time_ns() + 3600 * 10**9
        patch.setattr(type(agent.node.map("consul.kv").clock), "tick", lambda *_: stamp)
        agent.node.map("consul.kv")[key] = "1"


async def test_list_index_after_a_write_is_the_modify_index_of_the_row():
    async with discovery_agent() as agent:
        for key in ("app/first", "app/second", "app/first"):
            await agent.put(f"kv/{key}", 1)
            reply = await agent.http_request("GET", "kv/app/?recurse")
            assert reply.index == modify_index(reply, key)
        await agent.http_request("DELETE", "kv/app/second")
        # The second query is new to the agent.
        for query in ("recurse", "recurse=true"):
            assert (await agent.http_request("GET", f"kv/app/?{query}")).index > reply.index
        await agent.put("kv/other", 1)
        await agent.put("kv/app/third", 1)
        await agent.http_request("DELETE", "kv/other")
        reply = await agent.http_request("GET", "kv/app/?recurse")
        assert reply.index == modify_index(reply, "app/third")


@pytest.mark.parametrize("is_clock_ahead", [False, True])
async def test_deletion_raises_the_list_index_across_restarts(tmp_path, is_clock_ahead):
    async with discovery_agent(data_dir=tmp_path) as agent:
        for key in ("a", "b", "new"):
            await agent.put(f"kv/app/{key}", 1)
        if is_clock_ahead:
            write_from_the_future(agent, "app/new")
        first = await agent.http_request("GET", "kv/app/?recurse")
        assert first.index == modify_index(first, "app/new")
    async with discovery_agent(data_dir=tmp_path) as agent:
        del agent.node.map("consul.kv")["app/a"]
        second = await agent.http_request("GET", "kv/app/?recurse")
    async with discovery_agent(data_dir=tmp_path) as agent:
        del agent.node.map("consul.kv")["app/b"]
        with trio.fail_after(30):
            third = await agent.http_request("GET", f"kv/app/?recurse&index={second.index}")
    assert first.index < second.index < third.index


@asynccontextmanager
async def two_agents():
    """Yield two agents. Both serve before any write, or a start would raise the index of a list."""
    async with discovery_agent() as a, discovery_agent(name="b", join=[str(a.node.address)]) as b:
        await b.get("catalog/services")
        yield a, b


@pytest.mark.parametrize("deleted", ["app/old", "app/new"])
async def test_list_reveals_a_deletion_to_a_client_of_another_agent(deleted):
    async with two_agents() as (a, b):
        await a.put("kv/app/old", 1)
        await a.put("kv/app/new", 1)
        first = await a.http_request("GET", "kv/app/?recurse")
        await a.http_request("DELETE", f"kv/{deleted}")
        remaining = {"app/old", "app/new"} - {deleted}
        await eventually(lambda: set(b.node.map("consul.kv")) == remaining)
        with trio.fail_after(30):
            second = await b.http_request("GET", f"kv/app/?recurse&index={first.index}")
        assert (len(second.value), second.index > first.index) == (1, True)


@pytest.mark.parametrize("has_served_list", [False, True])
async def test_deletion_raises_the_list_index_of_another_agent_for_all_clients(has_served_list):
    async with two_agents() as (a, b):
        if has_served_list:
            await b.http_request("GET", "kv/app/?recurse")
        await a.put("kv/app/old", 1)
        await a.put("kv/app/new", 1)
        first = await a.http_request("GET", "kv/app/?recurse")
        await a.http_request("DELETE", "kv/app/old")
        await eventually(lambda: set(b.node.map("consul.kv")) == {"app/new"})
        second = await b.http_request("GET", "kv/app/?recurse")
        assert (len(second.value), second.index > first.index) == (1, True)


async def test_index_from_another_agent_does_not_raise_the_index_of_an_equal_list():
    async with two_agents() as (a, b):
        await b.http_request("GET", "kv/app/?recurse")
        await a.put("kv/app/key", 1)
        first = await a.http_request("GET", "kv/app/?recurse")
        await eventually(lambda: "app/key" in b.node.map("consul.kv"))
        second = await b.http_request("GET", f"kv/app/?recurse&index={first.index}&wait=1ms")
        assert second.index == modify_index(second, "app/key")


@pytest.mark.parametrize("has_served_list", [False, True])
async def test_forgotten_deletion_still_raises_the_index_of_a_list(monkeypatch, has_served_list):
    monkeypatch.setattr(kv, "MAX_TRACKED_DELETIONS", 1)
    async with discovery_agent() as agent:
        if has_served_list:
            await agent.http_request("GET", "kv/app/?recurse")
        for key in ("other", "app/old", "app/new"):
            await agent.put(f"kv/{key}", 1)
        for key in ("app/old", "other"):
            await agent.http_request("DELETE", f"kv/{key}")
        reply = await agent.http_request("GET", "kv/app/?recurse")
        assert reply.index > modify_index(reply, "app/new")
