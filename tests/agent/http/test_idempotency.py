"""Requests that come again, with an ``Idempotency-Key``."""

import json
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
import trio
from starlette.requests import Request

from coterie.agent.http.requests import idempotency
from coterie.agent.http.requests.idempotency import CarriedOut
from coterie.agent.http.requests.problems import Problem
from coterie.cli.demo.cluster import Agent
from coterie.node import Config, Node
from tests.agent.http.requests import ask, refused, value
from tests.node.waiting import until

ORDER = {"Idempotency-Key": "order-17"}


def test_a_write_that_is_repeated_after_a_503_counts_once(diskless: Agent) -> None:
    target = "/v1/counters/orders?acks=2&timeout=50ms"
    for _ in range(3):
        answer = ask(diskless, "POST", target, '{"increment": 1}', ORDER)
        assert refused(answer, 503)["reached"] == 1
    assert value(diskless, "GET", "/v1/counters/orders") == 1
    value(diskless, "POST", "/v1/counters/orders", '{"increment": 1}')
    held = ask(diskless, "POST", "/v1/counters/orders?acks=1", '{"increment": 1}', ORDER)
    assert held[::2] == (200, {"value": 1}), "the answer to that request, not the present value"


def test_a_key_is_for_one_request(agent: Agent) -> None:
    key = {"Idempotency-Key": "one"}
    assert ask(agent, "POST", "/v1/counters/one", '{"increment": 1}', key)[0] == 200
    refused(ask(agent, "POST", "/v1/counters/one", '{"increment": 2}', key), 422)
    refused(ask(agent, "POST", "/v1/counters/two", '{"increment": 1}', key), 422)
    assert value(agent, "GET", "/v1/counters/one") == 1
    assert value(agent, "GET", "/v1/counters/two") == 0


def test_a_refused_request_may_come_again_with_its_key(agent: Agent) -> None:
    key = {"Idempotency-Key": "refused"}
    refused(ask(agent, "DELETE", "/v1/sets/again/x", None, key), 404)
    value(agent, "PUT", "/v1/sets/again/x")
    for _ in range(2):  # the second finds nothing to remove, and has the answer of the first
        assert ask(agent, "DELETE", "/v1/sets/again/x", None, key)[::2] == (200, {"value": []})


def test_the_answer_is_given_again_however_long_it_was(agent: Agent) -> None:
    key, text = {"Idempotency-Key": "long"}, json.dumps("x" * 10_000)
    first = ask(agent, "PUT", "/v1/maps/long/key", text, key)
    value(agent, "PUT", "/v1/maps/long/key", "1")
    assert ask(agent, "PUT", "/v1/maps/long/key", text, key) == first
    assert value(agent, "GET", "/v1/maps/long/key") == 1


def test_a_write_counts_once_also_after_the_agent_was_killed(agent: Agent) -> None:
    key, target = {"Idempotency-Key": "killed"}, "/v1/counters/killed?acks=1"
    first = ask(agent, "POST", target, '{"increment": 1}', key)
    agent.kill()
    agent.start(join=[])
    until(agent.is_ready)
    assert ask(agent, "POST", target, '{"increment": 1}', key) == first
    assert value(agent, "GET", "/v1/counters/killed") == 1


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[Node]:
    async with Node(Config(name="a", bind="127.0.0.1:0", data_dir=tmp_path)) as node:
        yield node


def request(key: str) -> Request:
    async def receive() -> dict[str, object]:
        return {"type": "http.request", "body": b"", "more_body": False}

    headers = [(b"idempotency-key", key.encode())]
    return Request({"type": "http", "method": "POST", "path": "/", "headers": headers}, receive)


async def test_a_request_that_comes_while_the_first_still_runs_is_a_conflict(node: Node) -> None:
    carried_out, done = CarriedOut(node), trio.Event()

    async def act() -> None:
        await done.wait()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(carried_out.once, request("k"), act)
        await trio.testing.wait_all_tasks_blocked()
        with pytest.raises(Problem) as caught:
            await carried_out.once(request("k"), act)
        assert caught.value.status == 409
        done.set()


async def test_the_oldest_requests_are_forgotten(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(idempotency, "REQUESTS_MAX", 3)
    carried_out, acts = CarriedOut(node), []

    async def ask(key: str) -> int:
        async def act() -> dict[str, int]:
            acts.append(key)
            return {"value": len(acts)}

        content = await carried_out.once(request(key), act)
        assert content is not None
        return int(content["value"])

    assert [await ask(key) for key in "abcabc"] == [1, 2, 3, 1, 2, 3]
    assert [await ask(key) for key in "dbca"] == [4, 2, 3, 5]
    monkeypatch.setattr(idempotency, "REMEMBERED_SECONDS", -1.0)
    assert [await ask(key) for key in "aa"] == [6, 7]


def test_a_write_counts_once_at_every_agent_that_the_first_one_reached(agents: list[Agent]) -> None:
    key = {"Idempotency-Key": "everywhere"}
    first = ask(agents[0], "POST", "/v1/counters/everywhere?acks=all", '{"increment": 1}', key)
    assert first[::2] == (200, {"value": 1})
    for agent in agents[1:]:
        again = ask(agent, "POST", "/v1/counters/everywhere", '{"increment": 1}', key)
        assert again[::2] == first[::2]
        refused(ask(agent, "POST", "/v1/counters/everywhere", '{"increment": 2}', key), 422)
    assert {value(agent, "GET", "/v1/counters/everywhere") for agent in agents} == {1}
    names = ask(agents[0], "GET", "/v1/names")[2]["names"]
    assert not [name for name in names if "coterie" in name]


def test_another_key_in_the_query_is_another_request(agent: Agent) -> None:
    key = {"Idempotency-Key": "query"}
    assert ask(agent, "PUT", "/v1/maps/queried?key=a", "1", key)[0] == 200
    refused(ask(agent, "PUT", "/v1/maps/queried?key=b", "1", key), 422)
    assert ask(agent, "PUT", "/v1/maps/queried?key=a&acks=1", "1", key)[0] == 200


def test_a_record_of_a_request_does_not_outlive_its_value(agent: Agent) -> None:
    key = {"Idempotency-Key": "private"}
    for _ in range(2):
        answer = ask(agent, "PUT", "/v1/maps/people/ann", '"a private matter"', key)
        assert answer[::2] == (200, {"value": "a private matter"})
    assert ask(agent, "POST", "/v1/erase", '{"name": "people"}')[2]["complete"]
    files = [path for path in agent.directory.rglob("state*") if path.is_file()]
    assert files
    assert not [path for path in files if b"a private matter" in path.read_bytes()]


@pytest.mark.parametrize("query", ["key=%C3%BC", "key=x&more=%FF"])
def test_a_request_with_a_key_may_have_any_text_in_its_query(agent, query):
    for _ in range(2):
        answer = ask(agent, "PUT", f"/v1/maps/texts?{query}", "1", {"Idempotency-Key": query})
        assert answer[::2] == (200, {"value": 1})
