"""What every request passes before its route: see `Entrance`."""

from __future__ import annotations

import re
from collections.abc import Mapping
from urllib.parse import quote

import trio
from starlette.datastructures import Headers, QueryParams
from starlette.requests import cookie_parser
from starlette.responses import Response
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from coterie.agent.access.origin_checks import cookie_name, is_own_page
from coterie.agent.access.origin_checks import refusal as sender_refusal
from coterie.agent.access.tokens import Token, TokenFile
from coterie.agent.grpc.framing import REVOKED, SEND, Refusal, is_call
from coterie.agent.http.operations import TYPES
from coterie.agent.http.requests.bodies import (
    BODY_BYTES_MAX,
    once,
    read_body,
    too_large,
    whole_body,
)
from coterie.agent.http.requests.problems import Problem
from coterie.agent.http.requests.routing import TOKEN, token_of
from coterie.node.errors import SPEAKS_HTTPS

STREAMED = {
    ("POST", "/v1/restore"),
    ("POST", "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo"),
}
"""The requests whose body their route reads: it is large, or its client waits for an answer to the
first part.
"""

PAGE = re.compile("/(dashboard/.*)?")
"""The paths of the dashboard and its files, which have no secrets: it asks for the token itself."""

NAMED = "|".join(
    (*(each.path for each in TYPES.values()), "presence|owners|leaders|services|checks")
)
"""The paths that go on with a name, which may be in the query instead."""

_DATA = re.compile(f"/v1/({NAMED})(/.*)?")
_DATA_TO_DELETE = re.compile(f"/v1/({NAMED}|names)(/.*)?")

SMALL_BYTES = 1024
"""The most bytes of a probe over gRPC, which has the name of a service."""

USELESS_SECONDS = 1.0
"""Seconds for which a body is read that changes nothing: enough for one on its way."""


class Entrance:
    """What every request passes before its route.

    * Its body is read to the end, here or by its route. A client that still sends does not hear an
      answer, and a body that nobody reads would hold the connection.
    * It is refused before its body is sent, if the client waits for that (``Expect``).
    * It is refused when a web page may have sent it, or without a token where `tokens` are asked
      for; but not where `anyone` may ask, as for probes.
    * A token may come in the cookie of the dashboard, if a page of this agent sends the request.
    * Its body is waited for only briefly where it is of little use: for a request that is refused
      or needs no token, and where no route has large `bodies`. Strangers could hold all connections
      with bodies that never end.
    * Its target becomes the path by which it is routed: not decoded, for a name may hold a slash.
    """

    def __init__(
        self,
        app: ASGIApp,
        *,
        tokens: TokenFile | None = None,
        anyone: bool = False,
        bodies: bool = True,
    ) -> None:
        self.app = app
        self.tokens = tokens
        self.anyone = anyone
        self.bodies = bodies

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":  # no route is for WebSockets
            await self.app(scope, receive, send)
            return
        site, path = _target(scope)
        refusal = None if self.anyone else self._refusal(scope, site, path)
        streamed = self.bodies and (scope["method"], scope["path"]) in STREAMED
        if refusal is None and not streamed and _waits(scope) and _length(scope) > BODY_BYTES_MAX:
            refusal = too_large(BODY_BYTES_MAX)
        if refusal is not None:
            await refuse(refusal, scope, receive, send)
            return
        body: bytes | Problem = b""
        if not self.bodies or PAGE.fullmatch(path):
            body = await _pass_over(receive)
        elif not streamed:
            body = await whole_body(scope, receive)
        try:
            scope["path"] = _routed_path(path, scope)
            if isinstance(body, Problem):
                raise body
        except Problem as problem:
            await _response(problem, scope)(scope, receive, send)
            return
        scope[SEND] = send
        receive = receive if streamed else once(body, receive)
        if scope["method"] != "HEAD" and TOKEN not in scope:
            await self.app(scope, receive, send)
            return
        with trio.CancelScope() as answering:
            if scope["method"] == "HEAD":
                send = _head_only(send, answering)
            elif self.tokens is not None:
                send = _while_known(scope, self.tokens, send, answering)
            await self.app(scope, receive, send)

    def _refusal(self, scope: Scope, site: str | None, path: str) -> Problem | None:
        """Why a request is not answered, whatever it asks for."""
        headers = {  # the first of each name; `Headers` raises an error for each that is absent
            name.decode("latin-1"): value.decode("latin-1")
            for name, value in reversed(scope["headers"])
        }
        try:
            if why := sender_refusal(
                headers, scope["scheme"], site, anywhere=self.tokens is not None
            ):
                raise Problem(403, why)
            if self.tokens is not None and not PAGE.fullmatch(path):
                shown = headers.get("authorization") or _from_cookie(headers, scope["scheme"])
                scope[TOKEN] = token_of(shown, self.tokens)
        except Problem as problem:
            return problem
        return None


