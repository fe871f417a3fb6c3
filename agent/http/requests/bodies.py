"""JSON over HTTP: reading the bodies of requests and writing answers.

Replicated values can be more than JSON has, and `node.plain` shows them. Its forms are for reading
only: a value that is written over HTTP is stored as the JSON that it is.
"""

from __future__ import annotations

import json
import math
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Mapping
from contextlib import aclosing
from itertools import islice
from types import NoneType
from typing import Any, Literal, NoReturn, TypeVar

import trio
from starlette.requests import Request
from starlette.responses import Response, StreamingResponse
from starlette.types import Message, Receive, Scope, Send

from coterie.agent.http.requests.problems import Problem
from coterie.agent.http.requests.schemas import Schema
from coterie.crdt.values import element_to_key
from coterie.node.durations import seconds
from coterie.node.json_values import plain as plain  # noqa: PLC0414
from coterie.node.json_values import plain_key as plain_key  # noqa: PLC0414

U = TypeVar("U")

BODY_BYTES_MAX = 4 * 1024 * 1024

UNNAMED = ("", "text/plain", "application/octet-stream", "application/x-www-form-urlencoded")
"""The types that clients give to a body when they are told none."""

TAKEN = {"Accept": "application/json", "Accept-Encoding": "identity"}
"""The headers of a refusal of any other body."""

BODY_SECONDS = 60.0
"""Seconds in which the body of a request has to arrive."""


SLICE_SECONDS = 0.002
"""Seconds for which the items of a long answer are gathered before other tasks run."""

SLICE_ITEMS = 64
"""Items after which the time is looked at."""


def answer(content: Mapping[str, Any], status: int = 200) -> Response:
    """A JSON object as a response."""
    return Response(to_json(content).encode(), status, media_type="application/json")


def to_json(content: Any) -> str:
    return ENCODER.encode(content)


AS_IT_COMES = {"X-Accel-Buffering": "no"}
"""Has nginx pass each piece on at once. It would wait until its buffers are full."""


class Stream(StreamingResponse):
    """A response that is sent piece by piece. Its source is closed when the client has gone, and
    not at some later time by the garbage collector.
    """

    def __init__(
        self,
        source: AsyncGenerator[str, None] | AsyncGenerator[bytes, None],
        media_type: str,
        end: Callable[[], None] = lambda: None,
    ) -> None:
        """`end` is called when the response is over, also when it could not begin."""
        super().__init__(source, headers=AS_IT_COMES, media_type=media_type)
        self.source = source
        self.end = end

    async def __call__(self, _: Scope, receive: Receive, send: Send) -> None:
        try:
            await while_connected(receive, lambda: self.stream_response(send))
        finally:
            self.end()

    async def stream_response(self, send: Send) -> None:
        """Send all pieces."""
        async with aclosing(self.source):
            await super().stream_response(send)


async def while_connected(receive: Receive, answer: Callable[[], Awaitable[None]]) -> None:
    """Answer, and stop when the client has gone. An error is not put into a group."""
    failed: list[Exception] = []
    async with trio.open_nursery() as nursery:

        async def watch() -> None:
            while (await receive())["type"] != "http.disconnect":
                pass
            nursery.cancel_scope.cancel()

        nursery.start_soon(watch)
        try:
            await answer()
        except Exception as error:  # noqa: BLE001  # it is raised below
            failed.append(error)
        nursery.cancel_scope.cancel()
    if failed:
        raise failed[0]


def long_answer(
    items: Iterator[Any], kind: type[list[Any] | dict[str, Any]], field: str = "value"
) -> Response:
    """``{"value": …}`` with a list of the items, or an object of the pairs. Other tasks run after
    each slice of them; what does not fit into the first is streamed.
    """
    texts_left = slices(items, kind)
    first, second = next(texts_left, ""), next(texts_left, None)
    opening, closing = ("[", "]") if kind is list else ("{", "}")
    start, end = f'{{"{field}":{opening}{first}', f"{closing}}}"
    if second is None:
        return Response(start + end, media_type="application/json")

    async def texts() -> AsyncGenerator[str, None]:
        yield f"{start},{second}"
        for text in texts_left:
            yield f",{text}"
        yield end

    return Stream(texts(), "application/json")


