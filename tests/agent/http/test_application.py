"""Tests for the health, status and fault routes, and for routing and origin checks."""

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

from coterie.agent.http.requests.problems import Problem, translate_errors
from coterie.agent.http.requests.routing import Router
from coterie.agent.server.application import AgentRoutes
from coterie.cli.demo.cluster import Agent
from coterie.gossip import Address, Member
from coterie.gossip.effects import Readiness
from coterie.node import Config
from coterie.node.concurrency.node_lock import ValueClosed
from tests.agent.http.calling import assert_problem, http_request, raw_exchange, request_value
from tests.agent.http.served import served
from tests.waiting import until


def test_status_reports_agent_identity_and_cluster_view(agent: Agent) -> None:
    status, _, content = http_request(agent, "GET", "/v1/status")
    assert status == 200
    assert content["name"] == "solo"
    assert content["address"] == agent.gossip
    assert content["http"] == agent.http
    assert content["phase"] == "running"
    assert content["members"] == {"alive": 1}
    assert content["quorum"].keys() == {"state", "present", "expected", "missing"}
    assert content["data"].keys() == {"memory", "memory_limit", "disk", "disk_limit"}
    assert set(content["statistics"]) >= {"datagrams_sent", "bytes_sent", "dropped"}
    assert content["digest"] == http_request(agent, "GET", "/v1/digest")[2]["digest"]


@pytest.mark.parametrize("target", ["/v1", "/v1/nothing", "/v1/status/", "/v1/sets/s/a/b"])
def test_unknown_path_returns_404(agent: Agent, target: str) -> None:
    assert_problem(http_request(agent, "GET", target), 404)


@pytest.mark.parametrize("line", ["GET /members", "POST /v1/counters/hits/increment"])
def test_unknown_path_names_the_list_of_routes(agent: Agent, line: str) -> None:
    detail = f"{line}: no such path; try: see /openapi.json for the routes"
    problem = assert_problem(http_request(agent, *line.split()), 404)
    assert problem == {
        "title": "Not Found",
        "status": 404,
        "detail": detail,
        "path": line.split()[1],
    }


def test_unsupported_method_returns_405(agent: Agent) -> None:
    assert_problem(http_request(agent, "DELETE", "/v1/status"), 405)


@pytest.mark.parametrize(
    ("target", "methods"),
    [
        ("/v1/status", "GET, HEAD"),
        ("/v1/tags", "GET, HEAD, PUT"),
        ("/v1/maps/m/key", "DELETE, GET, HEAD, PUT"),
        ("/v1/counters/c", "DELETE, GET, HEAD, POST"),
    ],
)
def test_405_response_lists_allowed_methods(agent: Agent, target: str, methods: str) -> None:
    response = raw_exchange(
        agent, f"PATCH {target} HTTP/1.1\nHost: localhost\nConnection: close\n\n"
    )
    assert f"\r\nallow: {methods}\r\n".lower() in response.lower()


def test_non_utf8_path_returns_400(agent: Agent) -> None:
    assert_problem(http_request(agent, "GET", "/v1/counters/%ff"), 400)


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
def test_cross_origin_request_is_rejected(agent: Agent, headers: dict[str, str]) -> None:
    assert_problem(http_request(agent, "GET", "/v1/status", headers=headers), 403)


@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "127.0.0.2:7848"},
        {"Host": "[::1]:7848"},
        {"Host": "LOCALHOST"},
        # The page was loaded through a tunnel.
        {"Host": "localhost:9000", "Origin": "http://localhost:9000"},
        {"Sec-Fetch-Site": "same-origin", "Sec-Fetch-Mode": "cors"},
        {"Sec-Fetch-Site": "none", "Sec-Fetch-Mode": "navigate"},
        # The user followed a link from a different site.
        {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Mode": "navigate"},
    ],
)
def test_local_clients_and_same_origin_pages_are_served(
    agent: Agent, headers: dict[str, str]
) -> None:
    assert http_request(agent, "GET", "/v1/status", headers=headers)[0] == 200


@pytest.mark.parametrize(
    ("request_", "status"),
    [
        ("GET /healthz HTTP/1.0\n\n", 200),
        ("GET http://localhost:7848/healthz HTTP/1.1\nHost: localhost\nConnection: close\n\n", 200),
        ("GET http://coterie.example/healthz HTTP/1.0\n\n", 403),
        ("GET http://coterie.example/healthz HTTP/1.0\nHost: localhost\n\n", 403),
    ],
)
def test_http10_and_absolute_form_requests_are_served_only_for_local_hosts(
    agent: Agent, request_: str, status: int
) -> None:
    assert raw_exchange(agent, request_).startswith(f"HTTP/1.1 {status} ")


