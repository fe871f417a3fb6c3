"""From a request to its answer: who asks, which endpoint it is for, and whether it waits."""

from __future__ import annotations

import json
import logging
import re
import resource
import socket
from collections.abc import Awaitable, Mapping
from functools import cache, lru_cache
from pathlib import Path
from types import MappingProxyType
from urllib.parse import parse_qs, unquote

import trio
from starlette.types import Receive, Scope, Send

from coterie.agent.access.certificates import Certificates
from coterie.agent.access.origin_checks import refusal
from coterie.agent.access.tokens import Token, TokenFile
from coterie.agent.consul.agent import LocalAgent
from coterie.agent.consul.blocking_queries import (
    JSON,
    AnswerCache,
    Changes,
    ClientGone,
    Found,
    body_of,
    digest_of,
    topic_of,
)
from coterie.agent.consul.catalog import Catalog
from coterie.agent.consul.endpoints import (
    ConsulQuestion,
    Endpoint,
    Refused,
    Request,
    Response,
    Routes,
)
from coterie.agent.consul.kv import Events, Keys
from coterie.agent.http.requests.bodies import too_large, whole_body
from coterie.agent.http.requests.problems import Problem
from coterie.agent.server.connections import IDLE_SECONDS, ListenerOptions, Server
from coterie.gossip import MemberUpdated
from coterie.node import internal_api as inner
from coterie.node.errors import NodeError
from coterie.node.log_events import log_event
from coterie.node.network.udp import is_loopback
from coterie.node.node import Node
from coterie.node.subscriptions import Lagged

log = logging.getLogger("coterie.consul")

WAIT = 300.0
"""Seconds that a client waits for another answer, unless it says otherwise, as in Consul."""

WAIT_MAX = 600.0
"""The most of them, likewise."""

UNITS = {"ns": 1e-9, "us": 1e-6, "µs": 1e-6, "ms": 1e-3, "s": 1.0, "m": 60.0, "h": 3600.0}
"""The units of these times, in seconds."""

BEGINS = 5.0
"""Seconds for which a client waits for an agent that has just started."""

NOT_ASKED = ("index", "wait", "token", "pretty", "stale", "consistent", "cached")
"""Parameters that do not change what is answered."""


HTTPS = "this agent speaks HTTPS here: https://, or CONSUL_HTTP_SSL=true"
"""What clients are told that have to speak TLS."""

BODY_MAX = 1024 * 1024
"""The most bytes of a body. Values have at most half of that."""

ANSWER_SECONDS = 30.0
"""Seconds within which a client has to take an answer that the system does not take at once."""

SMALL_BYTES = 16 * 1024
"""Bytes of an answer that it takes."""

CONNECTIONS = 10_000
"""The connections that the server asks the system to allow. A scraper holds one for each
service."""

BACKLOG = 4096
"""Connections that the system holds until they are accepted. After a change, a scraper opens one
for each service at once, and what does not fit comes again a second later.
"""


async def serve(
    datacenter: str,
    tokens: str | Path | None,
    certificates: Certificates | None,
    listener: socket.socket,
    node: Node,
    ready: trio.Event,
) -> None:
    """Answer for ever; `tokens` is the file of those that clients need. With `certificates`, they
    speak TLS; programs of this machine need not, unless clients need a certificate.
    """
    known = None if tokens is None else TokenFile(tokens)
    app = Application(node, datacenter, known, ready, certificates)
    server = Server(allow_connections(), IDLE_SECONDS, is_consul=True)
    listener.listen(BACKLOG)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(app.run)
        nursery.start_soon(server.close_idle)
        await server.accept(listener, ListenerOptions(nursery, app, certificates))


