"""A change wakes only the lists that it concerns, and woken requests take turns."""

from collections import Counter
from contextlib import asynccontextmanager

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st
from sortedcontainers import SortedList

from coterie.agent.consul import blocking_queries, kv
from coterie.agent.consul.blocking_queries import ChangeTracker, ResponseCache, Result
from coterie.agent.consul.catalog import Catalog
from coterie.agent.consul.endpoints import ConsulRequest
from coterie.node.concurrency import client_turns
from coterie.node.data import subscriptions
from tests.agent.listeners import count_blocked_queries, discovery_agent
from tests.waiting import eventually

DEEP = "a/" * 20


@asynccontextmanager
async def blocked(agent, target, count=1):
    """Block `count` queries. After the block, the yielded list has their responses."""
    index = (await agent.http_request("GET", target)).index
    replies = []

    async def query():
        replies.append(await agent.http_request("GET", f"{target}&index={index}"))

    async def are_blocked():
        return await count_blocked_queries() == expected

    expected = await count_blocked_queries() + count
    with trio.fail_after(30):
        async with trio.open_nursery() as nursery:
            for _ in range(count):
                nursery.start_soon(query)
            await eventually(are_blocked)
            yield replies
    assert all(reply.index > index for reply in replies)


@pytest.fixture
def reads(monkeypatch):
    """Count the reads of each key or prefix."""
    counts = Counter()
    get = kv.Keys.get

    async def counted(self, request):
        counts[request.name] += 1
        return await get(self, request)

    monkeypatch.setattr(kv.Keys, "get", counted)
    return counts


@pytest.mark.parametrize("query", ["recurse", "keys"])
@pytest.mark.parametrize(
    ("prefix", "other"),
    [("app/", "jobs/a"), ("app", "jobs"), ("app/a", "app/b"), (f"{DEEP}x/", f"{DEEP}y/a")],
)
async def test_list_is_read_only_after_a_change_under_its_prefix(reads, query, prefix, other):
    async with discovery_agent() as agent:
        await agent.put(f"kv/{prefix}old", 1)
        async with blocked(agent, f"kv/{prefix}?{query}") as replies:
            reads.clear()
            for method in ("PUT", "DELETE"):
                async with blocked(agent, f"kv/{other}?stale"):
                    await agent.http_request(method, f"kv/{other}")
            assert reads[prefix] == 0
            await agent.put(f"kv/{prefix}new", 1)
        assert len(replies[0].value) == 2


async def test_deletion_wakes_the_lists_of_all_its_prefixes():
    async with discovery_agent() as agent:
        await agent.put("kv/app/key", 1)
        async with (
            blocked(agent, "kv/?recurse") as root,
            blocked(agent, "kv/ap?keys", 2) as partial,
            blocked(agent, "kv/app/key?recurse") as whole,
        ):
            await agent.http_request("DELETE", "kv/app/key")
        assert [reply.status for reply in root + partial + whole] == [404] * 4


async def test_list_wakes_after_another_query_for_its_prefix_has_ended():
    async with discovery_agent() as agent:
        await agent.put("kv/app/old", 1)
        async with blocked(agent, "kv/app/?recurse"):
            await agent.get("kv/app/?recurse&index=1")
            await agent.put("kv/app/new", 1)


async def test_list_wakes_if_its_change_is_lost_in_a_burst():
    async with discovery_agent() as agent:
        await agent.put("kv/app/key", 1)
        async with blocked(agent, "kv/app/?recurse") as replies:
            entries = agent.node.map("consul.kv")
            del entries["app/key"]
            entries.update({f"other/{n}": "" for n in range(subscriptions.MAX_PENDING + 1)})
        assert replies[0].status == 404


async def test_prefix_has_no_topic_after_its_queries_have_ended(monkeypatch):
    topics = []
    async with discovery_agent() as agent:
        async with blocked(agent, "kv/app/?recurse"):
            await agent.put("kv/app/old", 1)
        monkeypatch.setattr(ChangeTracker, "record", lambda _, topic: topics.append(topic))
        await agent.put("kv/app/new", 1)
        await eventually(lambda: topics)
    assert topics == ["keys", "key/app/new"]


