"""Tests for the presence, owner and leader routes, including the lifetime of leases."""

import itertools
import json
from contextlib import closing

import pytest

from coterie import BlockingNode, Config
from coterie.agent.client import Client
from tests.agent.http.calling import assert_problem, http_request
from tests.agent.http.served import ok
from tests.waiting import until


def entries(agent, topic):
    return ok(agent, "GET", f"/v1/presence/{topic}")["entries"]


@pytest.fixture
def topic(request):
    """Return a topic or election name that is unique to the test."""
    return request.node.name.replace("[", "-").strip("]")


def test_repeated_put_renews_presence_entry_without_duplicating_it(agents, topic):
    one, two = agents
    target = f"/v1/presence/{topic}/ann%2F1"
    for _ in range(3):
        ok(one, "PUT", f"{target}?ttl=1m", '{"from": "phone"}')
    row = {"entry": "ann/1", "member": "one", "data": {"from": "phone"}}
    until(lambda: entries(two, topic) == [row])
    ok(one, "PUT", f"{target}?ttl=1m&id=other", "1")
    until(lambda: entries(two, topic) == [row, {**row, "data": 1}])
    ok(one, "PUT", f"{target}?ttl=1m", "2")
    ok(one, "DELETE", f"{target}?id=other")
    until(lambda: entries(two, topic) == [{**row, "data": 2}])
    assert_problem(http_request(one, "DELETE", f"{target}?id=other"), 404)
    assert_problem(http_request(two, "DELETE", target), 404)
    assert ok(two, "GET", target)["entries"] == [{**row, "data": 2}]
    ok(one, "DELETE", target)
    assert_problem(http_request(one, "GET", target), 404)


def test_presence_entry_expires_and_can_be_added_again(agents, topic):
    one, two = agents
    with Client(two.http) as client:
        watch = client.stream("v1", "presence", topic, watch="true")
        for _ in range(2):
            ok(one, "PUT", f"/v1/presence/{topic}/ann?ttl=1s")
            seen = list(itertools.islice(watch, 2))
            assert seen == [
                {"kind": kind, "topic": topic, "entry": "ann"} for kind in ("arrived", "departed")
            ]
    assert entries(one, topic) == []


def test_presence_entry_lasts_until_request_closes_or_entry_is_removed(agents, topic):
    one, two = agents
    with Client(one.http) as client, closing(client.hold("v1", "presence", topic, "ann")) as held:
        assert next(held) == {"kind": "added", "topic": topic, "entry": "ann"}
        until(lambda: entries(two, topic) == [{"entry": "ann", "member": "one", "data": None}])
    until(lambda: entries(two, topic) == [])

    secret = (one.directory / "secret").read_text("utf-8").strip()
    config = Config(
        name="three", bind="127.0.0.1:0", join=[one.gossip], secret=secret, profile="local"
    )
    with BlockingNode(config) as three, Client(one.http) as client:
        held = client.hold("v1", "presence", topic, "bob", body='{"seat": 7}')
        next(held)
        ok(one, "PUT", f"/v1/presence/{topic}/ann?ttl=1m")
        lobby = three.presence(topic)
        until(lambda: lobby.by_member() == {"one": ["bob", "ann"]})
        assert lobby.data("bob") == [{"seat": 7}]
        lobby.remove("bob")
        lobby.remove("ann")
        assert list(held) == [{"kind": "removed", "topic": topic, "entry": "bob"}]
        until(lambda: entries(one, topic) == [])
        ok(one, "PUT", f"/v1/presence/{topic}/ann?ttl=1m")
        until(lambda: list(lobby) == ["ann"])
        lobby.add(("a", 1), b"\0")
        until(lambda: len(entries(one, topic)) == 2)
        row = {"entry": ["a", 1], "member": "three", "data": {"base64": "AA==", "$coterie": True}}
        assert row in entries(one, topic)


def test_agents_agree_on_key_owners_and_apply_filters(agents):
    one, two = agents
    ok(one, "PUT", "/v1/tags", '{"zone": "eu-1"}')
    until(lambda: http_request(two, "GET", "/v1/owners/k?where=zone~eu-*")[0] == 200)
    found = ok(two, "GET", "/v1/owners/k?where=zone=eu-1")
    assert ([owner["name"] for owner in found["owners"]], found["mine"]) == (["one"], False)
    first = ok(one, "GET", "/v1/owners/device%2017")
    assert first["key"] == "device 17"
    assert [owner["name"] for owner in first["owners"]] == [
        owner["name"] for owner in ok(two, "GET", "/v1/owners/device%2017")["owners"]
    ]
    both = ok(one, "GET", "/v1/owners/device%2017?n=5&zones=zone")
    assert sorted(owner["name"] for owner in both["owners"]) == ["one", "two"]
    assert both["mine"] is True
    assert_problem(http_request(one, "GET", "/v1/owners/k?weights=absent"), 404)


def test_leased_candidates_lead_in_succession(agents, topic):
    one, two = agents
    assert_problem(http_request(one, "GET", f"/v1/leaders/{topic}"), 404)
    first = ok(one, "PUT", f"/v1/leaders/{topic}/a?ttl=1m&timeout=20s")
    assert (first["leading"], first["candidate"]) == (True, "a")
    until(lambda: http_request(two, "GET", f"/v1/leaders/{topic}")[0] == 200)
    leader = ok(two, "GET", f"/v1/leaders/{topic}")
    assert (leader["term"], leader["member"]["name"]) == (first["term"], "one")
    waiting = ok(two, "PUT", f"/v1/leaders/{topic}/a?ttl=1m")
    assert (waiting["leading"], waiting["term"]) == (False, None)
    assert ok(one, "PUT", f"/v1/leaders/{topic}/a?ttl=200ms") == {**first, "ttl": 0.2}
    second = ok(two, "PUT", f"/v1/leaders/{topic}/a?ttl=1m&timeout=20s")
    assert second["leading"]
    assert second["term"] > first["term"]
    ok(two, "DELETE", f"/v1/leaders/{topic}/a")
    assert_problem(http_request(two, "DELETE", f"/v1/leaders/{topic}/a"), 404)
    until(lambda: http_request(one, "GET", f"/v1/leaders/{topic}")[0] == 404)


