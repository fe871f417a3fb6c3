"""The dashboard, a page at `/` that shows the cluster while it changes.

The page is made of the plain files in `agent/dashboard`, which need no token. Everything else that
it shows and does goes through routes that do. Where agents ask for tokens, it sends one once, to
`/v1/login`, and the browser keeps it in a cookie that no script can read: see `Entrance`.
"""

from __future__ import annotations

import logging
import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import AsyncGenerator, Callable, Iterator
from contextlib import suppress
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple

import trio
from starlette.requests import Request
from starlette.responses import Response

from coterie.agent.access.origin_checks import cookie_name
from coterie.agent.http.messaging import everything
from coterie.agent.http.requests.bodies import (
    SLICE_SECONDS,
    Stream,
    answer,
    plain,
    plain_key,
    to_json,
)
from coterie.agent.http.requests.problems import Problem, refusals
from coterie.agent.http.requests.routing import TOKEN, Resource, route
from coterie.agent.http.requests.schemas import COUNT, described, fields, listed
from coterie.agent.http.requests.serializers import member_object
from coterie.agent.http.requests.streams import EVENTS, stream_object
from coterie.crdt import BoundedCounter, CrdtError, LWWMap, MVRegister, ORMap, ORSet, Replicated
from coterie.crdt.keys import after_prefix, decode_key, encode_key, escape, split
from coterie.crdt.paths import section, walk
from coterie.crdt.schema import TYPES
from coterie.crdt.store import INTERNAL, Store
from coterie.crdt.values import key_to_element
from coterie.node import internal_api as inner
from coterie.node.coordination.limiter_stats import LIMITS
from coterie.node.errors import SyncTimeout

FOLDER = Path(__file__).parent.parent / "dashboard"

MEDIA = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".mjs": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}
"""The files that are served, by their suffixes."""

FILES = {
    path.relative_to(FOLDER).as_posix(): path.read_bytes()
    for path in FOLDER.rglob("*.*")
    if path.suffix in MEDIA
}
"""Their contents, read once: an upgrade may remove them while the agent runs."""

HEADERS = {
    "Cache-Control": "no-cache",  # asked for each time, with the ETag
    "Content-Security-Policy": (
        "default-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'; "
        "object-src 'none'; require-trusted-types-for 'script'; trusted-types 'none'"
    ),
    "Referrer-Policy": "same-origin",
    "X-Content-Type-Options": "nosniff",
}
"""With these, a browser runs no script but these files, even if a page were to insert one."""

LOOK = 1.0
"""Seconds between two looks at what the page shows all the time."""

SAME = '{"kind":"same"}'
"""Says that nothing has changed, so that the page can tell that from an agent that hangs."""

AGREE = 1.0
"""Seconds that members have to say whether they hold all data."""

LISTED = 100
"""The most topics, leaderships and limits that the page lists, each."""

CASES = 100
"""The most suspicions that the page lists."""

COOKIE_SECONDS = 30 * 86400
"""Seconds for which a browser keeps a token."""


