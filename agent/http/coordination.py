"""Presence, owners, leaders and limits over HTTP.

A client that takes something says for how long. With ``POST``, as long as the request is open: its
answer is a stream that says first that it is taken, and later that it was lost. With ``PUT``, for
``?ttl=``: the same request renews it, so it may be repeated at any time, and ``DELETE`` ends it.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from contextlib import suppress
from typing import Any, Generic, NamedTuple, TypeVar

import trio
from starlette.requests import Request
from starlette.responses import Response

from coterie.agent.http.requests.bodies import (
    answer,
    duration,
    flag,
    long_answer,
    number,
    parse_json,
    plain,
)
from coterie.agent.http.requests.problems import Problem, refusals
from coterie.agent.http.requests.routing import Resource, route
from coterie.agent.http.requests.schemas import COUNT, TIME, described, fields, listed
from coterie.agent.http.requests.serializers import MEMBER, member_object
from coterie.agent.http.requests.streams import EVENTS, stream
from coterie.crdt.values import element_to_key
from coterie.gossip import where
from coterie.gossip.timers import Timers
from coterie.node import internal_api as inner
from coterie.node.coordination.leadership import Candidate
from coterie.node.coordination.presence import check_topic
from coterie.node.coordination.rate_limiters import ExactLimiter, Limiter
from coterie.node.driver import clock
from coterie.node.durations import NS
from coterie.node.errors import NodeClosed
from coterie.node.node import Node
from coterie.node.subscriptions import EventReader
from coterie.node.tag_filters import parse, selected

LINGER_MAX = 3600.0
"""The most seconds for which a leader goes on without its client."""


ENTRIES = fields(entries=listed(fields(entry=Any, member=str, data=Any)))


class Held(NamedTuple):
    """An entry that a client holds."""

    key: str
    """Where presence has it."""
    body: bytes
    """The data, as the client sent it."""


class CoordinationRoutes(Resource):
    def __init__(self, node: Node, nursery: trio.Nursery) -> None:
        self.node = node
        self.entries = Leases[Held](lambda held: self._withdraw(held.key))
        self.candidates = Leases[Candidate](Candidate.resign)
        nursery.start_soon(self.entries.run)
        nursery.start_soon(self.candidates.run)

    # Presence.

    @route("GET /v1/presence/{topic:text}", "read", "topic")
    @described(query={"watch": bool}, answer=ENTRIES, may_stream=True)
    async def presence(self, request: Request) -> Response:
        """The entries of a topic; with ``?watch=true`` a stream, of those and of each change."""
        topic = _topic(request)
        if flag(request, "watch"):
            return stream(self.node.presence(topic).watch())
        return long_answer(iter(self._rows(topic)), list, "entries")

    @route("GET /v1/presence/{topic:text}/{entry:text}", "read", "topic")
    @described(answer=ENTRIES)
    async def entry(self, request: Request) -> Response:
        """One entry, as often as it was added; 404 when it is absent."""
        topic, entry = _topic(request), request.path_params["entry"]
        with refusals():
            rows = self._rows(topic, element_to_key(entry))
        if not rows:
            raise Problem(404, f"{entry!r} is not present in {topic!r}")
        return answer({"entries": rows})

    def _rows(self, topic: str, only: bytes | None = None) -> list[dict[str, Any]]:
        return [
            {"entry": plain(entry), "member": member, "data": plain(data)}
            for _, member, entry, data in inner.active_peer(self.node).presences.held(topic, only)
        ]

    @route("POST /v1/presence/{topic:text}/{entry:text}", "write", "topic")
    @described(body=Any, may_be_empty=True, media=EVENTS)
    async def entry_stay(self, request: Request) -> Response:
        """Add an entry for as long as the request is open."""
        topic, entry = _topic(request), request.path_params["entry"]
        _check_no_ttl(request)
        presences, reader = inner.active_peer(self.node).presences, EventReader[dict[str, Any]]()
        key = self._add(topic, entry, await request.body())

        def look(_: bytes) -> None:
            if not presences.holds(key):
                presences.unfollow(topic, look)
                reader.notice({"kind": "removed", "topic": topic, "entry": entry})
                reader.close()

        def end() -> None:
            presences.unfollow(topic, look)
            self._withdraw(key)

        presences.follow(topic, look)
        reader.notice({"kind": "added", "topic": topic, "entry": entry})
        return stream(inner.until_left(self.node, reader), end)

    @route("PUT /v1/presence/{topic:text}/{entry:text}", "write", "topic")
    @described(
        query={"ttl": TIME, "id": str},
        needs=("ttl",),
        body=Any,
        may_be_empty=True,
        answer=fields(topic=str, entry=str, ttl=float),
    )
    async def entry_renew(self, request: Request) -> Response:
        """Add an entry for a time, or longer. Each ``?id=`` adds it once more."""
        name, seconds = _entry_name(request), _ttl(request)
        presences, body = inner.active_peer(self.node).presences, await request.body()
        held = self.entries.get(name)
        if held is None or held.body != body or not presences.holds(held.key):
            before, held = held, Held(self._add(*name[:2], body), body)
            if before is not None:
                self._withdraw(before.key)
        self.entries.hold(name, held, seconds)
        return answer({**request.path_params, "ttl": seconds})

    @route("DELETE /v1/presence/{topic:text}/{entry:text}", "write", "topic")
    @described(query={"id": str}, answer=fields(topic=str, entry=str))
    async def entry_remove(self, request: Request) -> Response:
        """Remove what such a request has added, 404 if it is not there any more."""
        name = _entry_name(request)
        if self.entries.get(name) is None:
            raise Problem(404, f"no request at this agent holds {name[1]!r} in {name[0]!r}")
        self.entries.end(name)
        return answer(request.path_params)

    def _add(self, topic: str, entry: str, body: bytes) -> str:
        """Add an entry with the body of its request as data; returns the key that it has."""
        data = parse_json(body) if body else None
        with refusals():
            return inner.active_peer(self.node).presences.add(topic, entry, data)

    def _withdraw(self, key: str) -> None:
        with suppress(NodeClosed):  # it has ended with the node
            inner.active_peer(self.node).presences.withdraw(key)

    # Owners.

    @route("GET /v1/owners/{key:text}", "read", "key")
    @described(
        query={"n": {**COUNT, "minimum": 1}, "where": str, "weights": str, "zones": str},
        answer=fields(key=str, owners=listed(MEMBER), mine=bool),
    )
    async def owners(self, request: Request) -> Response:
        """The member that owns a key, or the first ``?n=``; 404 when none may."""
        key, query = request.path_params["key"], request.query_params
        text = query.get("n", "1")
        n = number(text, f"n: {text!r} is not a number of owners, from 1", least=1)
        with refusals():
            conditions = selected(map(parse, query.getlist("where")))
            owners = self.node.owners(
                key,
                n,
                where=where(**conditions) if conditions else None,
                weights=query.get("weights", ""),
                zones=query.get("zones", ""),
            )
        if not owners:
            raise Problem(404, f"no member may own {key!r}")
        mine = any(owner.name == self.node.name for owner in owners)
        return answer({"key": key, "owners": [*map(member_object, owners)], "mine": mine})

    # Leaders.

    @route("GET /v1/leaders/{name:text}", "read", "name")
    @described(answer=fields(name=str, term=str, member=MEMBER))
    async def leader(self, request: Request) -> Response:
        """The member that leads, and its term; 404 when none does."""
        name = request.path_params["name"]
        found = inner.leader(self.node, name)
        if found is None:
            raise Problem(404, f"no member leads {name!r}")
        return answer({"name": name, "term": found[1], "member": member_object(found[0])})

    @route("POST /v1/leaders/{name:text}", "write", "name")
    @described(query={"candidate": str, "linger": TIME, "majority": bool}, media=EVENTS)
    async def lead(self, request: Request) -> Response:
        """Want to lead for as long as the request is open. With ``?candidate=`` and ``?linger=``, a
        leader goes on for so long after that, unless the client ends it as such a candidate.
        """
        name, reader = request.path_params["name"], EventReader[dict[str, Any]]()
        _check_no_ttl(request)
        linger = duration(request, "linger", 0.0)
        held = name, request.query_params.get("candidate", "")
        if linger and not (held[1] and linger <= LINGER_MAX):
            raise Problem(400, f"linger: up to {LINGER_MAX:g}s, with a name in ?candidate=")

        def changed() -> None:
            if candidate.term is not None:
                reader.notice({"kind": "leading", "name": name, "term": str(candidate.term)})
            else:
                reader.notice({"kind": "lost", "name": name, "why": candidate.why})
                reader.close()

        with refusals():
            majority = flag(request, "majority")
            candidate = Candidate(self.node, name, majority=majority, changed=changed)

        def end() -> None:
            if linger and candidate.term is not None and not candidate.released:
                self.candidates.hold(held, candidate, linger)
            else:
                candidate.resign()

        if linger:
            self.candidates.hold(held, candidate, SECONDS_MAX)
        return stream(inner.until_left(self.node, reader), end)

    @route("PUT /v1/leaders/{name:text}/{candidate:text}", "write", "name")
    @described(
        query={"ttl": TIME, "timeout": TIME, "majority": bool},
        needs=("ttl",),
        answer=fields(name=str, candidate=str, leading=bool, ttl=float),
    )
    async def candidate_renew(self, request: Request) -> Response:
        """Want to lead for a time, or longer. The answer says whether this candidate leads, and
        waits for that, up to ``?timeout=``.
        """
        name, seconds = tuple(request.path_params.values()), _ttl(request)
        majority, timeout = flag(request, "majority"), duration(request, "timeout", None)
        candidate = self.candidates.get(name)
        if candidate is None or candidate.why or candidate.majority != majority:
            self.candidates.end(name)
            with refusals():
                candidate = Candidate(self.node, name[0], majority=majority)
        self.candidates.hold(name, candidate, seconds)
        with trio.move_on_after(min(timeout or 0, seconds)):
            await candidate.elected()
        leading = candidate.term is not None
        term = str(candidate.term) if leading else None
        return answer({**request.path_params, "leading": leading, "term": term, "ttl": seconds})

    @route("DELETE /v1/leaders/{name:text}/{candidate:text}", "write", "name")
    @described(answer=fields(name=str, candidate=str))
    async def candidate_remove(self, request: Request) -> Response:
        """Let others lead, 404 if this is no candidate any more."""
        name, candidate = request.path_params.values()
        if self.candidates.get((name, candidate)) is None:
            raise Problem(404, f"{candidate!r} is no candidate for {name!r} at this agent")
        self.candidates.end((name, candidate))
        return answer(request.path_params)


def _topic(request: Request) -> str:
    topic = str(request.path_params["topic"])
    with refusals():
        check_topic(topic)
    return topic


def _entry_name(request: Request) -> tuple[str, str, str]:
    """What a request and its repetitions have in common, and no other one."""
    return _topic(request), request.path_params["entry"], request.query_params.get("id", "")


def _check_no_ttl(request: Request) -> None:
    if "ttl" in request.query_params:
        raise Problem(400, "ttl: POST lasts as long as the request is open; PUT is for a time")


def _ttl(request: Request) -> float:
    seconds = duration(request, "ttl", None)
    if seconds is None:
        raise Problem(400, "ttl: how long this lasts, like 30s; with POST, as long as the request")
    if not 0 < seconds <= SECONDS_MAX:
        raise Problem(400, "ttl: this lasts from a moment to a year")
    return seconds


WINDOW = {"rate": {**COUNT, "minimum": 1}, "per": TIME, "exact": bool}
"""What a limit is, in the query."""


class LimitRoutes(Resource):
    @route("POST /v1/limits/{name:text}/{key:text}", "write", "name")
    @described(
        query={**WINDOW, "n": COUNT, "timeout": TIME},
        needs=("rate", "per"),
        answer=fields(admitted=bool, remaining=float, reset_at=float),
    )
    async def hit(self, request: Request) -> Response:
        """Whether this may happen now, ``?n=`` times; then it is counted."""
        key, limiter = request.path_params["key"], self._limiter(request)
        timeout, n = duration(request, "timeout", 1.0), _times(request, "n", "1")
        with refusals():
            if isinstance(limiter, Limiter):
                admitted = limiter.hit(key, n)
            else:
                admitted = await limiter.hit(key, n, timeout=timeout)
        return answer({"admitted": admitted, **_state(limiter, key)})

    @route("GET /v1/limits/{name:text}/{key:text}", "read", "name")
    @described(query=WINDOW, needs=("rate", "per"), answer=fields(remaining=float, reset_at=float))
    async def left(self, request: Request) -> Response:
        """How often this may still happen, and until when."""
        limiter = self._limiter(request)
        with refusals():
            return answer(_state(limiter, request.path_params["key"]))

    def _limiter(self, request: Request) -> Limiter | ExactLimiter:
        name, rate = request.path_params["name"], _times(request, "rate")
        length = duration(request, "per", None)
        if length is None:
            raise Problem(400, "per: the length of a window, like 60s")
        make = self.node.exact_limiter if flag(request, "exact") else self.node.limiter
        with refusals():
            return make(name, rate=rate, per=length)


def _state(limiter: Limiter | ExactLimiter, key: str) -> dict[str, float]:
    return {"remaining": limiter.remaining(key), "reset_at": limiter.reset_at(key)}


def _times(request: Request, name: str, default: str = "") -> int:
    text = request.query_params.get(name, default)
    if not text:
        raise Problem(400, f"{name}: how often, a whole number, as in ?{name}=5")
    return number(text, f"{name}: {text!r} is not how often: a whole number from 0", digits=19)


SECONDS_MAX = 365 * 86400.0
"""The longest time that a client can hold something without a word."""

T = TypeVar("T")


class Leases(Generic[T]):
    """What clients hold for a time under names of theirs, and lose unless they renew it: a client
    that crashes costs nothing after that.
    """

    def __init__(self, give_up: Callable[[T], None]) -> None:
        """`give_up` is called with each thing that is not held any more."""
        self._give_up = give_up
        self._held: dict[Hashable, T] = {}
        self._timers = Timers()
        self._sleep = trio.CancelScope()

    async def run(self) -> None:
        """Give up what was not renewed in time; when this is cancelled, everything."""
        try:
            while True:
                for action in self._timers.due(clock()):
                    action(0)
                with trio.CancelScope() as self._sleep:
                    self._set_alarm()
                    await trio.sleep_forever()
        finally:
            for name in list(self._held):
                self.end(name)

    def get(self, name: Hashable) -> T | None:
        """What is held under a name."""
        return self._held.get(name)

    def hold(self, name: Hashable, thing: T, seconds: float) -> None:
        """Hold a thing under a name for so long from now on."""
        self._held[name] = thing
        self._timers.set(name, clock() + int(seconds * NS), lambda _: self.end(name))
        self._set_alarm()

    def end(self, name: Hashable) -> None:
        """Give up what is held under a name, if anything is."""
        if name in self._held:
            self._timers.stop(name)
            self._give_up(self._held.pop(name))

    def _set_alarm(self) -> None:
        if self._timers.next is not None:
            wait = (self._timers.next - clock()) / NS
            self._sleep.deadline = trio.current_time() + wait