@pytest.mark.parametrize("target", ["/v1/events", "/v1/monitor", "/v1/broadcasts", "/v1/maps/m"])
def test_head_response_ends_after_headers(agent: Agent, target: str) -> None:
    lines = f"HEAD {target} HTTP/1.1\nHost: localhost\n\n"
    last = "GET /healthz HTTP/1.1\nHost: localhost\nConnection: close\n\n"
    response = raw_exchange(agent, lines + last)
    assert response.count("HTTP/1.1 200 ") == 2
    assert response.endswith('{"status":"ok"}')


CURL_HEADERS = {"User-Agent": "curl/7.88.1"}


@pytest.mark.parametrize("method", ["GET", "PUT", "DELETE"])
@pytest.mark.parametrize("target", ["/v1/maps/dots/", "/v1/sets/dots/", "/v1/maps/", "/v1/sets/"])
def test_trailing_slash_from_normalizing_client_is_rejected(
    agent: Agent, method: str, target: str
) -> None:
    names = http_request(agent, "GET", "/v1/names")
    problem = assert_problem(http_request(agent, method, target, "{}", CURL_HEADERS), 400)
    assert "?key=" in problem["detail"]
    assert http_request(agent, "GET", "/v1/names") == names


@pytest.mark.parametrize("name", [".", "..", "", "a/b", "%2E"])
def test_names_and_keys_can_be_passed_in_query(agent: Agent, name: str) -> None:
    query = urlencode({"key": name})
    assert http_request(agent, "PUT", f"/v1/maps/queried?{query}", "1", CURL_HEADERS)[0] == 200
    assert request_value(agent, "GET", "/v1/maps/queried") == {name: 1}
    assert http_request(agent, "GET", f"/v1/maps/queried?{query}", None, CURL_HEADERS)[2] == {
        "value": 1
    }
    assert http_request(agent, "DELETE", f"/v1/maps/queried?{query}", None, CURL_HEADERS)[0] == 200
    query = urlencode({"name": name, "element": name})
    assert http_request(agent, "PUT", f"/v1/sets?{query}", None, CURL_HEADERS)[2] == {"value": name}
    assert http_request(agent, "DELETE", f"/v1/sets?{query}", None, CURL_HEADERS)[2] == {
        "value": None
    }


def test_name_consisting_of_dot_is_dropped_via_query(agent: Agent) -> None:
    for name in ("", "."):
        assert (
            http_request(agent, "PUT", f"/v1/sets?{urlencode({'name': name})}&element=x")[0] == 200
        )
    assert (
        "?name="
        in assert_problem(http_request(agent, "DELETE", "/v1/names/", None, CURL_HEADERS), 400)[
            "detail"
        ]
    )
    assert http_request(agent, "DELETE", "/v1/names?name=.", None, CURL_HEADERS)[2] == {
        "dropped": "."
    }
    assert http_request(agent, "GET", "/v1/sets?name=", None, CURL_HEADERS)[2] == {"value": ["x"]}
    assert http_request(agent, "DELETE", "/v1/names?name=", None, CURL_HEADERS)[2] == {
        "dropped": ""
    }


@pytest.mark.parametrize(
    ("method", "kind", "body"), [("DELETE", "sets", None), ("PUT", "maps", '{"a": 1}')]
)
def test_ambiguous_dot_path_does_not_modify_other_value(
    agent: Agent, method: str, kind: str, body: str | None
) -> None:
    # A normalizing client sends this path for /v1/sets/./another.
    target = f"/v1/{kind}/another"
    assert http_request(agent, "PUT", f"/v1/{kind}/another/x", "1", CURL_HEADERS)[0] == 200
    before = request_value(agent, "GET", target)
    assert http_request(agent, "PUT", f"/v1/{kind}?name=.&key=another", "1", CURL_HEADERS)[0] == 200
    assert (
        "?name="
        in assert_problem(http_request(agent, method, target, body, CURL_HEADERS), 400)["detail"]
    )
    assert request_value(agent, "GET", target) == before
    assert http_request(agent, method, f"/v1/{kind}?name=another", body, CURL_HEADERS)[0] == 200
    assert request_value(agent, "GET", target) != before
    assert http_request(agent, method, target, body)[0] == 200
    assert (
        http_request(agent, "DELETE", f"/v1/{kind}?name=.&key=another", None, CURL_HEADERS)[0]
        == 200
    )
    assert http_request(agent, method, target, body, CURL_HEADERS)[0] == 200