class DashboardRoutes(Resource):
    @route("GET /", "read", "*")
    @described(media="text/html")
    async def page(self, request: Request) -> Response:
        """The page itself."""
        return _file("index.html", request)

    @route("GET /dashboard/{file:path}", "read", "*")
    @described(media="*/*")
    async def file(self, request: Request) -> Response:
        """A file that the page loads."""
        return _file(request.path_params["file"], request)

    @route("POST /v1/login", "read", "*")
    @described(answer=fields(cookie=str))
    async def login(self, request: Request) -> Response:
        """Have the browser keep the token of this request, which `Entrance` has accepted."""
        kind, _, token = request.headers.get("authorization", "").partition(" ")
        return _with_cookie(request, token.strip() if kind.lower() == "bearer" else "")

    @route("DELETE /v1/login", "read", "*")
    @described(answer=fields(cookie=str))
    async def logout(self, request: Request) -> Response:
        """Have the browser forget it."""
        return _with_cookie(request, "")

    @route("GET /v1/dashboard/live", "read")
    @described(media=EVENTS)
    async def live(self, request: Request) -> Response:
        """Server-sent events: `state`, whenever it has changed, or else `same`, about every second;
        and in between what `/v1/monitor` has, but of the log the warnings alone.
        """
        token = request.scope.get(TOKEN)
        return Stream(self._live("" if token is None else token.name), EVENTS)

    async def _live(self, token: str) -> AsyncGenerator[str, None]:
        # The rest of the log tells of member events, which come by themselves.
        with everything(self.node, logging.WARNING) as reader:
            told, due = "", trio.current_time()
            while True:
                event = None
                with trio.move_on_at(due):
                    try:
                        event = await anext(reader)
                    except StopAsyncIteration:
                        return
                if event is not None:
                    yield f"data: {to_json(stream_object(event))}\n\n"
                    continue
                state = to_json(await self._state() | {"token": token})
                yield f"data: {SAME if state == told else state}\n\n"
                told, due = state, trio.current_time() + LOOK

    async def _state(self) -> dict[str, Any]:
        """What the page shows all the time."""
        node, store = self.node, inner.peer(self.node).store
        digest = await inner.digest(node)
        members = [member_object(member) for member in inner.members(node)]
        for member in members:
            if member["rtt"] is not None:  # it changes with each probe, by less than matters
                member["rtt"] = float(f"{member['rtt']:.2g}")
        return {
            "kind": "state",
            "name": node.name,
            "address": str(node.address),
            "phase": node.phase,
            "ready": node.readiness.ready,
            "reason": node.readiness.reason,
            "quorum": node.quorum.state,
            "digest": digest,
            "bytes": store.hashes.size,
            "version": store.version,
            "members": members,
        }

    @route("GET /v1/dashboard/suspicions", "read")
    @described(answer=fields(cases=listed(Any)))
    async def suspicions(self, _: Request) -> Response:
        """The suspicions of all members that this agent remembers, the latest first, as in
        `/v1/members/{name}/why`.
        """
        cases = [
            {"name": member.name, **case}
            for member in self.node.members()
            for case in self.node.why(member.name)
        ]
        cases.sort(key=lambda case: float(case["began_ago"]))
        return answer({"cases": cases[:CASES]})

    @route("GET /v1/dashboard/agreement", "read")
    @described(answer=fields(holding=listed(str), lacking=listed(str)))
    async def agreement(self, _: Request) -> Response:
        """Which running members hold all data that this agent has, by their own word of now, and
        which did not say so within a second.
        """
        context, own = inner.active_peer(self.node).context(), self.node.name
        others = [m.name for m in self.node.members() if m.state in ("alive", "suspect")]
        running = [own, *(name for name in others if name != own)]  # also while it leaves
        with suppress(SyncTimeout):
            await self.node.sync(acks=len(running), timeout=AGREE)
        holding = {own, *inner.peer(self.node).held_by(context)}
        return answer(
            {
                "holding": [name for name in running if name in holding],
                "lacking": [name for name in running if name not in holding],
            }
        )

    @route("GET /v1/dashboard/coordination", "read")
    @described(answer=fields(presence=listed(Any), leaders=listed(Any), limits=listed(Any)))
    async def coordination(self, _: Request) -> Response:
        """Who is present, who leads, and what is limited: the first of each, by name. Members say
        which limits they have used, and how often since their start.
        """
        peer = inner.active_peer(self.node)
        topics = sorted(topic for topic in peer.presences.topics() if not topic.startswith("\0"))
        presence = [
            {"topic": topic, "entries": peer.presences.count(topic)} for topic in topics[:LISTED]
        ]
        leaders = []
        for name in sorted(peer.elections.names())[:LISTED]:
            leader = inner.leader(self.node, name)
            candidates = sorted({*peer.elections.candidates(name)})
            member = None if leader is None else leader[0].name
            leaders.append({"name": name, "member": member, "candidates": candidates})
        limits: dict[tuple[str, int, float], list[int]] = {}
        async for told in await self.node.query(LIMITS, timeout=AGREE):
            for name, rate, per, *counts in _limits_in(told.payload):
                sums = limits.setdefault((name, rate, per), [0, 0])
                sums[:] = map(sum, zip(sums, counts, strict=True))
        rows = [
            {"name": name, "rate": rate, "per": per, "admitted": admitted, "refused": refused}
            for (name, rate, per), (admitted, refused) in sorted(limits.items())[:LISTED]
        ]
        return answer({"presence": presence, "leaders": leaders, "limits": rows})


def _limits_in(payload: object) -> list[list[Any]]:
    """What a member says of its limits; a later release may say it otherwise."""
    kinds = [(str,), (int,), (int, float), (int,), (int,)]
    return [
        row
        for row in (payload if isinstance(payload, list) else ())
        if isinstance(row, list)
        and len(row) == len(kinds)
        and all(type(part) in kind for part, kind in zip(row, kinds, strict=True))
    ]


