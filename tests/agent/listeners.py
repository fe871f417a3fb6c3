"""Runs an in-process agent with DNS and Consul API listeners for tests."""

import json
from contextlib import asynccontextmanager, suppress
from typing import Any, NamedTuple
from urllib.error import URLError
from urllib.request import Request

import trio

from coterie import Config, Node
from coterie.agent.access.certificates import Certificates
from coterie.agent.consul.blocking_queries import ChangeTracker
from coterie.agent.discovery_listeners import open_discovery_listeners
from tests.urls import urlopen


class Reply(NamedTuple):
    """An HTTP response."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def value(self) -> Any:
        """The decoded JSON body. The status must be 200."""
        assert self.status == 200, self
        return json.loads(self.body)

    @property
    def index(self) -> int:
        """The blocking-query index of the response."""
        return int(self.headers["x-consul-index"])


class DiscoveryAgent:
    """A node, the addresses of its discovery listeners, and a minimal Consul client."""

    def __init__(self, node, interfaces):
        self.node = node
        self.dns = interfaces.dns_address
        self.consul = interfaces.consul_address

    async def http_request(self, method, path, body="", headers=None):
        """Send a request on a new connection."""
        async with await trio.open_tcp_stream(*self.consul) as stream:
            return await self.request_on(stream, method, path, body, headers)

    async def request_on(self, stream, method, path, body="", headers=None):
        """Send a request on the open connection `stream`."""
        data = body if isinstance(body, bytes) else body.encode()
        lines = [f"{method} /v1/{path} HTTP/1.1", *map(": ".join, (headers or {}).items())]
        if not any(line.lower().startswith("host:") for line in lines):
            lines.append("Host: localhost")
        lines.append(f"Content-Length: {len(data)}")
        await stream.send_all("\r\n".join([*lines, "", ""]).encode() + data)
        return await read_response(stream, head_only=method == "HEAD")

    async def get(self, path):
        """Send a GET that must succeed and return the decoded body."""
        return (await self.http_request("GET", path)).value

    async def put(self, path, body=None):
        """Send a PUT that must succeed."""
        reply = await self.http_request("PUT", path, "" if body is None else json.dumps(body))
        assert reply.status == 200, reply


async def read_response(stream, *, head_only=False):
    """Read the next response from `stream`."""
    data = b""
    while b"\r\n\r\n" not in data:
        data += await receive_more(stream)
    head, _, body = data.partition(b"\r\n\r\n")
    first, *lines = head.decode().split("\r\n")
    headers = {name.lower(): text for name, text in (line.split(": ", 1) for line in lines)}
    while not head_only and len(body) < int(headers["content-length"]):
        body += await receive_more(stream)
    return Reply(int(first.split()[1]), headers, body)


async def count_blocked_queries():
    """Return the number of tasks that are blocked in `ChangeTracker.wait`."""
    found, nurseries = 0, [trio.lowlevel.current_root_task()]
    while nurseries:
        task = nurseries.pop()
        for nursery in task.child_nurseries:
            nurseries += nursery.child_tasks
        coroutine = task.coro
        while coroutine is not None and hasattr(coroutine, "cr_await"):
            found += coroutine.cr_code is ChangeTracker.wait.__code__
            coroutine = coroutine.cr_await
    return found


async def receive_more(stream):
    data = await stream.receive_some()
    assert data, "the connection was closed before the answer was complete"
    return data


@asynccontextmanager
async def discovery_agent(**settings):
    """Run a node that serves DNS and the Consul API on free ports."""
    defaults = {"name": "a", "bind": "127.0.0.1:0", "profile": "local"}
    config = Config(**defaults | {"dns": "127.0.0.1:0", "consul": "127.0.0.1:0"} | settings)
    certificates = None
    if config.http_cert is not None:
        certificates = Certificates(config.http_cert, config.http_key, config.http_client_ca)
    with open_discovery_listeners(config) as interfaces:
        async with Node(config) as node, trio.open_nursery() as nursery:
            nursery.start_soon(interfaces.serve, node, certificates)
            yield DiscoveryAgent(node, interfaces)
            nursery.cancel_scope.cancel()


def get(url, method="GET", body=None):
    """Return the response body from `url`, or None if the request fails."""
    with suppress(URLError, TimeoutError, ConnectionError):
        data = None if body is None else json.dumps(body).encode()
        with urlopen(Request(url, data, method=method), timeout=30) as response:
            return response.read().decode()
    return None
