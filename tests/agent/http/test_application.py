"""The agent's own routes: health, status, faults; and requests that no route answers."""

from contextlib import closing
from dataclasses import dataclass
from http.client import HTTPConnection
from threading import Barrier
from types import SimpleNamespace
from urllib.parse import urlencode

import pytest
import trio
import trio.testing
from starlette.requests import Request
from starlette.routing import Route

from coterie.agent.http.requests.problems import Problem, refusals
from coterie.agent.http.requests.routing import Routing
from coterie.agent.server.application import AgentRoutes
from coterie.cli.demo.cluster import Agent
from coterie.gossip import Address, Member
from coterie.gossip.effects import Readiness
from coterie.node import Config
from coterie.node.node_lock import ValueClosed
from tests.agent.http.requests import ask, refused, told, value
from tests.agent.http.served import served
from tests.node.waiting import until


def test_the_status_says_who_the_agent_is(agent: Agent) -> None:
    status, _, content = ask(agent, "GET", "/v1/status")
    assert status == 200
    assert content["name"] == "solo"
    assert content["address"] == agent.gossip
    assert content["http"] == agent.http
    assert content["phase"] == "running"
    assert content["members"] == {"alive": 1}
    assert content["quorum"].keys() == {"state", "present", "expected", "missing"}
    assert content["data"].keys() == {"memory", "memory_limit", "disk", "disk_limit"}
    assert set(content["statistics"]) >= {"datagrams_sent", "bytes_sent", "dropped"}
    assert content["digest"] == ask(agent, "GET", "/v1/digest")[2]["digest"]


@pytest.mark.parametrize("target", ["/v1", "/v1/nothing", "/v1/status/", "/v1/sets/s/a/b"])
def test_an_unknown_path_is_a_problem(agent: Agent, target: str) -> None:
    refused(ask(agent, "GET", target), 404)


def test_a_wrong_method_is_a_problem(agent: Agent) -> None:
    refused(ask(agent, "DELETE", "/v1/status"), 405)


@pytest.mark.parametrize(
    ("target", "methods"),
    [
        ("/v1/status", "GET, HEAD"),
        ("/v1/tags", "GET, HEAD, PUT"),
        ("/v1/maps/m/key", "DELETE, GET, HEAD, PUT"),
        ("/v1/counters/c", "DELETE, GET, HEAD, POST"),
    ],
)
def test_a_wrong_method_is_told_the_right_ones(agent: Agent, target: str, methods: str) -> None:
    answer = told(agent, f"PATCH {target} HTTP/1.1\nHost: localhost\nConnection: close\n\n")
    assert f"\r\nallow: {methods}\r\n".lower() in answer.lower()


def test_a_path_that_is_not_utf_8_is_a_problem(agent: Agent) -> None:
    refused(ask(agent, "GET", "/v1/counters/%ff"), 400)


@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "coterie.example"},
        {"Host": "localhost.example"},
        {"Host": "[::1"},
        {"Origin": "http://coterie.example"},
        {"Origin": "http://localhost:3000"},
        {"Origin": "http://localhost"},
        {"Origin": "null"},
        {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "no-cors"},
        {"Sec-Fetch-Site": "same-site", "Sec-Fetch-Mode": "cors"},
    ],
)
def test_a_web_page_elsewhere_is_not_answered(agent: Agent, headers: dict[str, str]) -> None:
    refused(ask(agent, "GET", "/v1/status", headers=headers), 403)


@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "127.0.0.2:7848"},
        {"Host": "[::1]:7848"},
        {"Host": "LOCALHOST"},
        {"Host": "localhost:9000", "Origin": "http://localhost:9000"},  # through a tunnel
        {"Sec-Fetch-Site": "same-origin", "Sec-Fetch-Mode": "cors"},
        {"Sec-Fetch-Site": "none", "Sec-Fetch-Mode": "navigate"},
        {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"},  # a link that was followed
    ],
)
def test_programs_and_pages_of_this_machine_are_answered(
    agent: Agent, headers: dict[str, str]
) -> None:
    assert ask(agent, "GET", "/v1/status", headers=headers)[0] == 200


@pytest.mark.parametrize(
    ("request_", "status"),
    [
        ("GET /healthz HTTP/1.0\n\n", 200),
        ("GET http://localhost:7848/healthz HTTP/1.1\nHost: localhost\nConnection: close\n\n", 200),
        ("GET http://coterie.example/healthz HTTP/1.0\n\n", 403),
        ("GET http://coterie.example/healthz HTTP/1.0\nHost: localhost\n\n", 403),
    ],
)
def test_load_balancers_and_proxies_are_answered(agent: Agent, request_: str, status: int) -> None:
    assert told(agent, request_).startswith(f"HTTP/1.1 {status} ")


