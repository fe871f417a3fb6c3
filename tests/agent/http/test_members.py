"""Tests for the member routes: joining, round-trip times, tags and force-leave."""

import json
from types import SimpleNamespace

import pytest
import trio
from starlette.requests import Request

from coterie.agent.http.members import MemberRoutes
from coterie.agent.http.requests.problems import Problem
from coterie.cli.demo.cluster import Agent
from coterie.gossip import Address, Member
from tests.agent.http.calling import assert_problem, http_request


def test_member_has_documented_fields(agent: Agent) -> None:
    (member,) = http_request(agent, "GET", "/v1/members")[2]["members"]
    assert member.keys() == {"name", "id", "address", "state", "incarnation", "tags", "rtt"}
    assert (member["name"], member["address"], member["state"]) == ("solo", agent.gossip, "alive")
    assert http_request(agent, "GET", "/v1/members/solo")[2].keys() == member.keys()
    assert_problem(http_request(agent, "GET", "/v1/members/join"), 404)


@pytest.mark.parametrize("body", ['{"addresses": "a:1"}', '{"addresses": [1]}', "{}"])
def test_join_rejects_body_without_address_list(agent: Agent, body: str) -> None:
    assert_problem(http_request(agent, "POST", "/v1/members/join", body), 400)


def test_join_rejects_malformed_address(agent: Agent) -> None:
    for address in ("a:b:c", "127.0.0.1:0", "a..b"):
        body = f'{{"addresses": ["{address}"]}}'
        problem = assert_problem(http_request(agent, "POST", "/v1/members/join", body), 400)
        assert address in problem["detail"]


def test_join_error_names_unresolvable_host(agent: Agent) -> None:
    body = '{"addresses": ["127.0.0.1:9", "no-such-host.invalid"]}'
    problem = assert_problem(http_request(agent, "POST", "/v1/members/join", body), 400)
    assert problem["detail"].startswith("cannot resolve no-such-host.invalid: ")


def test_join_rejects_too_many_addresses_and_agent_stays_responsive(
    agent: Agent,
) -> None:
    """Joining 100,000 addresses would block the agent for minutes."""
    addresses = [f"127.0.{i // 250}.{i % 250}:9" for i in range(100_000)]
    assert_problem(
        http_request(agent, "POST", "/v1/members/join", json.dumps({"addresses": addresses})), 400
    )
    assert http_request(agent, "GET", "/healthz")[0] == 200


def test_rtt_requires_known_members(agent: Agent) -> None:
    assert http_request(agent, "GET", "/v1/rtt/solo")[2] == {"a": "solo", "b": "solo", "rtt": 0.0}
    assert http_request(agent, "GET", "/v1/rtt/solo/solo")[2]["rtt"] == 0.0
    assert (
        assert_problem(http_request(agent, "GET", "/v1/rtt/solo/x%2Fy"), 404)["detail"]
        == "there is no member 'x/y'"
    )


def test_rtt_without_estimate_is_not_found(agent: Agent) -> None:
    address = Address("127.0.0.1", 9)
    node = SimpleNamespace(
        name="a",
        rtt=lambda a, b: None,
        members=lambda: [Member(n, "", address, "alive", 0, {}, None) for n in "ab"],
    )
    request = Request({"type": "http", "path_params": {"a": "b"}})
    with pytest.raises(Problem, match="between 'b' and 'a' is not known yet"):
        trio.run(MemberRoutes(node).rtt, request)  # type: ignore[arg-type]


def test_tags_are_set_and_deleted(agent: Agent) -> None:
    before = http_request(agent, "GET", "/v1/tags")[2]["tags"]
    assert http_request(agent, "PUT", "/v1/tags", '{"zone": "a", "x/y": "1"}')[2] == {
        "tags": before | {"zone": "a", "x/y": "1"}
    }
    assert http_request(agent, "DELETE", "/v1/tags/x%2Fy")[2] == {"tags": before | {"zone": "a"}}
    assert_problem(http_request(agent, "DELETE", "/v1/tags/x%2Fy"), 404)
    for bad in ("[]", '{"zone": 1}', '{"": "a"}', '{"zone": "b", "k": "%s"}' % ("v" * 4096)):
        assert_problem(http_request(agent, "PUT", "/v1/tags", bad), 400)
    assert http_request(agent, "DELETE", "/v1/tags/zone")[2] == {"tags": before}


def test_force_leave_of_unknown_member_returns_404(agent: Agent) -> None:
    assert_problem(http_request(agent, "POST", "/v1/members/nobody/force-leave"), 404)