@given(st.text("ab/", max_size=5), st.lists(st.text("ab/", max_size=4)))
def test_search_finds_each_prefix_of_a_key_once(key, candidates):
    found = kv._find_prefixes(key, SortedList(candidates))
    assert sorted(found) == sorted(set(filter(key.startswith, candidates)))


@asynccontextmanager
async def measured_rounds():
    """Yield a function that uses up the turn, and its number of calls by round of the loop."""
    counts = Counter()
    number = 0

    def use_turn():
        counts[number] += 1
        client_turns._TURNS.get().ends_at = client_turns.perf_counter() - 1

    async def count_rounds():
        nonlocal number
        while True:
            await trio.lowlevel.checkpoint()
            number += 1

    await client_turns.wait_for_turn()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(count_rounds)
        yield use_turn, counts
        nursery.cancel_scope.cancel()


@pytest.mark.parametrize("target", ["kv/app/?recurse", "health/service/web?stale"])
async def test_woken_queries_take_turns(monkeypatch, target):
    get = ResponseCache.get

    async def slow_get(*arguments):
        use_turn()
        return await get(*arguments)

    monkeypatch.setattr(blocking_queries, "THROTTLE_FACTOR", 0)
    async with (
        discovery_agent() as agent,
        measured_rounds() as (use_turn, counts),
        blocked(agent, target, 20),
    ):
        monkeypatch.setattr(ResponseCache, "get", slow_get)
        agent.node.services.register("web", port=80)
        await agent.put("kv/app/key", 1)
    assert max(counts.values()) <= 2


async def test_requests_that_share_a_computation_take_turns():
    cache = ResponseCache(ChangeTracker(), lambda: False)

    async def compute():
        await trio.lowlevel.checkpoint()
        await trio.lowlevel.checkpoint()
        return Result([])

    async def request():
        await cache.get("key", ["topic"], compute)
        use_turn()

    async with measured_rounds() as (use_turn, counts), trio.open_nursery() as nursery:
        for _ in range(20):
            nursery.start_soon(request)
    assert max(counts.values()) <= 2


@pytest.mark.parametrize("collect", [Catalog._all_instances, lambda c: c._checks(c._members())])
async def test_slices_of_catalog_queries_take_turns(collect):
    async def request():
        await collect(Catalog(agent.node, "dc1"))
        use_turn()

    async with discovery_agent() as agent:
        agent.node.services.register("web", port=80)
        async with measured_rounds() as (use_turn, counts), trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(request)
    assert max(counts.values()) <= 2


async def test_burst_of_events_takes_linear_work(monkeypatch):
    delivered = []
    notice = subscriptions.EventReader.notice

    def counted(self, event):
        delivered.append(event)
        notice(self, event)

    count = 200
    monkeypatch.setattr(kv, "FIRE_TIMEOUT_SECONDS", 30)
    monkeypatch.setattr(subscriptions.EventReader, "notice", counted)
    async with discovery_agent() as agent, trio.open_nursery() as nursery:
        events = kv.Events(agent.node, ChangeTracker())
        for number in range(count):
            nursery.start_soon(events.fire, ConsulRequest("deploy", {}, b"%d" % number))
    assert len(delivered) < count * count / 4


async def test_blocked_list_keeps_its_index_after_its_eviction_from_the_cache(monkeypatch):
    monkeypatch.setattr(blocking_queries, "MAX_CACHE_BYTES", 0)
    async with discovery_agent() as agent:
        await agent.put("kv/app/a", 1)
        index = (await agent.http_request("GET", "kv/app/?keys")).index
        replies = []

        async def query():
            replies.append(await agent.http_request("GET", f"kv/app/?keys&index={index}&wait=1s"))

        async def is_blocked():
            return await count_blocked_queries() == 1

        async with trio.open_nursery() as nursery:
            nursery.start_soon(query)
            await eventually(is_blocked)
            await agent.put("kv/jobs/a", 1)
            await agent.http_request("GET", "kv/jobs/a")
        assert replies[0].index == index
