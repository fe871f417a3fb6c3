"""An agent's two doors, DNS and Consul's interface, within the process of a test."""

import json
from contextlib import asynccontextmanager
from typing import Any, NamedTuple

import trio

from coterie import Config, Node
from coterie.agent.access.certificates import Certificates
from coterie.agent.consul.blocking_queries import Changes
from coterie.agent.discovery_listeners import opened


class Reply(NamedTuple):
    """An answer over HTTP."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def value(self) -> Any:
        """What is in the body."""
        assert self.status == 200, self
        return json.loads(self.body)

    @property
    def index(self) -> int:
        """The index of the answer."""
        return int(self.headers["x-consul-index"])


class Doors:
    """A node, and where its doors are."""

    def __init__(self, node, interfaces):
        self.node = node
        self.dns = interfaces.dns_address
        self.consul = interfaces.consul_address

    async def ask(self, method, path, body="", headers=None):
        """One request on a connection of its own."""
        async with await trio.open_tcp_stream(*self.consul) as stream:
            return await self.ask_on(stream, method, path, body, headers)

    async def ask_on(self, stream, method, path, body="", headers=None):
        """One request on an open connection."""
        data = body if isinstance(body, bytes) else body.encode()
        lines = [f"{method} /v1/{path} HTTP/1.1", *map(": ".join, (headers or {}).items())]
        if not any(line.lower().startswith("host:") for line in lines):
            lines.append("Host: localhost")
        lines.append(f"Content-Length: {len(data)}")
        await stream.send_all("\r\n".join([*lines, "", ""]).encode() + data)
        return await received(stream, head_only=method == "HEAD")

    async def get(self, path):
        """The value of an answer that has to be 200."""
        return (await self.ask("GET", path)).value

    async def put(self, path, body=None):
        """A write that has to succeed."""
        reply = await self.ask("PUT", path, "" if body is None else json.dumps(body))
        assert reply.status == 200, reply


async def received(stream, *, head_only=False):
    """The next answer on a connection."""
    data = b""
    while b"\r\n\r\n" not in data:
        data += await some(stream)
    head, _, body = data.partition(b"\r\n\r\n")
    first, *lines = head.decode().split("\r\n")
    headers = {name.lower(): text for name, text in (line.split(": ", 1) for line in lines)}
    while not head_only and len(body) < int(headers["content-length"]):
        body += await some(stream)
    return Reply(int(first.split()[1]), headers, body)


async def until(holds, seconds=20.0):
    """Return when an answer holds, and fail when it does not in time."""
    with trio.fail_after(seconds):
        while not await holds():  # noqa: ASYNC110  # it comes from real sockets
            await trio.sleep(0.01)


async def parked():
    """The number of tasks that wait for a change for a client."""
    found, nurseries = 0, [trio.lowlevel.current_root_task()]
    while nurseries:
        task = nurseries.pop()
        for nursery in task.child_nurseries:
            nurseries += nursery.child_tasks
        coroutine = task.coro
        while coroutine is not None and hasattr(coroutine, "cr_await"):
            found += coroutine.cr_code is Changes.wait.__code__
            coroutine = coroutine.cr_await
    return found


async def some(stream):
    """More of an answer."""
    data = await stream.receive_some()
    assert data, "the connection was closed before the answer was complete"
    return data


@asynccontextmanager
async def doors(**settings):
    """A node that answers at free ports."""
    defaults = {"name": "a", "bind": "127.0.0.1:0", "profile": "local"}
    config = Config(**defaults | {"dns": "127.0.0.1:0", "consul": "127.0.0.1:0"} | settings)
    certificates = None
    if config.http_cert is not None:
        certificates = Certificates(config.http_cert, config.http_key, config.http_client_ca)
    with opened(config) as interfaces:
        async with Node(config) as node, trio.open_nursery() as nursery:
            nursery.start_soon(interfaces.serve, node, certificates)
            yield Doors(node, interfaces)
            nursery.cancel_scope.cancel()
