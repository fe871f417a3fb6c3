"""The routes of counters, sets and maps, and everything that they refuse."""

import json
from functools import partial

import pytest
import trio
from starlette.requests import Request
from starlette.types import Message

from coterie.agent.client import AgentProblemError, Client
from coterie.agent.http.data import DataRoutes
from coterie.agent.http.requests import bodies
from coterie.agent.http.requests.idempotency import CarriedOut
from coterie.agent.http.requests.routing import Routing
from coterie.agent.http.requests.streams import texts
from coterie.agent.http.watching import Told
from coterie.agent.server.application import AgentRoutes
from coterie.cli.demo.cluster import Agent
from coterie.crdt.key_index import SORTED_AT_ONCE as STEP
from coterie.node import Config, Node
from coterie.node.subscriptions import InParts
from tests.agent.http.requests import ask, refused, value
from tests.agent.http.served import served
from tests.cli.running import Output, printed, run


def test_a_counter_is_changed_by_signed_amounts(agent: Agent) -> None:
    assert value(agent, "GET", "/v1/counters/c1") == 0
    assert value(agent, "POST", "/v1/counters/c1", '{"increment": 5}') == 5
    assert value(agent, "POST", "/v1/counters/c1", '{"increment": -7}') == -2
    assert value(agent, "GET", "/v1/counters/c1") == -2


@pytest.mark.parametrize(
    "body",
    [
        "",
        "5",
        "{}",
        '{"increment": true}',
        '{"increment": 1.5}',
        '{"increment": "1"}',
        '{"increment": 1, "more": 2}',
        '{"increment": 9223372036854775808}',
        '{"increment": 1e400}',
        '{"increment": NaN}',
        '{"increment"',
        b"\xff",
        "[" * 100_000,
    ],
)
def test_a_counter_refuses_what_is_no_amount(agent: Agent, body: str | bytes) -> None:
    refused(ask(agent, "POST", "/v1/counters/refused", body), 400)
    assert "refused" not in ask(agent, "GET", "/v1/names")[2]["names"]


def test_elements_of_a_set_are_any_text(agent: Agent) -> None:
    assert value(agent, "GET", "/v1/sets/s1") == []
    for element in "alice", "a%2Fb%20%25c", "%E2%82%AC", "":
        value(agent, "PUT", f"/v1/sets/s1/{element}")
    assert sorted(value(agent, "GET", "/v1/sets/s1")) == ["", "a/b %c", "alice", "€"]
    assert sorted(value(agent, "DELETE", "/v1/sets/s1/a%2Fb%20%25c")) == ["", "alice", "€"]


def test_removing_what_is_not_there_is_404(agent: Agent) -> None:
    refused(ask(agent, "DELETE", "/v1/sets/s2/bob"), 404)
    refused(ask(agent, "DELETE", "/v1/maps/m2/bob"), 404)
    refused(ask(agent, "GET", "/v1/maps/m2/bob"), 404)


def test_a_map_holds_any_json(agent: Agent) -> None:
    document = {"list": [1, -1.5, None, True], "nested": {"": "€"}, "big": 2**64 - 1}
    assert value(agent, "GET", "/v1/maps/m1") == {}
    assert value(agent, "PUT", "/v1/maps/m1/a%2Fb", json.dumps(document)) == document
    assert value(agent, "GET", "/v1/maps/m1/a%2Fb") == document
    assert value(agent, "PUT", "/v1/maps/m1/", "null") is None
    assert value(agent, "GET", "/v1/maps/m1") == {"": None, "a/b": document}
    assert value(agent, "DELETE", "/v1/maps/m1/a%2Fb") is None
    assert value(agent, "GET", "/v1/maps/m1") == {"": None}


@pytest.mark.parametrize(
    "body",
    [
        "",
        "dark",
        "NaN",
        "-Infinity",
        "1e400",
        "18446744073709551616",
        '"\\ud800"',
        '{"\\ud800": 1}',
        b'"\xff"',
        "[" * 65 + "]" * 65,
        "[" * 100_000 + "]" * 100_000,
    ],
)
def test_a_map_refuses_what_cannot_be_carried(agent: Agent, body: str | bytes) -> None:
    digest = ask(agent, "GET", "/v1/digest")
    refused(ask(agent, "PUT", "/v1/maps/refused-map/key", body), 400)
    assert ask(agent, "GET", "/v1/digest") == digest