@cache
def allow_connections() -> int:
    """Ask the system for descriptors, since the usual 1,024 are too few; return how many
    connections there may be. The rest of the process keeps as many as it had, or half of them where
    there are no more.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = soft + CONNECTIONS
    if hard != resource.RLIM_INFINITY:
        wanted = min(wanted, hard)
    if wanted > soft:
        resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))
    return max(wanted - soft, soft // 2)


class Application:
    """Answers the requests to one agent."""

    def __init__(
        self,
        node: Node,
        datacenter: str,
        tokens: TokenFile | None,
        ready: trio.Event,
        certificates: Certificates | None = None,
    ) -> None:
        """What all members share is answered once `ready` is set."""
        self._node = node
        self._ready = ready
        self._datacenter = datacenter
        self._tokens = tokens
        self._certificates = certificates
        self._changes = Changes()
        self._answers = AnswerCache(self._changes, lambda: inner.peer(node).services.is_stale)
        self._keys = Keys(node, self._changes)
        self._events = Events(node, self._changes)
        self._routes = Routes(
            Catalog(node, self._datacenter).endpoints(),
            LocalAgent(node, self._datacenter).endpoints(),
            self._keys.endpoints(),
            self._events.endpoints(),
        )

    async def run(self) -> None:
        """Note what changes, and wake those that wait for it."""
        unfollow = self._node.services.follow(self._service_changed)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._changes.wake)
                nursery.start_soon(self._follow_members)
                nursery.start_soon(self._keys.follow)
                nursery.start_soon(self._events.follow)
        finally:
            unfollow()

    def _service_changed(self, name: str) -> None:
        if name:
            self._changes.note(topic_of(name))
        self._changes.note("services")

    async def _follow_members(self) -> None:
        """Services change with the state of their member, which the registry tells, and with its
        tags, which it does not.
        """
        async for event in self._node.events():
            if isinstance(event, MemberUpdated | Lagged):
                self._changes.note_all()
            else:
                self._changes.note("members")

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request, and nothing when its client has gone."""
        headers = {name.decode(): value.decode("latin-1") for name, value in scope["headers"]}
        body: bytes | Problem = too_large(BODY_MAX)
        if int(headers.get("content-length", 0)) <= BODY_MAX:
            body = await whole_body(scope, receive, BODY_MAX)
        if isinstance(body, Problem):
            response = _plain(body.status, body.detail)
        elif scope["scheme"] == "http" and not self._may_speak_plainly(scope["client"]):
            response = _plain(400, HTTPS)
        else:
            target = b"?".join(filter(None, (scope["raw_path"], scope["query_string"])))
            request = Request(
                scope["method"], target.decode("latin-1"), headers, body, receive, scope["scheme"]
            )
            del scope, headers, body, target  # thousands of clients may wait here
            try:
                response = await self.answer(request)
            except ClientGone:
                return
        length = str(len(response.body))
        told = {"Content-Type": response.kind, "Content-Length": length, **response.headers}
        start = [(name.encode(), text.encode()) for name, text in told.items()]
        await send({"type": "http.response.start", "status": response.status, "headers": start})
        sending = send({"type": "http.response.body", "body": response.body})
        if len(response.body) < SMALL_BYTES:
            await sending
            return
        with trio.move_on_after(ANSWER_SECONDS):
            await sending

    def _may_speak_plainly(self, client: tuple[str, int] | None) -> bool:
        """Whether a client need not speak TLS."""
        if self._certificates is None:
            return True
        return not self._certificates.for_clients and client is not None and is_loopback(client[0])

    async def answer(self, request: Request) -> Response:
        """The answer to a request. Errors are plain text, as clients expect."""
        try:
            return await self._answer(request)
        except ClientGone:
            raise
        except Refused as refused:
            return _plain(refused.status, str(refused), {**_headers(), **refused.headers})
        except NodeError as error:  # it leaves
            status, why = 500, str(error)
        except Exception:
            log.exception(
                "%s %s was not answered",
                request.method,
                request.target[:200],
                extra=log_event("consul.request_failed", "method", "target"),
            )
            status, why = 500, "an error in the agent, which its log has"
        return _plain(status, why, _headers())

    async def _answer(self, request: Request) -> Response:
        path, params = _split(request.target)
        method = "GET" if request.method == "HEAD" else request.method
        endpoint, name = self._routes.find(method, path)
        reads, anywhere = endpoint.scope == "read", self._tokens is not None
        if why := refusal(request.headers, request.scheme, anywhere=anywhere, writes=not reads):
            raise Refused(403, why)
        question = ConsulQuestion(method, name, params, request.body)
        token = self._token(request.headers, endpoint, question)
        self._check_place(question)
        if endpoint.by_hash:
            return await self._other_content(request, endpoint, question, token)
        if endpoint.topics is not None:
            if not self._ready.is_set():
                await self._begin()
            return await self._other_answer(request, endpoint, question, token)
        if reads or self._node.config.audit is None:
            found = await _found(endpoint, question)
        else:
            do = f"{method.lower()} {path.removeprefix('/v1/').removesuffix(name).strip('/')}"
            found = await self._noted(do, endpoint, question, token)
        body = _pretty(body_of(found), found.kind, question)
        return Response(found.status, body, found.kind, _headers())

    async def _noted(
        self, do: str, endpoint: Endpoint, question: ConsulQuestion, token: Token | None
    ) -> Found:
        """The answer to a request for a change, once the audit log has that."""
        from coterie.agent.auditing.log import audit_at

        assert self._node.config.audit is not None
        audit, result = audit_at(self._node.config.audit), "no answer"
        who = "local" if token is None else f"token {token.name}"
        about = endpoint.about(question) if endpoint.about else ()
        names = [name for name in (each or question.name for each in about) if name]
        key = None if question.name in ("", *names) else question.name
        try:
            found = await _found(endpoint, question)
            result = str(found.status)
        except Refused as refused:
            result = str(refused.status)
            raise
        finally:
            for name in names or (None,):
                await audit.record(who, "consul", do, "", name, key, result=result)
        return found

    async def _begin(self) -> None:
        """Return once this member knows what the others know. Clients keep what they have while
        there is no leader.
        """
        with trio.move_on_after(BEGINS):
            await self._ready.wait()
        if not self._ready.is_set():
            raise Refused(500, f"No cluster leader: {self._node.readiness.reason}")

    async def _other_answer(
        self, request: Request, endpoint: Endpoint, question: ConsulQuestion, token: Token | None
    ) -> Response:
        """The answer, once its index is not that which the client has; or when its time is up."""
        assert endpoint.topics is not None
        topics, index = endpoint.topics(question), _index(question)
        asked = {key: value for key, value in question.params.items() if key not in NOT_ASKED}
        key = f"{request.target.partition('?')[0]} {sorted(asked.items()) if asked else ''}"
        waits = _wait(question)
        deadline = trio.current_time() + waits if index else 0.0
        while True:
            kept = await self._answers.get(key, topics, lambda: _found(endpoint, question))
            if kept.index != index or trio.current_time() >= deadline:
                body = _pretty(kept.body, kept.kind, question)
                return Response(kept.status, body, kept.kind, _headers(kept.index))
            await self._changes.wait(topics, kept.number, deadline, request.until_gone)
            if kept.rests_until > trio.current_time():
                await trio.sleep_until(min(kept.rests_until, deadline))
            if token is not None:  # it may have ended, or another service be meant now
                self._token(request.headers, endpoint, question)

    async def _other_content(
        self, request: Request, endpoint: Endpoint, question: ConsulQuestion, token: Token | None
    ) -> Response:
        """The same where clients send a hash: this agent always knows what it alone has."""
        assert endpoint.topics is not None
        known, deadline = question.one("hash"), trio.current_time() + _wait(question)
        while True:
            topics = endpoint.topics(question)
            number = self._changes.number(topics)
            found = await _found(endpoint, question)
            content = digest_of(found).hex()
            if content != known or trio.current_time() >= deadline:
                found.value["ContentHash"] = content
                body = _pretty(body_of(found), found.kind, question)
                headers = {"X-Consul-ContentHash": content, **_headers()}
                return Response(found.status, body, found.kind, headers)
            await self._changes.wait(topics, number, deadline, request.until_gone)
            if token is not None:
                self._token(request.headers, endpoint, question)

    def _token(
        self, headers: Mapping[str, str], endpoint: Endpoint, question: ConsulQuestion
    ) -> Token | None:
        """The token of a client, which has to allow what is asked; None where none is needed."""
        if self._tokens is None:
            return None
        kind, _, text = headers.get("authorization", "").partition(" ")
        bearer = text.strip() if kind.lower() == "bearer" else ""
        token = self._tokens.find(headers.get("x-consul-token") or bearer or question.one("token"))
        if token is None:
            raise Refused(403, "Permission denied: this agent asks for a token that it knows")
        about = endpoint.about or (lambda _: ("",))
        if why := token.refusal(endpoint.scope, lambda: about(question)):
            raise Refused(403, f"Permission denied: {why}")
        return token

    def _check_place(self, question: ConsulQuestion) -> None:
        """There is one datacenter, and all reads are of local memory."""
        if question.one("dc").lower() not in ("", self._datacenter.lower()):
            raise Refused(500, f"No path to datacenter: this one is {self._datacenter!r}")
        if question.has("stale") and question.has("consistent"):
            raise Refused(400, "Cannot specify ?stale with ?consistent, conflicting semantics.")


