"""Broadcasts and queries over HTTP, and the streams of events."""

from __future__ import annotations

import logging
from collections.abc import AsyncGenerator, Iterator
from contextlib import aclosing, contextmanager
from typing import Any

import trio
from starlette.requests import Request
from starlette.responses import Response

from coterie.agent.http.requests.bodies import Stream, answer, plain, read_described
from coterie.agent.http.requests.idempotency import CarriedOut
from coterie.agent.http.requests.problems import Problem
from coterie.agent.http.requests.routing import Resource, route
from coterie.agent.http.requests.schemas import COUNT, described, fields, listed, mapping, only
from coterie.agent.http.requests.streams import EVENTS, stream, texts
from coterie.gossip import where
from coterie.node import internal_api as inner
from coterie.node.durations import seconds
from coterie.node.node import Node
from coterie.node.subscriptions import EventReader, InTurn

QUERY_TIMEOUT = 5.0

TOPIC = {"type": "string", "minLength": 1}

log = logging.getLogger("coterie")


class MessagingRoutes(Resource):
    def __init__(self, node: Node, carried_out: CarriedOut) -> None:
        self.node = node
        self.carried_out = carried_out

    @route("GET /v1/topics", "read", "?prefix")
    @described(query={"prefix": str}, answer=fields(broadcasts=listed(str), queries=listed(str)))
    async def topics(self, request: Request) -> Response:
        """The topics of messages that are known here and begin with ``?prefix=``: those of the
        latest ones, and those for which this agent has a command.
        """
        prefix = request.query_params.get("prefix", "")
        broadcasts, queries = inner.topics(self.node)
        known = {"broadcasts": broadcasts | {*self.node.config.on_event}, "queries": queries}
        return answer(
            {kind: sorted(t for t in known[kind] if t.startswith(prefix)) for kind in known}
        )

    @route("POST /v1/broadcast", "write", ".topic")
    @described(body=only("payload", topic=TOPIC, payload=Any), answer=fields(topic=str))
    async def broadcast(self, request: Request) -> Response:
        """``{"topic": …, "payload": …}``: the event has been sent when this is answered, and
        spreads to all members.
        """
        body = await read_described(request)

        async def act() -> None:
            try:
                await self.node.broadcast(body["topic"], body.get("payload"))
            except (TypeError, ValueError) as error:
                raise Problem(400, str(error)) from None

        await self.carried_out.once(request, act)
        return answer({"topic": body["topic"]})

    @route("POST /v1/query", "write", ".topic")
    @described(
        body=only(
            "payload",
            "timeout",
            "where",
            "relays",
            topic=TOPIC,
            payload=Any,
            timeout={"type": ["number", "string"]},
            where=only(
                "names",
                "tags",
                "patterns",
                names=listed(str),
                tags=mapping(str),
                patterns=mapping(str),
            ),
            relays=COUNT,
        ),
        answer=fields(answers=listed(fields(responder=str, payload=Any)), silent=listed(str)),
    )
    async def query(self, request: Request) -> Response:
        """``{"topic", "payload", "timeout", "where", "relays"}``: the answer comes when all members
        have answered, or at the time-out. ``where`` has ``names``, ``tags`` and ``patterns``.
        """
        body = await read_described(request)
        timeout, selected = body.get("timeout", QUERY_TIMEOUT), body.get("where")
        try:
            answers = await self.node.query(
                body["topic"],
                body.get("payload"),
                timeout=seconds(timeout) if isinstance(timeout, str) else float(timeout),
                where=where(**selected) if selected else None,
                relays=body.get("relays", 0),
            )
        except (TypeError, ValueError) as error:
            raise Problem(400, str(error)) from None
        except OverflowError:
            raise Problem(400, "the timeout is too large for a number") from None
        found = [{"responder": a.responder, "payload": plain(a.payload)} async for a in answers]
        return answer({"answers": found, "silent": list(answers.silent)})

    @route("GET /v1/broadcasts", "read", "?topic")
    @described(query={"topic": str}, media=EVENTS)
    async def broadcasts(self, request: Request) -> Response:
        """The events of ``?topic=``, or of all, from now on."""
        reader = self.node.broadcasts(request.query_params.get("topic"))
        return stream(reader)

    @route("GET /v1/events", "read")
    @described(media=EVENTS)
    async def events(self, _: Request) -> Response:
        """Membership events, from now on."""
        return stream(self.node.events())

    @route("GET /v1/monitor", "read")
    @described(media=EVENTS)
    async def monitor(self, _: Request) -> Response:
        """This agent's log, membership events and broadcasts, from now on."""

        async def told() -> AsyncGenerator[str, None]:
            with everything(self.node) as reader:
                async with aclosing(texts(InTurn(reader))) as found:
                    async for text in found:
                        yield text

        return Stream(told(), EVENTS)


@contextmanager
def everything(node: Node, level: int = logging.NOTSET) -> Iterator[EventReader[Any]]:
    """All events of a node, and its log from this level on: with one reader, so that the order is
    kept.
    """
    reader = EventReader[Any]()
    tap = LogTap(reader)
    tap.setLevel(level)
    log.addHandler(tap)
    try:
        node.subscribe_all(reader)
        yield reader
    finally:
        log.removeHandler(tap)


class LogTap(logging.Handler):
    """Puts log records into a reader, but for those of other threads, which must not touch it."""

    def __init__(self, reader: EventReader[Any]) -> None:
        super().__init__()
        self.reader = reader

    def emit(self, record: logging.LogRecord) -> None:
        """A record was logged."""
        if trio.lowlevel.in_trio_run():
            self.reader.notice(record)