def test_a_part_of_a_map_is_selected_by_its_keys(agent: Agent) -> None:
    entries = {key: key.upper() for key in ("a1", "a2", "b1", "b2", "b3", "c1")}
    assert ask(agent, "PUT", "/v1/maps/m3", json.dumps(entries))[2] == {"updated": 6}

    def selected(query: str) -> list[str]:
        return list(value(agent, "GET", f"/v1/maps/m3?{query}"))

    assert selected("") == ["a1", "a2", "b1", "b2", "b3", "c1"]
    assert selected("prefix=b") == ["b1", "b2", "b3"]
    assert selected("start=a2&stop=b3") == ["a2", "b1", "b2"]
    assert selected("prefix=b&start=b2&stop=b3") == ["b2"]
    assert selected("start=b&limit=2") == ["b1", "b2"]
    assert selected("limit=0") == []
    refused(ask(agent, "GET", "/v1/maps/m3?limit=-1"), 400)


def test_an_update_of_a_map_is_all_or_nothing(agent: Agent) -> None:
    refused(ask(agent, "PUT", "/v1/maps/m4", '{"a": 1, "b": 18446744073709551616}'), 400)
    refused(ask(agent, "PUT", "/v1/maps/m4", "[]"), 400)
    assert value(agent, "GET", "/v1/maps/m4") == {}


def test_reading_does_not_create(agent: Agent) -> None:
    for kind in "counters", "sets", "maps":
        value(agent, "GET", f"/v1/{kind}/never-written")
    assert "never-written" not in ask(agent, "GET", "/v1/names")[2]["names"]


def test_names_are_listed_with_their_types(agent: Agent) -> None:
    value(agent, "POST", "/v1/counters/listed%2Fc", '{"increment": 1}')
    value(agent, "PUT", "/v1/sets/listed%2Fs/x")
    value(agent, "PUT", "/v1/maps/listed%2Fm/x", "1")
    names = ask(agent, "GET", "/v1/names?prefix=listed/")[2]["names"]
    assert names == {"listed/c": "counter", "listed/m": "map", "listed/s": "set"}


def test_a_name_of_another_type_is_409(agent: Agent) -> None:
    value(agent, "PUT", "/v1/sets/typed/x")
    digest = ask(agent, "GET", "/v1/digest")
    refused(ask(agent, "GET", "/v1/counters/typed"), 409)
    refused(ask(agent, "POST", "/v1/counters/typed", '{"increment": 1}'), 409)
    refused(ask(agent, "PUT", "/v1/maps/typed/x", "1"), 409)
    assert ask(agent, "GET", "/v1/digest") == digest


def test_a_write_waits_for_its_acks(diskless: Agent) -> None:
    assert value(diskless, "POST", "/v1/counters/acked?acks=1", '{"increment": 1}') == 1
    assert (
        value(diskless, "POST", "/v1/counters/acked?acks=all&timeout=2s", '{"increment": 1}') == 2
    )
    short = "/v1/counters/acked?acks=2&timeout=50ms"
    problem = refused(ask(diskless, "POST", short, '{"increment": 1}'), 503)
    assert (problem["reached"], problem["wanted"]) == (1, 2)
    assert value(diskless, "GET", "/v1/counters/acked") == 3  # the write stays


def test_a_write_that_too_few_hold_is_accepted_if_the_client_prefers_that(diskless: Agent) -> None:
    short, later = "/v1/counters/later?acks=2&timeout=50ms", {"Prefer": "respond-async, wait=1"}
    answer = ask(diskless, "POST", short, '{"increment": 1}', later)
    assert answer[::2] == (202, {"reached": 1, "wanted": 2, "missing": []})
    enough = "/v1/counters/later?acks=1"
    assert ask(diskless, "POST", enough, '{"increment": 1}', later)[::2] == (200, {"value": 2})


