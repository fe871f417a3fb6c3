"""Repeated invalid requests must not change data, leak resources or disturb the cluster."""

import os
import socket
import time
from contextlib import ExitStack, suppress
from itertools import cycle
from pathlib import Path

import pytest

from coterie.bench.agents import memory_mib
from tests.agent.http.calling import assert_problem, http_request
from tests.marks import linux_only
from tests.waiting import until

HUGE = b"x" * (4 * 1024 * 1024 + 1)

BODIES = [b"", b"\xff", b"{", b"[]", b"{}", b"0.5", b'"text"', b"[" * 100_000, b'{"a":' * 100_000]

CROSS_ORIGIN_HEADERS = [
    {"Origin": "http://localhost:3000"},
    {"Origin": "null"},
    {"Host": "coterie.example"},
    {"Sec-Fetch-Site": "cross-site"},
]


def connect(agent):
    host, port = agent.http.removeprefix("http://").split(":")
    return socket.create_connection((host, int(port)), timeout=30)


def send_raw(agent, *parts, half_close=False):
    """Send `parts` and return the first reply. `half_close` shuts down the sending side first."""
    # The agent may close the connection before all parts are sent.
    with connect(agent) as connection, suppress(OSError):
        for part in parts:
            connection.sendall(part)
        if half_close:
            connection.shutdown(socket.SHUT_WR)
        return connection.recv(65536)
    return b""


def operations_with_body(document):
    """Yield the method and target of each operation with a body, using "misused" for all names."""
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            if "requestBody" in operation and not path.startswith("/v1/presence"):
                target = path
                for parameter in operation["parameters"]:
                    target = target.replace(f"{{{parameter['name']}}}", "misused")
                yield method.upper(), target


def misuse(agent, operations):
    """Send one round of every kind of invalid or abandoned request."""
    for method, target in operations:
        for body in BODIES:
            if not _is_valid_body(target, body):
                assert 400 <= http_request(agent, method, target, body)[0] < 500, (
                    method,
                    target,
                    body,
                )
        for page in CROSS_ORIGIN_HEADERS:
            assert_problem(http_request(agent, method, target, "1", page), 403)
    assert_problem(http_request(agent, "PUT", "/v1/maps/misused/key", HUGE), 413)
    assert_problem(http_request(agent, "PUT", "/v1/maps/misused/%ff", "1"), 400)
    head = b"PUT /v1/maps/misused/key HTTP/1.1\r\nHost: localhost\r\n"
    assert b" 400 " in send_raw(agent, b"\x00\x01 nonsense\r\n\r\n")
    assert b" 400 " in send_raw(agent, head + b"Content-Length: many\r\n\r\n")
    assert b" 431 " in send_raw(agent, head + b"X: " + b"x" * 100_000)
    assert b" 200 " in send_raw(
        agent, b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n", half_close=True
    )
    send_raw(agent, head + b"Content-Length: 100\r\n\r\n", b"12", half_close=True)
    send_raw(agent, head + b"Transfer-Encoding: chunked\r\n\r\nzz\r\n")
    with ExitStack() as stack:
        for target in [b"events", b"monitor", b"broadcasts", b"presence/misused?watch=true"] * 25:
            watcher = stack.enter_context(connect(agent))
            watcher.sendall(b"GET /v1/%s HTTP/1.1\r\nHost: localhost\r\n\r\n" % target)
            assert b" 200 " in watcher.recv(4096)
        # This client stalls in the middle of its body and then disconnects.
        slow = stack.enter_context(connect(agent))
        slow.sendall(head + b"Content-Length: 100\r\n\r\n1")
        assert http_request(agent, "GET", "/healthz")[0] == 200


def _is_valid_body(target, body):
    """Return whether `body` may be valid for `target`. Registers, for example, accept any JSON."""
    is_json = body in (b"[]", b"{}", b"0.5", b'"text"')
    takes_any = "registers" in target or "/misused/misused" in target
    return is_json and (takes_any or body in (b"[]", b"{}"))


def count_fds(agent):
    return len(os.listdir(f"/proc/{agent.pid}/fd"))


@pytest.mark.parametrize(
    "seconds", [0, pytest.param(600, marks=[pytest.mark.long, pytest.mark.timeout(900)])]
)
@linux_only
def test_misuse_changes_no_data_and_leaks_no_resources(agents, seconds):
    agent, other = agents
    operations = [*operations_with_body(http_request(agent, "GET", "/openapi.json")[2])]
    assert len(operations) > 15
    # Warm up, so that lazy imports do not count as memory growth.
    misuse(agent, operations)
    digest, open_files = http_request(agent, "GET", "/v1/digest")[2], count_fds(agent)
    memory = memory_mib(agent.pid)
    deadline = time.monotonic() + seconds
    for _ in cycle([None]):
        misuse(agent, operations)
        if time.monotonic() >= deadline:
            break
    assert http_request(agent, "GET", "/v1/digest")[2] == digest
    until(lambda: count_fds(agent) <= open_files)
    assert memory_mib(agent.pid) < memory + 8
    for each in agent, other:
        members = http_request(each, "GET", "/v1/members")[2]["members"]
        assert [member["state"] for member in members] == ["alive", "alive"]
        why = http_request(each, "GET", f"/v1/members/{agent.name}/why")[2]
        assert why["cases"] == [], "the agent must never have been suspected"
    assert "Traceback" not in Path(agent.log).read_text()
