"""What the routes of all types of data share: how a value is opened, changed and listed.

Reads and writes need local memory alone, so they are answered during any partition. A write with
``?acks=N|majority|all&timeout=SECONDS`` is answered when so many members hold it, or at the
time-out with 503 and the number that was reached; the write stays in both cases. Clients repeat a
request after 503: `idempotency` is there for that.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, islice, pairwise
from typing import Any, TypeVar

import trio
from starlette.requests import Request
from starlette.responses import Response

from coterie.agent.http.operations import ANY, MEMBER, TYPES, Operation
from coterie.agent.http.requests import idempotency as conditions
from coterie.agent.http.requests.bodies import (
    acks,
    answer,
    duration,
    long_answer,
    plain,
    read_described,
)
from coterie.agent.http.requests.idempotency import CarriedOut, tagged
from coterie.agent.http.requests.problems import Problem, refusals
from coterie.agent.http.requests.routing import Need, Resource, RouteFor, check_is_whole, route
from coterie.agent.http.requests.schemas import Schema, described, fields, mapping
from coterie.crdt import CrdtError, InsufficientRights, MVRegister, Replicated
from coterie.crdt.keys import close, encode_key
from coterie.crdt.schema import TYPES as KINDS
from coterie.crdt.store import DROPPED, INTERNAL
from coterie.node import internal_api as inner
from coterie.node.errors import SyncTimeout
from coterie.node.node import Node

ACKS_TIMEOUT = 5.0

ENTRIES_AT_ONCE = 200
"""Entries that are written before other tasks run, which takes some milliseconds."""

T = TypeVar("T")
R = TypeVar("R", bound=Replicated)

Handler = Callable[[Request], Awaitable[Response]]
Change = Callable[[], object]


class Values(Resource):
    """The values of one node, as the routes open and change them."""

    def __init__(self, node: Node, carried_out: CarriedOut) -> None:
        super().__init__(node)
        self.carried_out = carried_out
        self.shown: dict[type[Replicated], Callable[[Any], Response]] = {}
        """What a client gets for a value of each type."""

    # All types.

    @route("GET /v1/names", "read", "?prefix")
    @described(query={"prefix": str}, answer=fields(names=mapping(str)))
    async def names(self, request: Request, only: type[Replicated] | None = None) -> Response:
        """The names in use that begin with ``?prefix=``, each with its type."""
        await inner.sort(self.node)
        with refusals():
            types = inner.peer(self.node).store.types(request.query_params.get("prefix", ""))
            pairs = ((name, kind.NAME) for name, kind in types if only in (None, kind))
            return long_answer(pairs, dict, "names")

    @route("DELETE /v1/names/{name:text}", "write", "name")
    @described(writes=True, answer=fields(dropped=str))
    async def drop(self, request: Request) -> Response:
        """Remove everything under a name that this member has seen, whatever its type; 404 when
        there is nothing.
        """
        await inner.sort(self.node)
        name = name_of(request)
        changes: list[Change] = [partial(self.node.drop, name)]
        with refusals():
            steps = inner.active_peer(self.node).store.count(close(encode_key(name))) // DROPPED
        changes[:0] = [partial(inner.drop_some, self.node, name)] * steps
        absent = f"there is nothing under {name!r}"
        return await self.write(
            request,
            changes,
            lambda: {"dropped": name},
            read=lambda: self._read(request),
            absent=absent,
        )

    # One value.

    def _read(self, request: Request) -> Response:
        """What a client gets for the name in the path, whatever its type."""
        kind = type_of(self.node, name_of(request))
        if kind is None:
            raise Problem(404, f"there is nothing under {name_of(request)!r}")
        return self.shown[kind](self.open(request, kind))

    def open(self, request: Request, kind: type[R]) -> R:
        """The value that the path names; 409 when the name has another type."""
        try:
            return self.node.open_value(name_of(request), kind)
        except CrdtError as error:
            raise Problem(409, str(error)) from None
        except (TypeError, ValueError) as error:
            raise Problem(400, str(error)) from None

    async def write(
        self,
        request: Request,
        changes: Iterable[Change],
        content: Callable[[], Mapping[str, Any] | None] = lambda: None,
        whole: Callable[[], Response] | None = None,
        *,
        read: Callable[[], Response],
        absent: str = "",
    ) -> Response:
        """Make changes, once for each ``Idempotency-Key``, and answer when as many members hold
        them as the request asks for.

        The answer is the `content`, which repetitions get again; or `whole`, which is made anew for
        them, because it is long or would outlive the value. `read` is what a client gets at this
        path, for conditions. A `KeyError` means that there is nothing to change: 404, `absent`.
        """
        query, wishes = request.query_params, _wishes(request)
        wanted = acks(query["acks"]) if "acks" in query else None
        timeout = duration(request, "timeout", ACKS_TIMEOUT)

        async def act() -> Mapping[str, Any] | None:
            note, name = await self.carried_out.note(request), name_of(request)
            conditions.check(request, read, lambda: type_of(self.node, name) is not None)
            with refusals(absent):
                for change, following in pairwise(chain(changes, [None])):
                    assert change is not None, "only the end is none"
                    if following is None and note is not None:
                        with self.node.batch():
                            change()
                            note(done := content())
                        return done
                    with inner.looking(self.node):
                        change()
                    if following is not None:
                        await inner.sort(self.node)
                        await trio.lowlevel.checkpoint()
            return content()

        written = await self.carried_out.once(request, act)
        try:
            if wanted is not None:
                await self.node.sync(acks=wanted, timeout=timeout)
        except SyncTimeout as error:
            held: dict[str, Any] = {
                "reached": error.reached,
                "wanted": error.wanted,
                "missing": error.missing,
            }
            if "respond-async" in wishes:
                return answer(held, 202)
            detail = f"{error}; the write stays and goes on replicating"
            raise Problem(503, detail, **held) from None
        if "return=minimal" in wishes:
            return Response(status_code=204, headers={"Preference-Applied": "return=minimal"})
        return answer(written or content() or {}) if whole is None else whole()


def type_of(node: Node, name: str) -> type[Replicated] | None:
    """The type of a name, if it is in use."""
    types = inner.peer(node).store.types(name)  # those that begin so, in order
    return next((kind for found, kind in islice(types, 1) if found == name), None)


def name_of(request: Request) -> str:
    """The name in the path; 400 for those of coterie itself."""
    name = str(request.path_params["name"])
    if name.startswith(INTERNAL):
        raise Problem(400, f"names that begin with {INTERNAL!r} are coterie's own")
    return name


def steps(items: Iterable[T], write: Callable[[list[T]], object]) -> Iterator[Change]:
    """Changes that each write some of the items."""
    rest = iter(items)
    while part := list(islice(rest, ENTRIES_AT_ONCE)):
        yield partial(write, part)


async def check_all(items: Iterable[T], check: Callable[[T], object]) -> None:
    """Check all items before any is written; other tasks run in between."""
    for number, item in enumerate(items, 1):
        check(item)
        if number % ENTRIES_AT_ONCE == 0:
            await trio.lowlevel.checkpoint()


def ttl(request: Request) -> float | None:
    """The time after which a write ends."""
    return duration(request, "ttl", None)


def check_stays(request: Request) -> None:
    """Refuse a `ttl` where there is nothing that could end."""
    if ttl(request) is not None:
        what = "only elements, entries, registers and whole names end by themselves"
        raise Problem(400, f"ttl: {what}")


def _wishes(request: Request) -> set[str]:
    """The preferences in the ``Prefer`` headers (RFC 7240), without their parameters."""
    if "prefer" not in request.headers:
        return set()
    wishes = ",".join(request.headers.getlist("prefer")).lower().split(",")
    return {wish.partition(";")[0].replace(" ", "").replace('"', "") for wish in wishes}


class TypeRoutes:
    """The handlers for the values of one type.

    An operation is carried out by the method of its name here; if there is none, by that of the
    value itself.
    """

    def __init__(self, values: Values, name: str) -> None:
        self.values = values
        self.type = TYPES[name]
        self.kind: Any = next(kind for kind in KINDS.values() if name == kind.NAME)
        values.shown[self.kind] = self.shown

    def routes(self) -> list[RouteFor]:
        return [
            RouteFor(f"/v1/{self.type.path}", self.names, "GET", Need("read", "?prefix")),
            *map(self._route, self.type.operations),
        ]

    def _route(self, operation: Operation) -> RouteFor:
        """The route of an operation, whose handler looks for a name: so keys are sorted before."""
        method, _, rest = operation.request.partition(" ")
        handler: Handler = getattr(self, operation.name, None) or self._calling(operation)

        @described(
            answer=operation.answer or self.type.answer,
            body=operation.body,
            query=operation.query,
            writes=method != "GET",
        )
        async def handle(request: Request) -> Response:
            await inner.sort(self.values.node)
            return await handler(request)

        handle.__doc__ = operation.text or handler.__doc__
        path = f"/v1/{self.type.path}/{{name:text}}{rest}"
        return RouteFor(path, handle, method, Need("read" if method == "GET" else "write", "name"))

    def open(self, request: Request) -> Any:
        """The value that the path names."""
        return self.values.open(request, self.kind)

    def shown(self, value: Any) -> Response:
        """What a client gets for a value."""
        return answer(_content(value))

    @described(query={"prefix": str}, answer=fields(names=mapping(str)))
    async def names(self, request: Request) -> Response:
        """The names of this type that begin with ``?prefix=``."""
        return await self.values.names(request, self.kind)

    async def get(self, request: Request) -> Response:
        """The value."""
        return tagged(request, self.shown(self.open(request)))

    async def delete(self, request: Request) -> Response:
        """Remove what is under the name."""
        self.open(request)
        return await self.values.drop(request)

    async def emptied(
        self,
        request: Request,
        keys: Callable[[Any], Iterable[Any]],
        remove: Callable[[Any, Any], object],
    ) -> Response:
        """Remove all entries of a value, and answer with what is left."""
        value = self.open(request)
        check_is_whole(request, lambda name: self.values.node.open_value(name, self.kind))

        def remove_some(part: list[Any]) -> None:
            for key in part:
                if key in value:
                    remove(value, key)

        changes, left = steps(keys(value), remove_some), partial(self.shown, value)
        return await self.values.write(request, changes, whole=left, read=left)

    def _calling(self, operation: Operation) -> Handler:
        """A handler that gives what is in the body to the method of the value."""

        async def handle(request: Request) -> Response:
            value, given, options = self.open(request), [], {}
            if "ttl" in operation.query:
                options["ttl"] = ttl(request)
            elif operation.body is not None:
                check_stays(request)
            if operation.body is not None:
                given = await self._given(request, operation.body)
            method, arguments = _method(operation, given)

            def change() -> None:
                try:
                    getattr(value, method)(*arguments, **options)
                except InsufficientRights as error:
                    raise Problem(409, str(error), rights=value.rights) from None

            write = partial(self.values.write, request, [change], read=partial(self.shown, value))
            if operation.body == ANY:  # it may be long, or end before the request is repeated
                sent = given if self.kind is MVRegister else given[0]
                return await write(whole=lambda: answer({"value": sent}))
            return await write(lambda: _content(value))

        return handle

    async def _given(self, request: Request, body: Schema) -> list[Any]:
        """What a body has for a method."""
        content, properties = await read_described(request), body.get("properties")
        if properties is None:
            return [content]
        to = content["to"] if properties.get("to") == MEMBER else None
        if to is not None and all(member.name != to for member in self.values.node.members()):
            raise Problem(404, f"there is no member {to!r}")
        return [content[name] for name in properties]


def _method(operation: Operation, given: list[Any]) -> tuple[str, list[Any]]:
    """The method of the value, and what it takes."""
    if not operation.opposite:
        return operation.name, given
    (amount,) = given
    name = operation.opposite if amount is False or amount < 0 else operation.name
    return name, [] if isinstance(amount, bool) else [abs(amount)]


def _content(value: Any) -> dict[str, Any]:
    content = {"value": plain(value.value)}
    return content | {"rights": value.rights} if hasattr(value, "rights") else content