def slices(items: Iterator[Any], kind: type[list[Any] | dict[str, Any]]) -> Iterator[str]:
    """The items as JSON without brackets, in texts that take some milliseconds to make."""
    while taken := list(islice(items, SLICE_ITEMS)):
        until = time.monotonic() + SLICE_SECONDS
        while time.monotonic() < until and (more := list(islice(items, SLICE_ITEMS))):
            taken += more
        yield to_json(kind(taken))[1:-1]


def gathered(texts: Iterator[str]) -> Iterator[str]:
    """The same texts, joined as far as they take some milliseconds together."""
    parts: list[str] = []
    until = time.monotonic() + SLICE_SECONDS
    for text in texts:
        parts.append(text)
        if time.monotonic() > until:
            yield "".join(parts)
            parts.clear()
            until = time.monotonic() + SLICE_SECONDS
    yield "".join(parts)


def shown(value: Any) -> Any:
    """The value of any type as JSON. As `plain`, but it may have sets: they are lists there, in
    canonical order.
    """
    match value:
        case frozenset():
            return [plain(element) for element in sorted(value, key=element_to_key)]
        case Mapping():
            return {plain_key(key): shown(item) for key, item in value.items()}
        case _:
            return plain(value)


WHOLE = "coterie.whole"
"""The key in the scope of a request that says whether all of it has arrived."""


GONE = "coterie.gone"
"""The key in the scope of a request over HTTP/2 of what takes a function: it is called when the
client has given up, or has gone."""


async def whole_body(scope: Scope, receive: Receive, most: int = BODY_BYTES_MAX) -> bytes | Problem:
    """`read_body` for any request: most are here, or have no body, and need no clock for it."""
    if scope.get(WHOLE):
        body: bytes = (await receive())["body"]
        return body if len(body) <= most else too_large(most)
    if scope["http_version"].startswith("1") and not any(
        name in (b"content-length", b"transfer-encoding") and value != b"0"
        for name, value in scope["headers"]
    ):
        await receive()
        return b""
    return await read_body(receive, most)


async def read_body(receive: Receive, most: int = BODY_BYTES_MAX) -> bytes | Problem:
    """The whole body of a request, or what is wrong with it. One of more than `most` bytes is read
    to its end as well, and not kept: a client that still sends does not hear an answer.
    """
    chunks: list[bytes] = []
    size = 0
    with trio.move_on_after(BODY_SECONDS):
        more = True
        while more:
            message = await receive()
            if message["type"] == "http.disconnect":
                return Problem(400, "the body ends early")
            more = message.get("more_body", False)
            size += len(message.get("body", b""))
            if size <= most:
                chunks.append(message.get("body", b""))
        if size > most:
            return too_large(most)
        return b"".join(chunks)
    return Problem(408, f"the body did not come within {BODY_SECONDS:g} s")


def too_large(most: int) -> Problem:
    """What a client hears whose body has more than `most` bytes."""
    return Problem(413, f"the body has more than {most} bytes")


def once(body: bytes, receive: Receive) -> Receive:
    """Give a body that was read to a route, and then what comes after it."""
    messages: list[Message] = [{"type": "http.request", "body": body, "more_body": False}]

    async def next_message() -> Message:
        return messages.pop() if messages else await receive()

    return next_message


async def read_json(request: Request) -> Any:
    """The body of a request; a `Problem` when it is not JSON. What is JSON is taken under any name:
    curl calls it a form.
    """
    body = await request.body()
    try:
        return parse_json(body)
    except Problem:
        coding = request.headers.get("content-encoding", "identity")
        kind = request.headers.get("content-type", "").partition(";")[0].strip().lower()
        if coding != "identity":
            raise Problem(415, f"the body is {coding}: send it as it is", TAKEN) from None
        if kind not in UNNAMED and not kind.endswith("json"):
            raise Problem(415, f"the body is {kind}, and has to be JSON", TAKEN) from None
        raise