@pytest.mark.parametrize("target", ["/v1/events", "/v1/monitor", "/v1/broadcasts", "/v1/maps/m"])
def test_the_head_of_an_answer_is_its_end(agent: Agent, target: str) -> None:
    lines = f"HEAD {target} HTTP/1.1\nHost: localhost\n\n"
    last = "GET /healthz HTTP/1.1\nHost: localhost\nConnection: close\n\n"
    answer = told(agent, lines + last)
    assert answer.count("HTTP/1.1 200 ") == 2
    assert answer.endswith('{"status":"ok"}')


TYPED = {"User-Agent": "curl/7.88.1"}


@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE"])
@pytest.mark.parametrize("target", ["/v1/maps/dots/", "/v1/sets/dots/", "/v1/maps/", "/v1/sets/"])
def test_a_path_that_may_have_ended_in_dots_is_refused(
    agent: Agent, method: str, target: str
) -> None:
    names = ask(agent, "GET", "/v1/names")
    problem = refused(ask(agent, method, target, "{}", TYPED), 400)
    assert "?key=" in problem["detail"]
    assert ask(agent, "GET", "/v1/names") == names


@pytest.mark.parametrize("name", [".", "..", "", "a/b", "%2E"])
def test_names_and_keys_may_be_in_the_query(agent: Agent, name: str) -> None:
    query = urlencode({"key": name})
    assert ask(agent, "PUT", f"/v1/maps/queried?{query}", "1", TYPED)[0] == 200
    assert value(agent, "GET", "/v1/maps/queried") == {name: 1}
    assert ask(agent, "GET", f"/v1/maps/queried?{query}", None, TYPED)[2] == {"value": 1}
    assert ask(agent, "DELETE", f"/v1/maps/queried?{query}", None, TYPED)[0] == 200
    query = urlencode({"name": name, "element": name})
    assert ask(agent, "PUT", f"/v1/sets?{query}", None, TYPED)[2] == {"value": [name]}
    assert ask(agent, "DELETE", f"/v1/sets?{query}", None, TYPED)[2] == {"value": []}


def test_the_name_of_a_dot_is_dropped_by_the_query(agent: Agent) -> None:
    for name in ("", "."):
        assert ask(agent, "PUT", f"/v1/sets?{urlencode({'name': name})}&element=x")[0] == 200
    assert "?name=" in refused(ask(agent, "DELETE", "/v1/names/", None, TYPED), 400)["detail"]
    assert ask(agent, "DELETE", "/v1/names?name=.", None, TYPED)[2] == {"dropped": "."}
    assert ask(agent, "GET", "/v1/sets?name=", None, TYPED)[2] == {"value": ["x"]}
    assert ask(agent, "DELETE", "/v1/names?name=", None, TYPED)[2] == {"dropped": ""}


@pytest.mark.parametrize(
    ("method", "kind", "body"), [("DELETE", "sets", None), ("PUT", "maps", '{"a": 1}')]
)
def test_what_may_be_meant_for_the_name_of_a_dot_changes_no_other_one(
    agent: Agent, method: str, kind: str, body: str | None
) -> None:
    target = f"/v1/{kind}/another"  # sent for /v1/sets/./another
    assert ask(agent, "PUT", f"/v1/{kind}/another/x", "1", TYPED)[0] == 200
    before = value(agent, "GET", target)
    assert ask(agent, "PUT", f"/v1/{kind}?name=.&key=another", "1", TYPED)[0] == 200
    assert "?name=" in refused(ask(agent, method, target, body, TYPED), 400)["detail"]
    assert value(agent, "GET", target) == before
    assert ask(agent, method, f"/v1/{kind}?name=another", body, TYPED)[0] == 200
    assert value(agent, "GET", target) != before
    assert ask(agent, method, target, body)[0] == 200
    assert ask(agent, "DELETE", f"/v1/{kind}?name=.&key=another", None, TYPED)[0] == 200
    assert ask(agent, method, target, body, TYPED)[0] == 200


def test_the_log_says_when_the_agent_is_ready_for_traffic(agent: Agent) -> None:
    until(lambda: ask(agent, "GET", "/readyz")[0] == 200)
    until(lambda: " /readyz is 200: no other member answered\n" in agent.log.read_text())