def test_agent_logs_when_it_becomes_ready(agent: Agent) -> None:
    until(lambda: http_request(agent, "GET", "/readyz")[0] == 200)
    until(lambda: " /readyz is 200: no other member answered\n" in agent.log.read_text())


def test_faults_route_accepts_only_valid_addresses(agent: Agent) -> None:
    body = '{"block": ["127.0.0.1:9"]}'
    assert http_request(agent, "PUT", "/v1/faults", body)[2] == {"block": ["127.0.0.1:9"]}
    assert http_request(agent, "PUT", "/v1/faults", '{"block": []}')[2] == {"block": []}
    assert_problem(http_request(agent, "PUT", "/v1/faults", '{"block": ["nonsense"]}'), 400)
    assert_problem(http_request(agent, "PUT", "/v1/faults", '{"block": [1]}'), 400)


READY = Readiness(ready=True, reason="")
SETTINGS = Config(name="a")


@dataclass
class StubNode:
    """The subset of `Node` that the readiness and fault routes use."""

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


async def test_readyz_follows_node_readiness_and_reports_reason():
    node = StubNode(readiness=Readiness(ready=False, reason="b has not answered yet"))
    with pytest.raises(Problem, match="b has not answered yet"):
        await routes(node).readyz(Request({"type": "http"}))
    node.readiness = READY
    assert await readiness(routes(node)) == 200


async def test_leaving_node_is_not_ready(autojump_clock: trio.testing.MockClock) -> None:
    assert await readiness(routes(StubNode(phase="leaving"))) == 503


async def test_fault_injection_is_disabled_by_default(
    autojump_clock: trio.testing.MockClock,
) -> None:
    with pytest.raises(Problem) as caught:
        await routes(StubNode()).faults(Request({"type": "http"}))
    assert caught.value.status == 403


async def test_write_to_leaving_node_returns_503():
    async def write(_):
        with translate_errors():
            raise ValueClosed("this member has left the cluster")

    async def send(message):
        sent.append(message)

    sent = []
    scope = {"type": "http", "method": "PUT", "path": "/write", "headers": [], "query_string": b""}
    await Router([Route("/write", write, methods=["PUT"])])(scope, None, send)
    assert sent[0]["status"] == 503


def test_request_smuggled_behind_conflicting_lengths_is_not_served(agent: Agent) -> None:
    lengths = "Content-Length: 5\nTransfer-Encoding: chunked\n\n0\n\n"
    following = "GET /v1/digest HTTP/1.1\nHost: localhost\nConnection: close\n\n"
    request = f"GET /healthz HTTP/1.1\nHost: localhost\n{lengths}{following}"
    response = raw_exchange(agent, request)
    assert response.startswith("HTTP/1.1 400")
    assert response.count("HTTP/1.1") == 1, "the second request must not get a response"


async def test_every_stream_ends_when_node_leaves():
    """A stream that stayed open would delay shutdown by a second and then be cut off."""

    def read_stream(address, path, all_started):
        with closing(HTTPConnection(address, timeout=20)) as connection:
            connection.request("GET", path)
            with connection.getresponse() as response:
                assert response.status == 200, path
                response.readline()
                all_started.wait(20)
                # This raises IncompleteRead if the stream is cut off instead of ended.
                response.read()

    async with served() as address, trio.open_nursery() as nursery:
        agent = SimpleNamespace(http=f"http://{address}")
        paths = (await trio.to_thread.run_sync(http_request, agent, "GET", "/openapi.json"))[2][
            "paths"
        ]
        kinds = {
            path: list(methods["get"]["responses"]["200"]["content"])
            for path, methods in paths.items()
            if "get" in methods
        }
        streams = [
            path.format(name="a", topic="a") + "?watch=true" * (len(media_types) > 1)
            for path, media_types in kinds.items()
            if "text/event-stream" in media_types
        ]
        assert len(streams) >= 8
        all_started = Barrier(len(streams) + 1)
        for path in streams:
            nursery.start_soon(trio.to_thread.run_sync, read_stream, address, path, all_started)
        await trio.to_thread.run_sync(all_started.wait, 20)
        assert (await trio.to_thread.run_sync(http_request, agent, "POST", "/v1/leave"))[0] == 200