async def _found(endpoint: Endpoint, question: ConsulQuestion) -> Found:
    found = endpoint.answer(question)
    return await found if isinstance(found, Awaitable) else found


@lru_cache(maxsize=1024)
def _split(target: str) -> tuple[str, Mapping[str, list[str]]]:
    """The path and the parameters of a request."""
    path, _, query = target.partition("?")
    if not path.startswith("/"):  # a whole URL, as for a proxy
        path = f"/{path.partition('://')[2].partition('/')[2]}"
    path = re.sub("//+", "/", path)  # many put a path behind one that ends with a slash
    try:
        return unquote(path, errors="strict"), parse_qs(
            query, keep_blank_values=True, errors="strict", max_num_fields=100
        )
    except ValueError as error:
        raise Refused(400, f"the URL cannot be read: {error}") from None


def _index(question: ConsulQuestion) -> int:
    text = question.one("index") or "0"
    if not re.fullmatch("[0-9]{1,20}", text):
        raise Refused(400, f"Invalid index: {text!r}")
    return int(text)


def _wait(question: ConsulQuestion) -> float:
    """Seconds that a client waits: lengths of time as Go writes them, like ``1m30s``."""
    text = question.one("wait") or "0"
    parts = re.findall(f"([0-9]+[.]?[0-9]*|[.][0-9]+)({'|'.join(UNITS)})", text)
    if text != "0" and "".join(number + unit for number, unit in parts) != text:
        what = f"{text[:200]!r} is no length of time like 30s or 1m30s"
        raise Refused(400, f"Invalid wait time: {what}")
    waits = sum(float(number) * UNITS[unit] for number, unit in parts)
    return min(waits, WAIT_MAX) or WAIT


def _pretty(body: bytes, kind: str, question: ConsulQuestion) -> bytes:
    """The body, with `?pretty` in many lines."""
    if "pretty" not in question.params or kind != JSON or not body:
        return body
    return json.dumps(json.loads(body), indent=4).encode() + b"\n"


def _plain(status: int, why: str, headers: Mapping[str, str] = MappingProxyType({})) -> Response:
    return Response(status, why.encode(errors="replace"), "text/plain; charset=utf-8", headers)


def _headers(index: int = 0) -> dict[str, str]:
    """What clients look for. There is always a leader for them, since every member can answer."""
    headers = {"X-Consul-KnownLeader": "true", "X-Consul-LastContact": "0"}
    return {"X-Consul-Index": str(index), **headers} if index else headers
