"""Routes: what each needs of a token, which one a request is for, and the answer to what it raises.

Starlette tries all routes one after the other, which takes longer than most answers. Here only
those are tried that begin like the path.
"""

from __future__ import annotations

import logging
import re
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Sized
from contextlib import suppress
from typing import Any, NamedTuple
from urllib.parse import unquote

from starlette.convertors import Convertor, register_url_convertor
from starlette.datastructures import QueryParams
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from starlette.types import ASGIApp, Message, Receive, Scope, Send

from coterie.agent.access import tokens
from coterie.agent.access.tokens import Token, TokenFile
from coterie.agent.http.requests.bodies import once, parse_json
from coterie.agent.http.requests.problems import Problem
from coterie.agent.http.requests.schemas import WAITS, Details, F
from coterie.crdt import CrdtError
from coterie.node.errors import DiskError, NodeBusy, NodeClosed
from coterie.node.log_events import log_event
from coterie.node.node import Node

log = logging.getLogger("coterie.http")


class Path(NamedTuple):
    """A path, and the route for each of its methods."""

    pattern: re.Pattern[str]
    routes: dict[str, Route]


class Routing:
    """The application that these routes make."""

    def __init__(self, routes: Iterable[Route]) -> None:
        self._paths: dict[str, dict[str, Path]] = defaultdict(dict)
        for route in routes:
            fixed, parameter, _ = route.path.partition("{")
            paths = self._paths[_beginning(fixed if parameter else fixed + "/")]
            path = paths.setdefault(route.path, Path(route.path_regex, {}))
            path.routes.update(dict.fromkeys(route.methods or (), route))

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":  # no route is for WebSockets
            await send({"type": "websocket.close", "code": 1000, "reason": ""})
            return
        has_begun = False

        async def send_on(message: Message) -> None:
            nonlocal has_begun
            has_begun = True
            await send(message)

        try:
            await self._found(scope)(scope, receive, send_on)
        except Exception as error:
            if has_begun:
                raise
            await _refusal(error)(scope, receive, send)

    def _found(self, scope: Scope) -> ASGIApp:
        """What answers a request; `Problem` when no route has its path, or none its method."""
        method, path = scope["method"], scope["path"]
        allowed: set[str] = set()
        for pattern, routes in self._candidates(path):
            if found := pattern.match(path):
                # Also with a wrong method: they are counted by it.
                route = scope["route"] = routes.get(method) or next(iter(routes.values()))
                scope["path_params"] = {
                    name: route.param_convertors[name].convert(text)
                    for name, text in found.groupdict().items()
                }
                if method in routes:
                    if scope["query_string"]:
                        check_parameters(route, scope["query_string"])
                    return route.handle
                allowed |= routes.keys()
        if method == "OPTIONS" and (allowed or path == "*"):
            return Response(status_code=204, headers={"Allow": _listed(allowed)})
        if allowed:
            methods = _listed(allowed)
            raise Problem(405, f"{method} {path}: this is for {methods}", {"Allow": methods})
        raise Problem(404, f"{method} {path}: there is no such path")

    def _candidates(self, path: str) -> Iterable[Path]:
        """The paths that begin like this one, those with more in common first."""
        beginning = _beginning(path + "/")
        while True:
            yield from self._paths.get(beginning, {}).values()
            if not beginning:
                return
            beginning = beginning.rpartition("/")[0]


def _listed(methods: set[str]) -> str:
    return ", ".join(sorted(methods))


def _beginning(path: str) -> str:
    """The first two segments of a path that are followed by a slash, without that."""
    return "/".join(path.split("/")[:-1][:3])


def _refusal(error: Exception) -> Response:
    """The answer to a request whose route raised this."""
    match error:
        case Problem():
            return error.response()
        case NodeBusy() | DiskError():
            return Problem(503, str(error)).response()
        case NodeClosed():
            return Problem(503, "the node is leaving").response()
        case _:
            log.error(
                "an error in the agent", exc_info=error, extra=log_event("http.request_failed")
            )
            return Problem(500, f"{type(error).__name__} in the agent, see its log").response()


INSTEAD = ("name", "key", "element")
"""What a query may have in place of a part of the path."""

ALIKE = 0.66
"""How much two names have in common of which one is taken for the other: `tll` and `ttl`."""


def check_parameters(route: Route, query: bytes) -> None:
    """A `Problem` for a parameter that is nearly one of those that the route knows.

    With ``?ackz=3``, a client would take its write for held by three members, and with ``?tll=30s``
    an entry would never end. Other unknown parameters are ignored, as before: some clients add one
    of their own to each request.
    """
    details: Details | None = getattr(route.endpoint, "details", None)
    if details is None:
        return
    known = [*details.query, *(WAITS if details.writes else ())]
    for name in QueryParams(query):
        if name in known or name in INSTEAD:
            continue
        from difflib import get_close_matches  # half a megabyte, for this mistake alone

        if near := get_close_matches(name, known, 1, ALIKE):
            raise Problem(400, f"{name}: there is no such parameter; did you mean {near[0]}?")


Endpoint = Callable[[Request], Awaitable[Response]]

TOKEN = "coterie.token"  # noqa: S105  # a key, not a secret
"""Where the scope of a request has the `Token` of its client, if the agent asks for tokens."""