def _file(name: str, request: Request) -> Response:
    """A file of the page, or 304 if the browser has it."""
    content = FILES.get(name)
    if content is None:
        raise Problem(404, f"the dashboard has no file {name!r}")
    headers = HEADERS | {"ETag": f'"{sha256(content).hexdigest()[:16]}"'}
    if request.headers.get("if-none-match", "").removeprefix("W/") == headers["ETag"]:
        return Response(status_code=304, headers=headers)
    return Response(content, headers=headers | {"Content-Type": MEDIA[Path(name).suffix]})


def _with_cookie(request: Request, token: str) -> Response:
    """Set the cookie with a token, or remove it if there is none. It is sent to the paths beside
    that of the login, and only over TLS if the page came so: a proxy may speak that.
    """
    name = cookie_name(request.headers)
    response = answer({"cookie": name})
    response.set_cookie(
        name,
        token,
        max_age=COOKIE_SECONDS if token else 0,
        path=None,
        secure=request.headers.get("origin", "").startswith("https:"),
        httponly=True,
        samesite="strict",
    )
    return response


ROWS = 100
"""The rows of a page."""

SHOWN = 200
"""The characters of a value that a row has."""

WHOLE = 1_000_000
"""The characters of a value that are sent when it is asked for alone: more would stop a browser."""

SEARCH_SECONDS = 2.0
"""Seconds of looking for rows with a text. The next page goes on from there."""


class Row(NamedTuple):
    """A name, an entry or an element."""

    start: bytes
    """The key in the store with which it begins."""
    label: str
    """What a reader may look for."""
    content: Callable[[], dict[str, Any]]
    """What a page says of it; `KeyError` when it is gone."""


class BrowsingRoutes(Resource):
    """The data of a node, page by page, for a reader who looks around in it.

    A map may have a million entries, and an entry a mebibyte. So a page has `ROWS` rows with the
    beginning of each value, and tells where the next one begins. Values are texts with the JSON
    that this agent writes, because a browser would round large numbers.

    A *place* stands for a value, also for one within a map of values. It is what all keys of that
    value in the store begin with; the empty place has all names.
    """

    @route("GET /v1/dashboard/data", "read")
    @described(
        query=dict.fromkeys(("place", "name", "type", "start", "find"), str),
        answer=fields("type", "text", entries=COUNT, type=str, text=str),
    )
    async def data(self, request: Request) -> Response:
        """What is at a ``?place=``, from the row `start` on, of the rows that contain `find`.

        A `name` there and its `type` stand for a place too, before anything is there. What is there
        under that name is found whatever its type. The answer has the number of all `entries`, and
        for a value its `type` and the `path` to it. Then either the `text` of a single value, or
        `rows` and where the `next` page begins, null after the last.
        """
        store = await self._sorted()
        place = _place(request, store)
        value, start = _opened(store, place), _bytes(request, "start") or place
        if not start.startswith(place):
            raise Problem(400, "start: no row of this place begins there")
        content: dict[str, Any] = {"entries": _count(store, place)}
        if value is not None:
            content |= {"type": value.NAME, "path": _path(place)}
        if isinstance(value, BoundedCounter):
            content["rights"] = str(value.rights)
        rows = _rows(store, place, value, start)
        if rows is None:
            assert value is not None, "the empty place has rows"
            return answer(content | _cut(to_json(plain(value.value)), WHOLE))
        return answer(content | await _page(rows, request.query_params.get("find", "")))

    @route("GET /v1/dashboard/text", "read")
    @described(
        query={"place": str, "start": str}, needs=("place", "start"), answer=fields(text=str)
    )
    async def text(self, request: Request) -> Response:
        """The `text` of the one row that begins at `start`, or its beginning, which is `cut_from` a
        longer one. 404 when it is gone.
        """
        store, place = await self._sorted(), _bytes(request, "place")
        value, start = _opened(store, place), _bytes(request, "start")
        if isinstance(value, LWWMap) and start.startswith(place):
            with suppress(KeyError, CrdtError):
                found = value[decode_key(start[len(place) :])]
                return answer(_cut(to_json(plain(found)), WHOLE))
        raise Problem(404, "the entry is gone")

    async def _sorted(self) -> Store:
        """The store, when few keys are left to sort."""
        await inner.sort(self.node)
        return inner.peer(self.node).store


async def _page(rows: Iterator[Row], find: str) -> dict[str, Any]:
    """The first rows that contain a text. Other tasks run in between."""
    wanted, found = find.casefold(), list[dict[str, Any]]()
    began = pause = time.monotonic()
    for row in rows:
        now = time.monotonic()
        if len(found) == ROWS or now - began > SEARCH_SECONDS:
            return {"rows": found, "next": _text(row.start)}
        if wanted in row.label.casefold():
            with suppress(KeyError):
                found.append(row.content())
        if now - pause > SLICE_SECONDS:
            await trio.lowlevel.checkpoint()
            pause = time.monotonic()
    return {"rows": found, "next": None}