def parse_json(text: bytes) -> Any:
    """JSON as the standard has it, without Python's NaN and Infinity."""
    if not text.strip():
        raise Problem(400, "the body is empty, and has to be JSON")
    try:
        return DECODER.decode(text.decode(json.detect_encoding(text), "surrogatepass"))
    except RecursionError:
        raise Problem(400, "the body is nested too deeply") from None
    except ValueError as error:
        is_bare = isinstance(error, json.JSONDecodeError) and error.pos == 0
        quotes = " (a text needs quotes)" if is_bare else ""
        raise Problem(400, f"the body is not JSON{quotes}: {error}") from None


KINDS: Mapping[str, tuple[Any, ...]] = {
    "string": ("a text", str),
    "integer": ("a whole number", int),
    "number": ("a number", int, float),
    "boolean": ("true or false", bool),
    "array": ("a list", list),
    "object": ("an object", dict),
    "null": ("null", NoneType),
}
"""What clients call the types of JSON Schema, and which those are in Python."""


async def read_described(request: Request) -> Any:
    """The body, which has to have the fields and types that its route is `described` with."""
    return checked(await read_json(request), request.scope["route"].endpoint.details.body)


def checked(value: Any, schema: Schema, what: str = "the body") -> Any:
    """A value as a schema has it; a `Problem` for one with other types or fields."""
    known, types = schema.get("properties"), schema.get("type", [])
    if known is not None:
        if not isinstance(value, dict) or not {*schema["required"]} <= value.keys() <= known.keys():
            raise Problem(400, f"{what} has to be an object with {', '.join(known)}")
        return {name: checked(each, known[name], repr(name)) for name, each in value.items()}
    kinds = [KINDS[name] for name in ([types] if isinstance(types, str) else types)]
    if "integer" in types and type(value) is float and value.is_integer():
        value = int(value)  # JSON has one type of numbers: also 1.0 is whole
    if kinds and all(type(value) not in kind for kind in kinds):  # exactly: true is an int too
        raise Problem(400, f"{what} has to be {' or '.join(name for name, *_ in kinds)}")
    if "const" in schema and value is not schema["const"]:
        raise Problem(400, f"{what} has to be {to_json(schema['const'])}")
    for each in value if "items" in schema else ():
        checked(each, schema["items"], f"each of {what}")
    return value


def duration(request: Request, name: str, usual: U) -> float | U:
    """A length of time in the query, like ``?timeout=2s``, in seconds; or what is usual."""
    text = request.query_params.get(name)
    try:
        return usual if text is None else seconds(text)
    except ValueError as error:
        raise Problem(400, f"{name}: {error}") from None


def flag(request: Request, name: str) -> bool:
    """A yes or no in the query, like ``?undelete=true``; no unless given."""
    text = request.query_params.get(name, "false")
    if text.lower() not in ("true", "false"):
        raise Problem(400, f"{name}: {text!r} is neither true nor false")
    return text.lower() == "true"


def number(text: str, wrong: str, *, least: int = 0, digits: int = 9) -> int:
    """A whole number in a query; `wrong` tells that the text is none, or too small or large."""
    if text.isascii() and text.isdecimal() and len(text) <= digits and int(text) >= least:
        return int(text)
    raise Problem(400, wrong)


def acks(text: str) -> int | Literal["majority", "all"]:
    """How many members have to hold a write, to be checked before anything is written."""
    match text.lower():
        case "majority" | "all" as word:
            return word
        case _:
            wrong = f"acks: {text!r} is neither a positive number, majority nor all"
            return number(text, wrong, least=1)


def _finite(text: str) -> float:
    number = float(text)
    if math.isinf(number):
        raise ValueError(f"{text} is too large for a number")
    return number


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is no JSON number")


# Made once: `json.loads` and `json.dumps` would make one for each call.
DECODER = json.JSONDecoder(parse_constant=_refuse_constant, parse_float=_finite)
ENCODER = json.JSONEncoder(ensure_ascii=False, allow_nan=False, separators=(",", ":"))
