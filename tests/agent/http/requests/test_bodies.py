"""Tests for request and response bodies: size limits, JSON parsing and JSON encoding."""

import json
import math
import socket

import pytest

from coterie.agent.http.requests.bodies import to_json_key, to_json_value
from coterie.cli.demo.cluster import Agent
from tests.agent.http.calling import assert_problem, http_request, raw_exchange, request_value
from tests.waiting import until


def test_agent_without_seeds_is_ready(agent: Agent) -> None:
    assert http_request(agent, "GET", "/healthz")[0] == 200
    until(lambda: "/readyz is 200" in agent.log.read_text())
    assert http_request(agent, "GET", "/readyz")[0] == 200


def test_truncated_body_changes_nothing(agent: Agent) -> None:
    host, port = agent.http.removeprefix("http://").split(":")
    until(lambda: "/readyz is 200" in agent.log.read_text())
    before = len(agent.log.read_text())
    with socket.create_connection((host, int(port))) as connection:
        head = "PUT /v1/maps/cut-off/key HTTP/1.1\r\nHost: localhost\r\nContent-Length: 3\r\n\r\n"
        connection.sendall(head.encode() + b"1")
        connection.shutdown(socket.SHUT_WR)
        while connection.recv(65536):
            pass
    assert request_value(agent, "GET", "/v1/maps/cut-off") == {}
    assert agent.log.read_text()[before:] == ""


def test_oversized_body_returns_413(agent: Agent) -> None:
    problem = assert_problem(http_request(agent, "PUT", "/v1/maps/large/x", b" " * 5_000_000), 413)
    assert problem["title"] == "Content Too Large"


def test_expect_continue_request_is_rejected_before_body_is_sent(agent: Agent) -> None:
    """Check that the agent sends no `100 Continue` and closes the connection."""
    head = "PUT /v1/maps/large/x HTTP/1.1\nHost: {}\nExpect: 100-continue\nContent-Length: {}\n\n"
    for host, length, status in (("localhost", 5_000_000, 413), ("coterie.example", 3, 403)):
        response = raw_exchange(agent, head.format(host, length))
        assert response.startswith(f"HTTP/1.1 {status} ")
        assert "connection: close" in response


def test_error_response_reaches_client_that_sends_large_body(agent: Agent) -> None:
    """Unless the agent drains the body first, about half of these requests get a broken pipe."""
    request_value(agent, "POST", "/v1/counters/refuses", '{"increment": 1}')
    body = json.dumps("x" * 3_000_000)
    for _ in range(5):
        assert_problem(http_request(agent, "PUT", "/v1/maps/refuses/key", body), 409)
        assert_problem(http_request(agent, "PUT", "/v1/nothing", body), 404)
        assert_problem(http_request(agent, "PUT", "/v1/status", body), 405)
        assert_problem(
            http_request(agent, "PUT", "/v1/maps/m/key", body, {"Host": "coterie.example"}), 403
        )


def test_integral_float_is_accepted_as_integer(agent: Agent) -> None:
    assert request_value(agent, "POST", "/v1/counters/whole", '{"increment": 1.0}') == 1
    assert request_value(agent, "POST", "/v1/counters/whole", '{"increment": 2e1}') == 21
    assert_problem(http_request(agent, "POST", "/v1/counters/whole", '{"increment": 1e300}'), 400)


def test_bytes_and_non_finite_floats_are_encoded_as_json() -> None:
    assert to_json_value({"a": (b"\x00", math.inf), b"\xff": math.nan}) == {
        "a": [{"base64": "AA==", "$coterie": True}, {"float": "inf", "$coterie": True}],
        "base64:/w==": {"float": "nan", "$coterie": True},
    }
    assert to_json_key("text") == "text"


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 400),
        ({"Content-Type": "application/x-www-form-urlencoded"}, 400),
        ({"Content-Type": "application/merge-patch+json; charset=utf-8"}, 400),
        ({"Content-Type": "application/xml"}, 415),
        ({"Content-Type": "application/json", "Content-Encoding": "gzip"}, 415),
    ],
)
def test_content_headers_matter_only_for_invalid_json(agent, headers, status):
    assert http_request(agent, "PUT", "/v1/registers/named", '{"a": 1}', headers)[0] == 200
    assert_problem(http_request(agent, "PUT", "/v1/registers/named", "<a/>", headers), status)