def _place(request: Request, store: Store) -> bytes:
    """The place that a request is for."""
    around = _bytes(request, "place")
    name, wanted = (request.query_params.get(key) for key in ("name", "type"))
    kind = next((kind for kind in TYPES.values() if wanted == kind.NAME), None)
    if name is None or kind is None:
        return around
    with refusals():
        places = [section(around, name, each) for each in (kind, *TYPES.values())]
    return next((place for place in places if store.order.count(place)), places[0])


def _path(place: bytes) -> list[dict[str, Any]]:
    """The keys on the way to a value, each with its place."""
    steps = [(decode_key(step.name), place[: step.end]) for step in walk(place, TYPES)]
    return [
        {"key": plain_key(key), "is_text": isinstance(key, str), "place": _text(within)}
        for key, within in steps
    ]


def _opened(store: Store, place: bytes) -> Replicated | None:
    """The value at a place; None for the empty one. `Problem` when it stands for none."""
    if not place:
        return None
    try:
        *_, last = walk(place, TYPES)
        if last.end != len(place):
            raise CrdtError("it goes on")
    except (CrdtError, ValueError):
        raise Problem(400, "place: this stands for no value") from None
    kind = last.kind.KIND
    value: Replicated = TYPES[kind].over(store, place, (kind, len(place)))
    return value


def _count(store: Store, place: bytes) -> int:
    """The number of entries at a place, without those that are for no user."""
    own = 0 if place else store.order.count(escape(encode_key(INTERNAL)))
    return store.order.count(place) - own


def _rows(
    store: Store, place: bytes, value: Replicated | None, start: bytes
) -> Iterator[Row] | None:
    """The rows at a place, in order; None for a single value."""
    match value:
        case None | ORMap():
            return _values(store, place, start)
        case ORSet():
            return (_element(key, place) for key in store.order.walk(start, after_prefix(place)))
        case LWWMap():
            keys = store.order.walk(start, after_prefix(place))
            return (_entry(key, place, value) for key in keys)
        case MVRegister():
            texts = (to_json(plain(each)) for each in value.value)
            return (Row(b"", text, partial(_cut, text, WHOLE)) for text in texts)
    return None


def _values(store: Store, place: bytes, start: bytes) -> Iterator[Row]:
    """The values directly within a place. A name comes twice if it was created concurrently with
    two types.
    """
    at: bytes | None = start
    while at is not None and (key := store.order.first(at, place)) is not None:
        name, end = split(key, len(place))
        label, within = plain_key(decode_key(name)), key[: end + 1]
        if place or not label.startswith(INTERNAL):
            yield Row(within, label, partial(_value, store, label, within))
        at = after_prefix(within)


def _value(store: Store, label: str, place: bytes) -> dict[str, Any]:
    value = _opened(store, place)
    assert value is not None, "only the empty place has no value"
    content = {"key": label, "place": _text(place), "type": value.NAME}
    if isinstance(value, ORMap | ORSet | LWWMap):
        return content | {"entries": _count(store, place)}
    return content | _cut(to_json(plain(value.value)), SHOWN)


def _element(key: bytes, place: bytes) -> Row:
    element = key_to_element(key[len(place) :])
    is_text = isinstance(element, str)
    label = str(element) if is_text else to_json(plain(element))
    return Row(key, label, lambda: {"key": label, "is_text": is_text})


def _entry(key: bytes, place: bytes, entries: LWWMap) -> Row:
    name = decode_key(key[len(place) :])
    label = plain_key(name)

    def content() -> dict[str, Any]:
        known = {"key": label, "start": _text(key), "is_text": isinstance(name, str)}
        return known | _cut(to_json(plain(entries[name])), SHOWN)

    return Row(key, label, content)


def _cut(text: str, most: int) -> dict[str, Any]:
    """A text, or its beginning; and then the size of the whole."""
    return {"text": text[:most]} | ({"cut_from": len(text)} if len(text) > most else {})


def _bytes(request: Request, name: str) -> bytes:
    """A key of the store in the query."""
    try:
        return urlsafe_b64decode(request.query_params.get(name, "").encode("ascii"))
    except ValueError:
        raise Problem(400, f"{name}: this is none that the agent has given") from None


def _text(key: bytes) -> str:
    """A key of the store for the query."""
    return urlsafe_b64encode(key).decode("ascii")
