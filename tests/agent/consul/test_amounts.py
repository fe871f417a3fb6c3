"""Consul's interface where there is much of something, or several clients at once."""

from functools import partial

import trio

from coterie.agent.consul import blocking_queries as answers
from coterie.agent.consul.blocking_queries import AnswerCache, Changes, Found
from coterie.agent.consul.endpoints import _places
from tests.agent.discovery.listeners import doors, until


async def test_all_keys_with_a_prefix_are_deleted_however_many_there_are():
    async with doors() as agent:
        entries = agent.node.map("consul.kv")
        for number in range(300):
            entries.put(f"old/{number}/{'x' * 3800}", "")
        entries.put("new", "")
        assert (await agent.ask("DELETE", "kv/old/?recurse")).value is True
        assert list(entries) == ["new"]


async def test_a_key_may_have_thousands_of_slashes():
    async with doors() as agent:
        key = "a/" * 1500
        assert (await agent.ask("PUT", f"kv/{key}", "x")).value is True
        assert await agent.get(f"kv/{key}?keys") == [key]
    assert len([*_places(key, 4)]) == 6


async def test_long_questions_count_for_the_room_that_answers_have(monkeypatch):
    monkeypatch.setattr(answers, "KEPT_BYTES", 100_000)
    kept = AnswerCache(Changes(), lambda: False)

    async def find():
        return Found([])

    for number in range(50):
        await kept.get(f"{number}{'x' * 10_000}", ["topic"], find)
    assert len(kept._kept) < 10


async def test_the_services_of_a_node_are_all_that_it_has():
    """Also those of which another member has a worker."""
    async with doors() as a, doors(name="b", join=[str(a.node.address)]) as b:
        for agent in (a, b):
            check = {"TTL": "1h", "Status": "passing"}
            service = {"Name": "web", "Port": 80, "Address": "192.0.2.1", "Check": check}
            await agent.put("agent/service/register", service)

        async def both():
            return len(await a.get("health/state/any")) == 4

        await until(both)
        assert len(await a.get("health/service/web")) == 1
        for name in "ab":
            assert list((await a.get(f"catalog/node/{name}"))["Services"]) == ["web"]
            (_, check) = await a.get(f"health/node/{name.upper()}")
            assert (check["Node"], check["CheckID"]) == (name, "service:web")


async def test_each_of_two_clients_hears_of_its_own_event():
    async with doors() as agent, trio.open_nursery() as nursery:
        fired = {}

        async def fire(payload):
            fired[payload] = (await agent.ask("PUT", "event/fire/deploy", payload)).value

        for number in range(8):
            nursery.start_soon(fire, f"v{number}")
        await until(partial(trio.to_thread.run_sync, lambda: len(fired) == 8))
        assert len({each["ID"] for each in fired.values()}) == 8


async def test_checks_that_are_no_list_are_refused():
    async with doors() as agent:
        reply = await agent.ask("PUT", "agent/service/register", '{"Name": "x", "Checks": 5}')
        assert (reply.status, b"no list" in reply.body) == (400, True)