def test_candidate_that_closed_without_leading_can_still_be_deleted(agents, topic):
    one, _ = agents
    with Client(one.http) as first, Client(one.http) as second:
        leading = first.hold("v1", "leaders", topic)
        assert next(leading)["kind"] == "leading"
        query = {"candidate": "b", "linger": "30s"}
        with second._open_response("POST", ("v1", "leaders", topic), query) as (response, _):
            assert response.status == 200
        # The agent notices the closed connection while it serves this request.
        ok(one, "GET", f"/v1/leaders/{topic}")
        ok(one, "DELETE", f"/v1/leaders/{topic}/b")


def test_lease_of_a_candidate_that_closed_without_leading_expires(agents, topic):
    one, _ = agents

    def is_gone_after_closing():
        query = {"candidate": "b", "linger": "1ms"}
        with (
            Client(one.http) as second,
            second._open_response("POST", ("v1", "leaders", topic), query) as (response, _),
        ):
            assert response.status == 200
        ok(one, "GET", f"/v1/leaders/{topic}")
        return http_request(one, "DELETE", f"/v1/leaders/{topic}/b")[0] == 404

    with Client(one.http) as first:
        leading = first.hold("v1", "leaders", topic)
        assert next(leading)["kind"] == "leading"
        until(is_gone_after_closing)


def test_candidate_that_reconnects_while_it_lingers_leads_again(agents, topic):
    one, _ = agents
    for _ in range(2):
        with Client(one.http) as client:
            held = client.hold("v1", "leaders", topic, candidate="a", linger="30s")
            assert next(held)["kind"] == "leading"
            held.close()
    ok(one, "DELETE", f"/v1/leaders/{topic}/a")
    until(lambda: http_request(one, "GET", f"/v1/leaders/{topic}")[0] == 404)


def test_streaming_candidates_lead_in_succession_even_on_same_agent(agents, topic):
    one, two = agents
    terms = []
    with Client(one.http) as first, Client(one.http) as second, Client(two.http) as third:
        leading = first.hold("v1", "leaders", topic)
        terms.append(next(leading))
        others = {client: client.hold("v1", "leaders", topic) for client in (second, third)}
        leading.close()
        terms.append(next(others.pop(second)))
        second.close()
        terms.append(next(others.pop(third)))
    assert [term["kind"] for term in terms] == ["leading"] * 3
    assert [term["term"] for term in terms] == sorted({term["term"] for term in terms})


@pytest.mark.parametrize(
    ("method", "target", "body"),
    [
        ("GET", "/v1/presence/t?caught_up=soon", None),
        ("PUT", "/v1/presence/t/e", None),
        ("PUT", "/v1/presence/t/e?ttl=soon", None),
        ("PUT", "/v1/presence/t/e?ttl=0", None),
        ("PUT", "/v1/presence/t/e?ttl=9999999999", None),
        ("PUT", "/v1/presence/t/e?ttl=1s", "{"),
        ("PUT", "/v1/presence/%00t/e?ttl=1s", None),
        ("PUT", f"/v1/presence/t/{'x' * 5000}?ttl=1s", None),
        ("GET", f"/v1/presence/t/{'x' * 5000}", None),
        ("POST", "/v1/presence/t/e?ttl=1s", None),
        ("POST", "/v1/presence/t/e", "{"),
        ("GET", "/v1/presence/t?watch=yes", None),
        ("GET", "/v1/owners/k?n=0", None),
        ("GET", "/v1/owners/k?n=two", None),
        ("GET", "/v1/owners/k?where=zone", None),
        ("PUT", "/v1/leaders/l/c", None),
        ("PUT", "/v1/leaders/l/c?ttl=1s&majority=true", None),
        ("PUT", f"/v1/leaders/{'x' * 5000}/c?ttl=1s", None),
        ("POST", "/v1/leaders/l?ttl=1s", None),
        ("POST", "/v1/leaders/l?majority=true", None),
    ],
)
def test_invalid_request_returns_400_and_acquires_nothing(agents, method, target, body):
    assert_problem(http_request(agents[0], method, target, body), 400)
    assert entries(agents[0], "t") == []
    assert_problem(http_request(agents[0], "GET", "/v1/leaders/l"), 404)


def test_dot_names_can_be_passed_in_query(agents):
    one = agents[0]
    ok(one, "PUT", "/v1/presence?name=.&key=..&ttl=1m")
    assert [row["entry"] for row in ok(one, "GET", "/v1/presence?name=.")["entries"]] == [".."]
    assert ok(one, "GET", "/v1/owners?key=..")["key"] == ".."
    client = {"User-Agent": "curl"}
    assert_problem(http_request(one, "PUT", "/v1/presence/t/?ttl=1m", headers=client), 400)


def test_leader_is_notified_when_its_agent_leaves(agents, topic):
    with Client(agents[1].http) as client:
        held = client.hold("v1", "leaders", topic)
        assert next(held)["kind"] == "leading"
        agents[1].client.request("POST", "v1", "leave", body=json.dumps({}))
        assert list(held) == [{"kind": "lost", "name": topic, "why": "this member leaves"}]
