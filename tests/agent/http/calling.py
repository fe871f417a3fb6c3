"""Helpers that send HTTP requests to an agent and check the responses."""

import http.client
import json
import socket
from typing import Any

import pytest

from coterie.cli.demo.cluster import Agent

Reply = tuple[int, str, Any]


def http_request(
    agent: Agent,
    method: str,
    target: str,
    body: bytes | str | None = None,
    headers: dict[str, str] | None = None,
) -> Reply:
    """Send a request on a new connection, and return the status, content type and parsed body."""
    connection = http.client.HTTPConnection(agent.http.removeprefix("http://"), timeout=30)
    try:
        connection.request(method, target, body, headers or {})
        response = connection.getresponse()
        text = response.read()
        content = json.loads(text, parse_constant=pytest.fail) if text else None
        return response.status, response.headers["content-type"], content
    finally:
        connection.close()


def request_value(agent: Agent, method: str, target: str, body: bytes | str | None = None) -> Any:
    """Send a request, assert that the status is 200, and return the `value` field."""
    status, kind, content = http_request(agent, method, target, body)
    assert (status, kind) == (200, "application/json"), content
    return content["value"]


def assert_problem(reply: Reply, status: int) -> dict[str, Any]:
    """Assert that `reply` is an RFC 9457 problem with `status`, and return its body."""
    assert reply[0] == status, reply
    assert reply[1] == "application/problem+json"
    problem = reply[2]
    assert isinstance(problem, dict)
    assert problem["status"] == status
    assert problem["title"]
    assert problem["detail"]
    return problem


def raw_exchange(agent: Agent, request: str) -> str:
    """Send `request` with CRLF line endings, and return all output until the connection closes."""
    host, port = agent.http.removeprefix("http://").split(":")
    with socket.create_connection((host, int(port)), timeout=30) as connection:
        connection.sendall(request.replace("\n", "\r\n").encode())
        text = b""
        while data := connection.recv(65536):
            text += data
    return text.decode()
