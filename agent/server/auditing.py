"""The audit log over HTTP: the requests that go into it, and the question who changed something.

Only an agent with an audit log imports `agent/auditing/log.py`, and does so when it starts.
"""

from __future__ import annotations

import socket
import struct
import sys
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any

import trio
from starlette.requests import Request
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from coterie.agent.http.operations import TYPES
from coterie.agent.http.requests.bodies import answer, number, once, parse_json
from coterie.agent.http.requests.problems import Problem
from coterie.agent.http.requests.routing import USER, Resource, route, who
from coterie.agent.http.requests.schemas import COUNT, described, fields, listed
from coterie.node.node import Node

if TYPE_CHECKING:
    from coterie.agent.auditing.log import Audit


READS = ("GET", "HEAD", "OPTIONS")

UNNOTED = ("limit",)
"""What is used so often that a line for each use would hide all others."""

WORDS = {
    **{
        ("POST", data.path): operation.name
        for data in TYPES.values()
        for operation in data.operations
        if operation.request == "POST"
    },
    ("POST", "leaders"): "lead",
    ("POST", "presence"): "add",
    ("PUT", "sets"): "add",
    ("DELETE", "sets"): "remove",
}
"""What a method does to a resource, where its name does not say it."""

IN_BODY = {"/v1/erase": ("name", "key"), "/v1/broadcast": ("topic",), "/v1/query": ("topic",)}
"""The fields with names and keys, of requests that have them in their body."""

RECORDS = 100
"""How many records are answered unless ``limit`` says otherwise."""

RECORDS_MAX = 10_000


def audited(app: ASGIApp, node: Node) -> ASGIApp:
    """An application that notes each request for a change; without an audit log, itself."""
    if node.config.audit is None:
        return app
    from coterie.agent.auditing.log import audit_at

    return Audited(app, audit_at(node.config.audit))


def user_of(stream: trio.abc.Stream) -> dict[str, Any]:
    """Who has opened a connection, for `USER`: known at Unix sockets, under Linux."""
    if not isinstance(stream, trio.SocketStream) or sys.platform != "linux":
        return {}
    if stream.socket.family != socket.AF_UNIX:
        return {}
    found = stream.socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    return {USER: struct.unpack("3i", found)[1]}


class Audited:
    """An application whose answers to requests for changes wait until these are noted.

    Requests that are refused are noted too, once their client is known: it has tried.
    """

    def __init__(self, app: ASGIApp, audit: Audit) -> None:
        self.app = app
        self.audit = audit

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        changes = scope["type"] == "http" and scope["method"] not in READS
        if not changes or not scope["path"].startswith("/v1/"):
            await self.app(scope, receive, send)
            return
        named: list[Any] = []
        if fields := IN_BODY.get(scope["path"]):
            body = await Request(scope, receive).body()
            receive, named = once(body, receive), _fields(body, fields)
        status = ""

        async def noted(message: Message) -> None:
            nonlocal status
            if message["type"] == "http.response.start":
                status = str(message["status"])
                await self._note(scope, named, status)
            await send(message)

        try:
            await self.app(scope, receive, noted)
        finally:
            if not status:  # the client has gone, the agent ends, or this is a bug
                await self._note(scope, named, "no answer")

    async def _note(self, scope: Scope, named: list[Any], status: str) -> None:
        if "route" not in scope:  # there is no such route
            return
        do, kind = operation(scope["method"], scope["route"].path_format)
        if kind in UNNOTED:
            return
        texts: list[Any] = [*(named or scope["path_params"].values()), None, None]
        name, key = texts[:2]
        if isinstance(key, list):  # keys within an ormap: an erasure is for the first one
            key = key[0]
        await self.audit.record(who(scope), "http", do, kind, name, key, result=status)


def operation(method: str, path: str) -> tuple[str, str]:
    """What a route does, and to what: ``reset`` a ``counter``. What does it to the whole agent or
    cluster has no type: ``leave``.
    """
    kind, *rest = path.split("/")[2:]
    words = [part for part in rest if not part.startswith("{")]
    if method == "POST" and not rest:
        return kind, ""
    word = WORDS.get((method, kind), method.lower())
    if words:  # like the last part of /v1/counters/{name}/reset
        word = words[-1] if method == "POST" else f"{word} {words[-1]}"
    return word, kind.removesuffix("s")


def _fields(body: bytes, names: tuple[str, ...]) -> list[Any]:
    """These fields of the object in a body, as far as they are texts; its route refuses others."""
    try:
        content = parse_json(body)
    except Problem:
        return []
    values = [content.get(name) for name in names] if isinstance(content, dict) else []
    return [value if isinstance(value, str) else None for value in values]


class AuditRoutes(Resource):
    def __init__(self, node: Node) -> None:
        self.node = node
        self._thread = trio.CapacityLimiter(1)

    @route("GET /v1/audit", "admin")
    @described(
        query={"name": str, "key": str, "limit": COUNT},
        answer=fields(file=str, last=Any, missed=COUNT, records=listed(Any)),
    )
    async def audit(self, request: Request) -> Response:
        """``?name=&key=&limit=``: the latest records about a name or a key, of the file that is
        written now; and the number and the hash of the last record, to be noted elsewhere.
        """
        path, query = self.node.config.audit, request.query_params
        if path is None:
            raise Problem(404, "this agent has no audit log: it was started without --audit")
        limit = query.get("limit", str(RECORDS))
        most = min(number(limit, f"limit: {limit!r} is not a number of records"), RECORDS_MAX)
        if "key" in query and "name" not in query:
            raise Problem(400, "a key is looked for under a name: ?name=&key=")
        from coterie.agent.auditing.inspection import latest
        from coterie.agent.auditing.log import audit_at

        audit = audit_at(path)
        last = audit.last
        find = partial(latest, [audit.path], query.get("name"), query.get("key"), most)
        try:
            records = await trio.to_thread.run_sync(find, limiter=self._thread)
        except LookupError as error:
            raise Problem(404, str(error.args[0])) from None
        except FileNotFoundError:  # it was renamed, and nothing has changed since
            records = []
        content: Mapping[str, Any] = {
            "file": str(audit.path),
            "last": last._asdict(),
            "missed": audit.missed,
            "records": records,
        }
        return answer(content)