@pytest.mark.parametrize(
    ("method", "target", "body"),
    [
        ("POST", "/v1/counters/short", '{"increment": 1}'),
        ("POST", "/v1/counters/short/reset", None),
        ("PUT", "/v1/sets/short-set/x", None),
        ("DELETE", "/v1/sets/short-set/x", None),
        ("PUT", "/v1/sets/short-set", '["a"]'),
        ("DELETE", "/v1/sets/short-set", None),
        ("PUT", "/v1/maps/short-map", '{"a": 1}'),
        ("PUT", "/v1/maps/short-map/a", "1"),
        ("DELETE", "/v1/maps/short-map/a", None),
    ],
)
def test_a_write_has_no_content_in_its_answer_if_the_client_prefers_that(
    agent: Agent, method: str, target: str, body: str | None
) -> None:
    headers = {"Prefer": "return=minimal"}
    assert ask(agent, method, target, body, headers) == (204, None, None)


def test_many_elements_are_added_at_once(agent: Agent) -> None:
    elements = [f"{number:05}" for number in range(10_000)]
    assert ask(agent, "PUT", "/v1/sets/many", json.dumps(elements))[2] == {"updated": 10_000}
    assert value(agent, "GET", "/v1/sets/many") == elements
    assert ask(agent, "PUT", "/v1/sets/many", "[]")[2] == {"updated": 0}


def test_the_command_adds_many_elements_at_once(agent: Agent, capsys: Output) -> None:
    assert printed(capsys, "set", "add", "cart", "milk", "eggs") == ""
    shown = printed(capsys, "set", "add", "cart", "tea", "rice", "-o", "json")
    assert sorted(json.loads(shown)["value"]) == ["eggs", "milk", "rice", "tea"]


@pytest.mark.parametrize("body", ["", "{}", '"a"', '["a", 1]', '["a", null]'])
def test_elements_that_are_no_texts_are_refused_together(agent: Agent, body: str) -> None:
    refused(ask(agent, "PUT", "/v1/sets/refused-set", body), 400)
    long = json.dumps(["a", "x" * 100_000])
    refused(ask(agent, "PUT", "/v1/sets/refused-set", long), 400)
    assert value(agent, "GET", "/v1/sets/refused-set") == []


@pytest.mark.parametrize("query", ["acks=0", "acks=-1", "acks=most", "acks=1&timeout=soon"])
def test_nothing_is_written_when_the_acks_make_no_sense(agent: Agent, query: str) -> None:
    refused(ask(agent, "PUT", f"/v1/sets/unacked/x?{query}"), 400)
    assert value(agent, "GET", "/v1/sets/unacked") == []


@pytest.mark.parametrize(
    "path", ["/v1/names?prefix=", "/v1/maps/m?prefix=", "/v1/maps/m?start=", "/v1/maps/m?stop="]
)
def test_a_question_that_is_too_long_is_a_bad_request(agent: Agent, path: str) -> None:
    status, _, problem = ask(agent, "GET", path + "x" * 5000)
    assert status == 400
    assert "longer than 4096" in problem["detail"]


@pytest.mark.parametrize(
    ("path", "method", "body", "kept"),
    [
        ("/v1/maps/map", "PUT", json.dumps({f"{n:05}": n for n in range(4_000)}), 4_000),
        ("/v1/maps/map", "GET", "", 2_000),
        ("/v1/sets/set", "PUT", json.dumps([f"{n:05}" for n in range(4_000)]), 4_000),
        ("/v1/sets/set", "GET", "", 2_000),
        ("/v1/sets/set", "DELETE", "", 0),
    ],
)
async def test_other_tasks_run_while_many_entries_are_read_or_written(
    monkeypatch: pytest.MonkeyPatch, path: str, method: str, body: str, kept: int
) -> None:
    """In one piece, a million of them kept a member silent until others declared it failed."""
    monkeypatch.setattr(bodies, "SLICE_SECONDS", 0)
    turns, sent = 0, b""

    async def take_turns() -> None:
        nonlocal turns
        while True:
            turns += 1
            await trio.lowlevel.checkpoint()

    async def receive() -> Message:
        await trio.lowlevel.checkpoint()
        return {"type": "http.request", "body": body.encode(), "more_body": False}

    async def send(message: Message) -> None:
        nonlocal sent
        sent += message.get("body", b"")
        await trio.lowlevel.checkpoint()

    async with Node(Config(name="a", bind="127.0.0.1:0")) as node:
        node.map("map").update({f"{n:05}": n for n in range(2_000)})
        for n in range(2_000):
            node.set("set").add(f"{n:05}")
        scope = {"type": "http", "method": method, "headers": [], "query_string": b"", "path": path}
        routes = Routing(DataRoutes(node, CarriedOut(node)).routes())
        async with trio.open_nursery() as nursery:
            nursery.start_soon(take_turns)
            await routes(scope, receive, send)
            nursery.cancel_scope.cancel()
        assert len(node.map("map") if "maps" in path else node.set("set")) == kept
    assert json.loads(sent)
    assert turns >= 10