USER = "coterie.user"
"""Where the state of a connection has the number of the Unix user at its other end."""


class Need(NamedTuple):
    """What a route needs, where an agent asks for tokens.

    Reads need the scope `read`, changes of data `write`, and what changes the cluster or the agent,
    or takes all data away, `admin`. A token with a prefix reaches a route by the name in its
    request, and none that tells of other names.
    """

    scope: tokens.Scope
    name: str = ""
    """The part of the request that a prefix is for: a parameter of the path; of the query, with a
    `?`, or the first one that is there, as in `?name|prefix`; a field of the body, with a `.`; `*`
    if it tells nothing. Empty: no prefix will do."""


def denied(status: int, detail: str, challenge: str = "") -> Problem:
    """The refusal of a request without a token that allows it, as RFC 6750 has it."""
    return Problem(status, detail, {"WWW-Authenticate": f'Bearer realm="coterie"{challenge}'})


def token_of(header: str | None, known: TokenFile) -> Token:
    """The token in an ``Authorization`` header; a `Problem` for any other."""
    kind, _, text = (header or "").partition(" ")
    if kind.lower() != "bearer":
        raise denied(401, "this agent asks for a bearer token")
    token = known.find(text.strip())
    if token is None:
        raise denied(401, "the agent does not know this token", ', error="invalid_token"')
    return token


class RouteFor(Route):
    """A route that looks whether the token of its client allows what is asked."""

    def __init__(self, path: str, endpoint: Endpoint, method: str, needed: Need) -> None:
        super().__init__(path, endpoint, methods=[method])
        self.needed = needed

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        token: Token | None = scope.get(TOKEN)
        if token is not None:
            need, body = self.needed, b""
            if token.prefix and need.name.startswith("."):
                body = await Request(scope, receive).body()
                receive = once(body, receive)
            if why := token.refusal(need.scope, lambda: _names(need.name, scope, body)):
                raise denied(403, why, f', error="insufficient_scope", scope="{need.scope}"')
        response = await self.endpoint(Request(scope, receive, send))
        await response(scope, receive, send)


def _names(where: str, scope: Scope, body: bytes) -> list[Any]:
    """What a request names where `Need` says; None where that is missing."""
    if where == "*":
        return []
    if where.startswith("."):
        content = parse_json(body)
        return [content.get(where[1:]) if isinstance(content, dict) else None]
    if where.startswith("?"):
        query = Request(scope).query_params
        return [next((query[name] for name in where[1:].split("|") if name in query), None)]
    return [scope["path_params"].get(where)]


def who(scope: Scope) -> str | int:
    """Who has sent a request, as the audit log takes it."""
    if TOKEN in scope:
        return f"token {scope[TOKEN].name}"
    user: int | None = scope.get("state", {}).get(USER)
    return "local" if user is None else user


def route(request: str, scope: tokens.Scope, name: str = "") -> Callable[[F], F]:
    """Have a method of a `Resource` answer a request like ``GET /v1/members/{name:text}``, which
    `Need`s this of a token.
    """

    def mark(method: F) -> F:
        answers = [*getattr(method, "answers", ()), (request, Need(scope, name))]
        method.answers = answers  # type: ignore[attr-defined]
        return method

    return mark


class Resource:
    """What can be asked about one thing. Its methods answer requests, as their `route` says."""

    def __init__(self, node: Node) -> None:
        self.node = node

    def routes(self) -> list[RouteFor]:
        """A route for each request that a method is marked with."""
        return [
            RouteFor(path, getattr(self, name), method, need)
            for name, member in vars(type(self)).items()
            for request, need in getattr(member, "answers", ())
            for method, path in [request.split(" ")]
        ]


class SegmentConvertor(Convertor[str]):
    """One path segment, percent-decoded after routing, so that names and keys may hold slashes."""

    regex = "[^/]*"

    def convert(self, value: str) -> str:
        """The text that the segment stands for."""
        return decoded(value)


class KeysConvertor(Convertor[list[str]]):
    """All segments that are left: the keys of maps within maps."""

    regex = ".+"

    def convert(self, value: str) -> list[str]:
        """The texts that the segments stand for."""
        return [decoded(segment) for segment in value.split("/")]


register_url_convertor("text", SegmentConvertor())
register_url_convertor("keys", KeysConvertor())


def decoded(segment: str) -> str:
    """The text of a segment of a path."""
    try:
        return unquote(segment, errors="strict")
    except UnicodeDecodeError:
        raise Problem(400, f"{segment!r} in the path is not UTF-8") from None


def check_is_whole(request: Request, open_: Callable[[str], Sized]) -> None:
    """Refuse a change of a whole set or map that may be meant for one entry of that called ``.``.

    Many clients make ``/v1/sets/x`` of ``/v1/sets/./x``. They all send a ``User-Agent``. A name in
    the query is what it says.
    """
    if "user-agent" not in request.headers or "name" in request.query_params:
        return
    with suppress(CrdtError):  # the name has another type
        if len(open_(".")):
            what = "many clients remove the name '.' from a path, and there is a value of that name"
            raise Problem(400, f"{what}: put the name that you mean into the query, ?name=")
