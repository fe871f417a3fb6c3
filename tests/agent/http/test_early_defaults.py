"""Conditional writes to an agent that has not met the other members yet."""

import json
from types import SimpleNamespace

import pytest
import trio

from coterie.node import Config, Node
from coterie.node.caches.replicated_cache import ReplicatedCache
from tests.agent.http.calling import http_request
from tests.agent.http.served import served
from tests.waiting import eventually

IF_MISSING = {"If-None-Match": "*"}


async def call(address, method, path, body=None, headers=None):
    agent = SimpleNamespace(http=address)
    content = None if body is None else json.dumps(body)
    arguments = agent, method, f"/v1/{path}", content, headers
    status, _, response = await trio.to_thread.run_sync(http_request, *arguments)
    assert status == 200, response
    return response


async def meet(address, seed):
    """Join the agent to `seed`, and wait until both have the same data."""
    await seed.join([(await call(address, "GET", "status"))["address"]])
    await eventually(lambda: len(seed.members()) == 2)
    await seed.sync(acks=2, timeout=30)
    await call(address, "PUT", "maps/other/done?acks=2&timeout=30s", True)


@pytest.fixture
async def seed():
    async with Node(Config(name="seed", bind="127.0.0.1:0")) as node:
        yield node


@pytest.mark.parametrize("is_idempotent", [False, True])
async def test_conditional_write_loses_only_against_a_live_value(seed, is_idempotent):
    seed.map("site").update(salt="real", job="old")
    seed.map("whole")["salt"] = "real"
    seed.register("owner").set("real")
    seed.ormap("nested").register("owner").set("real")
    async with served() as agent:
        del seed.map("site")["job"]
        writes = [
            ("PUT", "maps/site/salt", "default"),
            ("PUT", "maps/site/job?ttl=1h", "default"),
            ("PUT", "maps/site/theme", "default"),
            ("PUT", "maps/whole", {"salt": "default", "theme": "default"}),
            ("PUT", "registers/owner", "default"),
            ("PUT", "registers/new", "default"),
            ("POST", "ormaps/nested", {"path": ["owner"], "register": "default"}),
        ]
        for number, write in enumerate(writes):
            key = {"Idempotency-Key": f"key-{number}"} if is_idempotent else {}
            await call(agent, *write, IF_MISSING | key)
        await meet(agent, seed)
    assert seed.map("site") == {"salt": "real", "job": "default", "theme": "default"}
    assert seed.map("site").ends_at("job") is not None
    assert seed.map("whole") == {"salt": "real", "theme": "default"}
    assert (seed.register("owner").value, seed.register("new").value) == ("real", "default")
    assert seed.ormap("nested").value == {"owner": "real"}


async def test_unconditional_write_is_no_default(seed):
    seed.map("site").update(salt="old", theme="old")
    async with served() as agent:
        await call(agent, "PUT", "maps/site/salt", "default", IF_MISSING)
        await call(agent, "PUT", "maps/site/theme", "new")
        await meet(agent, seed)
    assert seed.map("site") == {"salt": "old", "theme": "new"}


async def test_conditional_write_to_another_type_merges_with_the_value_of_the_cluster(seed):
    """This is the part of DATA-9 that precedes readiness."""
    seed.counter("stock").increment(100)
    seed.set("admins").add("ann")
    seed.mvregister("owner").set("real")
    async with served() as agent:
        await call(agent, "POST", "counters/stock", {"increment": 100}, IF_MISSING)
        await call(agent, "PUT", "sets/admins/bob", None, IF_MISSING)
        await call(agent, "PUT", "mvregisters/owner", "default", IF_MISSING)
        await meet(agent, seed)
    assert seed.counter("stock").value == 200
    assert seed.set("admins") == {"ann", "bob"}
    assert sorted(seed.mvregister("owner").value) == ["default", "real"]


async def test_add_of_a_starting_cache_keeps_the_value_of_the_cluster(seed):
    async with Node(Config(name="new", bind="127.0.0.1:0", min_members=2)) as node:
        old, new = (ReplicatedCache(member, "pages", 100, 3, 0) for member in (seed, node))
        old.put("key", b"real", None)
        assert await new.add_in_cluster("key", b"default", None)
        await node.join([str(seed.address)])
        for member in (node, seed):
            await member.sync(acks=2, timeout=30)
        assert old.get("key") == new.get("key") == b"real"
