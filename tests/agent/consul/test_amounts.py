"""Tests of the Consul API with large inputs and concurrent clients."""

from functools import partial

import pytest
import trio

from coterie.agent.consul import blocking_queries
from coterie.agent.consul.blocking_queries import ChangeTracker, ResponseCache, Result
from coterie.agent.consul.endpoints import _route_candidates
from tests.agent.listeners import discovery_agent
from tests.waiting import eventually

pytestmark = [pytest.mark.usefixtures("agent_packages"), pytest.mark.needs_packages("dnspython")]


async def test_recursive_delete_spans_multiple_batches():
    async with discovery_agent() as agent:
        entries = agent.node.map("consul.kv")
        for number in range(300):
            entries.put(f"old/{number}/{'x' * 3800}", "")
        entries.put("new", "")
        assert (await agent.http_request("DELETE", "kv/old/?recurse")).value is True
        assert list(entries) == ["new"]


async def test_key_can_contain_thousands_of_slashes():
    async with discovery_agent() as agent:
        key = "a/" * 1500
        assert (await agent.http_request("PUT", f"kv/{key}", "x")).value is True
        assert await agent.get(f"kv/{key}?keys") == [key]
    assert len([*_route_candidates(key, 4)]) == 6


async def test_cache_size_limit_includes_keys(monkeypatch):
    monkeypatch.setattr(blocking_queries, "MAX_CACHE_BYTES", 100_000)
    cache = ResponseCache(ChangeTracker(), lambda: False)

    async def find():
        return Result([])

    for number in range(50):
        await cache.get(f"{number}{'x' * 10_000}", ["topic"], find)
    assert len(cache._entries) < 10


async def test_node_endpoints_list_instances_shared_with_other_members():
    """A node lists an instance even if another member has registered the same address."""
    async with discovery_agent() as a, discovery_agent(name="b", join=[str(a.node.address)]) as b:
        for agent in (a, b):
            check = {"TTL": "1h", "Status": "passing"}
            service = {"Name": "web", "Port": 80, "Address": "192.0.2.1", "Check": check}
            await agent.put("agent/service/register", service)

        async def both():
            return len(await a.get("health/state/any")) == 4

        await eventually(both)
        assert len(await a.get("health/service/web")) == 1
        for name in "ab":
            assert list((await a.get(f"catalog/node/{name}"))["Services"]) == ["web"]
            (_, check) = await a.get(f"health/node/{name.upper()}")
            assert (check["Node"], check["CheckID"]) == (name, "service:web")


async def test_concurrent_event_fires_each_return_their_own_event():
    async with discovery_agent() as agent, trio.open_nursery() as nursery:
        fired = {}

        async def fire(payload):
            fired[payload] = (await agent.http_request("PUT", "event/fire/deploy", payload)).value

        for number in range(8):
            nursery.start_soon(fire, f"v{number}")
        await eventually(partial(trio.to_thread.run_sync, lambda: len(fired) == 8))
        assert len({each["ID"] for each in fired.values()}) == 8


async def test_registration_rejects_non_list_checks():
    async with discovery_agent() as agent:
        reply = await agent.http_request(
            "PUT", "agent/service/register", '{"Name": "x", "Checks": 5}'
        )
        assert (reply.status, b"must be a list" in reply.body) == (400, True)