async def test_other_tasks_run_while_much_data_is_sorted_and_hashed() -> None:
    turns = 0

    async def take_turns() -> None:
        nonlocal turns
        while True:
            await trio.lowlevel.checkpoint()
            turns += 1

    async with Node(Config(name="a", bind="127.0.0.1:0")) as node:
        node.map("map").update({f"{n:05}": n for n in range(20 * STEP)})
        node._started().store.order.forget()
        agent = AgentRoutes(node, "", lambda: None)
        data = DataRoutes(node, CarriedOut(node)).routes()
        endpoints = {route.path: route.endpoint for route in [*data, *agent.routes()]}
        for path in "/v1/names", "/v1/digest":
            scope = {"type": "http", "method": "GET", "headers": [], "query_string": b""}
            async with trio.open_nursery() as nursery:
                nursery.start_soon(take_turns)
                turns = 0
                await endpoints[path](Request(scope | {"path": path}))
                nursery.cancel_scope.cancel()
            assert turns >= 5, path


async def test_a_full_node_is_no_mistake_of_the_client(capsys: Output) -> None:
    async with served(memory_limit="4 KiB", max_value="4 KiB") as place:
        words = ("--agent", place, "register", "set")
        assert await trio.to_thread.run_sync(run, *words, "first", "x" * 4000) == 0
        assert await trio.to_thread.run_sync(run, *words, "second", "x" * 200) == 0
        with Client(f"http://{place}") as client:
            for body, status in (('"more"', 507), (json.dumps("x" * 5000), 400)):
                path = ("v1", "registers", "third")
                put = partial(client.request, "PUT", *path, body=body)
                with pytest.raises(AgentProblemError) as refusal:
                    await trio.to_thread.run_sync(put)
                assert refusal.value.status == status
        capsys.readouterr()
        assert await trio.to_thread.run_sync(run, *words, "third", "more") == 1
        assert "this node is full" in capsys.readouterr().err


async def test_all_values_are_told_in_parts_and_what_changes_meanwhile_after_them(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """At once, those of 100,000 entries kept a member silent for seconds."""
    monkeypatch.setattr(bodies, "SLICE_SECONDS", 0)
    async with Node(Config(name="a", bind="127.0.0.1:0")) as node:
        entries = {f"{n:05}": n for n in range(2_000)}
        node.map("map").update(entries)
        node.set("set").add("x")
        node.counter("counter").increment()
        node.ormap("ormap").counter("inner").increment(2)
        found = texts(Told(InParts(node.watch()), None))
        parts = [await anext(found) for _ in range(8)]
        assert parts.pop(0) == ": here\n\n"
        node.map("map").put("00000", "late")
        while not parts[-1].endswith("\n\n"):
            parts.append(await anext(found))
        assert len(parts) > 2_000 / bodies.SLICE_ITEMS
        first = json.loads("".join(parts).removeprefix("data: "))
        values = {"counter": 1, "map": entries, "ormap": {"inner": 2}, "set": ["x"]}
        assert first == {"kind": "snapshot", "values": values}
        then = json.loads((await anext(found)).splitlines()[0].removeprefix("data: "))
        assert then == {"kind": "put", "name": "map", "key": "00000", "value": "late"}
        await found.aclose()