async def refuse(problem: Problem, scope: Scope, receive: Receive, send: Send) -> None:
    """Answer a request whose body is of no use. A client that waits to be asked for it keeps it."""
    if not _waits(scope):
        await _pass_over(receive)
    await _response(problem, scope)(scope, receive, send)


async def refuse_plain(scope: Scope, receive: Receive, send: Send) -> None:
    """Answer clients that should have begun with TLS."""
    if scope["type"] == "http":
        await refuse(Problem(400, SPEAKS_HTTPS), scope, receive, send)


async def _pass_over(receive: Receive) -> bytes:
    """Read a body that is hardly of use, as far as it is on its way. Only a small one is kept."""
    body: bytes | Problem = b""
    with trio.move_on_after(USELESS_SECONDS):
        body = await read_body(receive, SMALL_BYTES)
    return b"" if isinstance(body, Problem) else body


def _response(problem: Problem, scope: Scope) -> Response:
    """The problem in the form that the client reads."""
    return Refusal(problem) if is_call(scope) else problem.response()


def _waits(scope: Scope) -> bool:
    """Whether the client asks before it sends the body (RFC 9110, section 10.1.1)."""
    asks = any(
        name == b"expect" and value.lower() == b"100-continue" for name, value in scope["headers"]
    )
    return asks and scope["http_version"] != "1.0"


def _length(scope: Scope) -> int:
    """The bytes that the body has by its head; 0 when that does not tell."""
    length = Headers(scope=scope).get("content-length", "")
    return int(length) if length.isascii() and length.isdigit() else 0


def _target(scope: Scope) -> tuple[str | None, str]:
    """The site and the path that the request line names. It has a site when it is a whole URL, as
    for a proxy, or when the request has no ``Host``.
    """
    target = scope["raw_path"].decode("utf-8", "surrogateescape")
    if target.startswith("/"):
        return None, target
    _, mark, rest = target.partition("://")
    site, slash, path = rest.partition("/")
    return (site, slash + path or "/") if mark else (None, target)


def _from_cookie(headers: Mapping[str, str], scheme: str) -> str | None:
    """The token in the cookie, as a header would have it. Browsers add cookies to requests of pages
    of all ports, and those of other ones must not use it.
    """
    token = cookie_parser(headers.get("cookie", "")).get(cookie_name(headers))
    return f"Bearer {token}" if token and is_own_page(headers, scheme) else None


def _routed_path(path: str, scope: Scope) -> str:
    """The path of a request, with the name and the key that its query may have instead.

    Many clients remove the segments ``.`` and ``..`` from a path: ``/v1/maps/m/.`` arrives as
    ``/v1/maps/m/`` and would change the entry with the empty key. So a path that ends with a slash
    is refused here, unless its client sends no ``User-Agent``: those that change paths all do.
    """
    if not scope["query_string"] and not path.endswith("/"):
        return path
    data = (_DATA_TO_DELETE if scope["method"] == "DELETE" else _DATA).fullmatch(path)
    if data is None:
        return path
    kind, rest = data[1], data[2] or ""
    query = QueryParams(scope["query_string"])
    name, key = query.get("name"), query.get("key", query.get("element"))
    if name is None and key is None:
        if rest.endswith("/") and "user-agent" in Headers(scope=scope):
            what = (
                "the path ends with a slash, which many clients make of the segments '.' and '..'"
            )
            raise Problem(400, f"{what}: put such a name or key into the query, ?name= or ?key=")
        return path
    before = "" if name is None else "/" + quote(name, safe="")
    after = "" if key is None else "/" + quote(key, safe="")
    return f"/v1/{kind}{before}{rest.removesuffix('/')}{after}"


def _head_only(send: Send, answering: trio.CancelScope) -> Send:
    """Send the head of an answer and cancel the rest, which may be a stream without an end."""

    async def send_head(message: Message) -> None:
        await send(message)
        if message["type"] == "http.response.start":
            await send({"type": "http.response.body"})
            answering.cancel()
        await trio.lowlevel.checkpoint()

    return send_head


def _while_known(scope: Scope, known: TokenFile, send: Send, answering: trio.CancelScope) -> Send:
    """Send an answer, and break it off when its token is no longer valid: a stream has no end, but
    it says something every few seconds.
    """
    token: Token = scope[TOKEN]

    async def send_on(message: Message) -> None:
        if known.has(token):
            await send(message)
        else:
            scope[REVOKED] = True
            answering.cancel()
            await trio.lowlevel.checkpoint()

    return send_on