def test_faults_are_addresses(agent: Agent) -> None:
    body = '{"block": ["127.0.0.1:9"]}'
    assert ask(agent, "PUT", "/v1/faults", body)[2] == {"block": ["127.0.0.1:9"]}
    assert ask(agent, "PUT", "/v1/faults", '{"block": []}')[2] == {"block": []}
    refused(ask(agent, "PUT", "/v1/faults", '{"block": ["nonsense"]}'), 400)
    refused(ask(agent, "PUT", "/v1/faults", '{"block": [1]}'), 400)


READY = Readiness(ready=True, reason="")
SETTINGS = Config(name="a")


@dataclass
class StubNode:
    """As much of a node as readiness looks at."""

    phase: str = "running"
    name: str = "a"
    others: tuple[str, ...] = ()
    readiness: Readiness = READY
    config: Config = SETTINGS

    def members(self) -> list[Member]:
        names = (self.name, *self.others)
        return [Member(n, n, Address("127.0.0.1", 1), "alive", 0, {}, None) for n in names]


def routes(node: StubNode) -> AgentRoutes:
    return AgentRoutes(node, "", lambda: None)  # type: ignore[arg-type]


async def readiness(agent: AgentRoutes) -> int:
    try:
        return (await agent.readyz(Request({"type": "http"}))).status_code
    except Problem as problem:
        return problem.status


async def test_a_node_is_ready_when_its_members_say_so_and_says_what_is_missing():
    node = StubNode(readiness=Readiness(ready=False, reason="b has not answered yet"))
    with pytest.raises(Problem, match="b has not answered yet"):
        await routes(node).readyz(Request({"type": "http"}))
    node.readiness = READY
    assert await readiness(routes(node)) == 200


async def test_a_node_that_leaves_is_not_ready(autojump_clock: trio.testing.MockClock) -> None:
    assert await readiness(routes(StubNode(phase="leaving"))) == 503


async def test_faults_are_off_by_default(autojump_clock: trio.testing.MockClock) -> None:
    with pytest.raises(Problem) as caught:
        await routes(StubNode()).faults(Request({"type": "http"}))
    assert caught.value.status == 403


async def test_a_write_while_the_node_leaves_is_for_another_agent():
    async def write(_):
        with refusals():
            raise ValueClosed("this member has left the cluster")

    async def send(message):
        sent.append(message)

    sent = []
    scope = {"type": "http", "method": "PUT", "path": "/write", "headers": [], "query_string": b""}
    await Routing([Route("/write", write, methods=["PUT"])])(scope, None, send)
    assert sent[0]["status"] == 503


def test_what_seems_to_follow_a_request_with_two_lengths_is_not_answered(agent: Agent) -> None:
    lengths = "Content-Length: 5\nTransfer-Encoding: chunked\n\n0\n\n"
    following = "GET /v1/digest HTTP/1.1\nHost: localhost\nConnection: close\n\n"
    request = f"GET /healthz HTTP/1.1\nHost: localhost\n{lengths}{following}"
    answer = told(agent, request)
    assert answer.startswith("HTTP/1.1 400")
    assert answer.count("HTTP/1.1") == 2, "the second is in the text"


async def test_every_stream_ends_when_the_node_leaves():
    """One that does not breaks off a second later, and keeps the agent for so long."""

    def hear(place, path, all_have_begun):
        with closing(HTTPConnection(place, timeout=20)) as connection:
            connection.request("GET", path)
            with connection.getresponse() as response:
                assert response.status == 200, path
                response.readline()
                all_have_begun.wait(20)
                response.read()  # an IncompleteRead is an error

    async with served() as place, trio.open_nursery() as nursery:
        agent = SimpleNamespace(http=f"http://{place}")
        paths = (await trio.to_thread.run_sync(ask, agent, "GET", "/openapi.json"))[2]["paths"]
        kinds = {
            path: list(methods["get"]["responses"]["200"]["content"])
            for path, methods in paths.items()
            if "get" in methods
        }
        streams = [
            path.format(name="a", topic="a") + "?watch=true" * (len(answered) > 1)
            for path, answered in kinds.items()
            if "text/event-stream" in answered
        ]
        assert len(streams) >= 8
        all_have_begun = Barrier(len(streams) + 1)
        for path in streams:
            nursery.start_soon(trio.to_thread.run_sync, hear, place, path, all_have_begun)
        await trio.to_thread.run_sync(all_have_begun.wait, 20)
        assert (await trio.to_thread.run_sync(ask, agent, "POST", "/v1/leave"))[0] == 200
