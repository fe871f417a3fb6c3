"""gRPC over HTTP/2, without its messages: one request with its frames, its deadline and its status.

The format is "gRPC over HTTP2" (PROTOCOL-HTTP2.md of gRPC). A call is a POST whose body has one
frame for each message: whether it is compressed, its length, and the message. So has the answer,
and its trailers have the status.
"""

from __future__ import annotations

import logging
import re
import zlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import aclosing, contextmanager
from enum import Enum, IntEnum
from urllib.parse import quote

import trio
from starlette.datastructures import Headers
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from coterie.agent.http.requests.bodies import BODY_BYTES_MAX, GONE, whole_body
from coterie.agent.http.requests.problems import Problem
from coterie.crdt import CrdtError
from coterie.crdt.errors import OverLimit
from coterie.node.errors import DiskError, NodeBusy, NodeClosed, SyncTimeout
from coterie.node.log_events import log_event

MESSAGE_TEXT_MAX = 1000
"""The most bytes that are told of an error: clients take 8 KiB of trailers."""

UNQUOTED = "".join(map(chr, range(0x20, 0x7F))).replace("%", "")
"""The characters that stand for themselves in ``grpc-message``."""

SEND = "coterie.send"
"""Where the scope of a request has the function that still sends when the answer is broken off."""

REVOKED = "coterie.revoked"
"""What the scope of a request has when its answer is broken off because its token has ended."""

GOODBYE_SECONDS = 1.0
"""Seconds to tell a client that its call is broken off."""

HEAD_BYTES = 5
"""The bytes before each message."""

UNITS = {"H": 3600.0, "M": 60.0, "S": 1.0, "m": 1e-3, "u": 1e-6, "n": 1e-9}
"""The units of ``grpc-timeout``, in seconds."""

GZIP = 31
"""Has zlib read the format of gzip."""

AnswerFrames = AsyncGenerator[bytes, None]
"""The messages of an answer."""

Serve = Callable[[bytes], Awaitable[bytes | AnswerFrames]]
"""Takes the message of a call and returns that of its answer, or those of a stream. The client is
told that the call has begun when this returns: then a subscription is made.
"""


def is_call(scope: Scope) -> bool:
    """Whether a request is a gRPC call. Only HTTP/2 has trailers."""
    kind = Headers(scope=scope).get("content-type", "")
    has_trailers = "http.response.trailers" in scope.get("extensions", {})
    return has_trailers and re.fullmatch(r"application/grpc(\+proto)?( *;.*)?", kind) is not None


class Stage(Enum):
    """How far an answer has come."""

    NEW = "nothing was sent"
    BEGUN = "messages may follow"
    TOLD = "the status is missing"
    ENDED = "all was sent"


class CallResponse(Response):
    """The answer to a gRPC call."""

    def __init__(self, serve: Serve, *, answers_each: bool = False) -> None:
        """With `answers_each`, the client may send many messages, each after the last answer."""
        super().__init__()
        self._serve = serve
        self._answers_each = answers_each

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer one call, and stop when its client has gone or its deadline has passed."""
        headers, outgoing = Headers(scope=scope), Outgoing(send)
        incoming = Incoming(headers.get("grpc-encoding", "identity"))
        try:
            with trio.move_on_after(_timeout(headers.get("grpc-timeout"))) as deadline:
                if self._answers_each:
                    while (chunk := await receive())["type"] != "http.disconnect":
                        for message in incoming.messages(chunk.get("body", b"")):
                            await self._answer(message, outgoing)
                        if not chunk.get("more_body", False):
                            break
                else:
                    scope[GONE](deadline.cancel)
                    body = await whole_body(scope, receive)
                    if isinstance(body, Problem):
                        raise body
                    messages = [*incoming.messages(body)]
                    if len(messages) != 1:
                        what = f"the call takes one message, not {len(messages)}"
                        raise Failure(Status.INVALID_ARGUMENT, what)
                    await self._answer(messages[0], outgoing)
                incoming.check_is_over()
            if deadline.cancelled_caught:
                raise Failure(Status.DEADLINE_EXCEEDED, "the deadline of the call has passed")
        except Exception as error:  # noqa: BLE001  # the client hears of it, and the log
            failure = failure_of(error)
            await outgoing.end(failure.status, failure.message)
        else:
            await outgoing.end(Status.OK)
        finally:
            if not outgoing.ended:  # the token is not valid any more, or the agent ends
                with trio.move_on_after(GOODBYE_SECONDS, shield=True):
                    await outgoing.break_off(scope.get(SEND, send), revoked=REVOKED in scope)

    async def _answer(self, message: bytes, outgoing: Outgoing) -> None:
        answered = await self._serve(message)
        if isinstance(answered, bytes):
            await outgoing.send(answered, more=self._answers_each)
            return
        async with aclosing(answered) as answers:
            await outgoing.begin()
            async for answer in answers:
                await outgoing.send(answer)
                await trio.lowlevel.checkpoint()


class Refusal(Response):
    """The answer to a call that is refused. All of its body must have been read."""

    def __init__(self, error: Failure | Problem) -> None:
        super().__init__()
        self._failure = failure_of(error)

    async def __call__(self, _: Scope, __: Receive, send: Send) -> None:
        await Outgoing(send).end(self._failure.status, self._failure.message)


class Incoming:
    """The body of a call, as far as it has come."""

    def __init__(self, encoding: str) -> None:
        """`encoding` is how its messages are compressed, if they are."""
        self._encoding = encoding
        self._data = bytearray()

    def messages(self, data: bytes) -> Iterator[bytes]:
        """The messages that are whole now, with the data that follows."""
        self._data += data
        while len(self._data) >= HEAD_BYTES:
            end = HEAD_BYTES + int.from_bytes(self._data[1:HEAD_BYTES], "big")
            if end - HEAD_BYTES > BODY_BYTES_MAX:
                raise _too_large()
            if len(self._data) < end:
                break
            is_packed, message = self._data[0], bytes(self._data[HEAD_BYTES:end])
            del self._data[:end]
            yield _unpacked(message, self._encoding) if is_packed else message

    def check_is_over(self) -> None:
        """Refuse a body that ends within a message."""
        if self._data:
            raise Failure(Status.INVALID_ARGUMENT, "the last message of the call is not whole")


class Outgoing:
    """The answer to one call, as far as it was sent."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._stage = Stage.NEW

    @property
    def ended(self) -> bool:
        """Whether the client has the status."""
        return self._stage == Stage.ENDED

    async def begin(self) -> None:
        """Send the initial metadata, once."""
        if self._stage == Stage.NEW:
            headers = [
                (b"content-type", b"application/grpc"),
                (b"grpc-accept-encoding", b"identity,gzip"),
            ]
            start = {"type": "http.response.start", "status": 200, "headers": headers}
            await self._send(start | {"trailers": True})
            self._stage = Stage.BEGUN

    async def send(self, message: bytes, *, more: bool = True) -> None:
        """Send a message, after which `more` may follow."""
        await self.begin()
        body = b"\0" + len(message).to_bytes(4, "big") + message
        await self._send({"type": "http.response.body", "body": body, "more_body": more})
        self._stage = Stage.BEGUN if more else Stage.TOLD

    async def end(self, status: Status, message: str = "") -> None:
        """Send the status: nothing follows it."""
        await self.begin()
        if self._stage == Stage.BEGUN:
            await self._send({"type": "http.response.body", "body": b"", "more_body": False})
            self._stage = Stage.TOLD
        headers = [(b"grpc-status", b"%d" % status)]
        if message:
            text = message.encode(errors="replace")[:MESSAGE_TEXT_MAX].decode(errors="ignore")
            headers.append((b"grpc-message", quote(text, safe=UNQUOTED).encode()))
        await self._send({"type": "http.response.trailers", "headers": headers})
        self._stage = Stage.ENDED

    async def break_off(self, send: Send, *, revoked: bool) -> None:
        """End the call with another function: over HTTP/2, a client waits for its end. It is not to
        try again with a token that was `revoked`.
        """
        self._send = send
        if revoked:
            await self.end(Status.UNAUTHENTICATED, "the token is no longer valid")
        else:
            await self.end(Status.UNAVAILABLE, "the agent has broken off the call")


def _unpacked(message: bytes, encoding: str) -> bytes:
    """A compressed message as it was."""
    if encoding == "identity":
        raise Failure(Status.INTERNAL, "a message is compressed, and no grpc-encoding says how")
    if encoding != "gzip":
        raise Failure(Status.UNIMPLEMENTED, f"messages are taken with gzip, not with {encoding!r}")
    unpacking = zlib.decompressobj(GZIP)
    try:
        found = unpacking.decompress(message, BODY_BYTES_MAX + 1)
    except zlib.error:
        raise Failure(Status.INTERNAL, "a compressed message is damaged") from None
    if len(found) > BODY_BYTES_MAX:
        raise _too_large()
    if not unpacking.eof:
        raise Failure(Status.INTERNAL, "a compressed message is damaged")
    return found


def _too_large() -> Failure:
    return Failure(Status.RESOURCE_EXHAUSTED, f"a message has more than {BODY_BYTES_MAX} bytes")


def _timeout(header: str | None) -> float:
    """The seconds that a client gives a call."""
    if header is None:
        return float("inf")
    found = re.fullmatch(r"([0-9]{1,8})([HMSmun])", header)
    if found is None:
        raise Failure(Status.INVALID_ARGUMENT, f"grpc-timeout: {header!r} is no length of time")
    return int(found[1]) * UNITS[found[2]]


log = logging.getLogger("coterie")


class Status(IntEnum):
    """The statuses of gRPC that an agent answers with."""

    OK = 0
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    UNAUTHENTICATED = 16


OF_HTTP = {
    401: Status.UNAUTHENTICATED,
    403: Status.PERMISSION_DENIED,
    408: Status.DEADLINE_EXCEEDED,
    413: Status.RESOURCE_EXHAUSTED,
}
"""What the problems are that a request may have before its route answers it."""


class Failure(Exception):  # noqa: N818  # a status, like `Problem`
    """A call that ends with another status than OK."""

    def __init__(self, status: Status, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.message = message


@contextmanager
def refusals() -> Iterator[None]:
    """Turn errors of the data types into failures; they raise before any state changes."""
    try:
        yield
    except NodeClosed:
        raise
    except OverLimit as error:
        raise Failure(Status.RESOURCE_EXHAUSTED, str(error)) from None
    except (TypeError, ValueError, OverflowError) as error:
        raise Failure(Status.INVALID_ARGUMENT, str(error)) from None
    except CrdtError as error:
        raise Failure(Status.FAILED_PRECONDITION, str(error)) from None


def failure_of(error: Exception) -> Failure:
    """What a client hears of an error. One in the agent itself has its traceback in the log."""
    match error:
        case Failure():
            return error
        case Problem():
            return Failure(OF_HTTP.get(error.status, Status.INVALID_ARGUMENT), error.detail)
        case NodeClosed():
            return Failure(Status.UNAVAILABLE, "the node is leaving")
        case NodeBusy() | DiskError():
            return Failure(Status.UNAVAILABLE, str(error))
        case SyncTimeout():
            text = f"{error}; the changes stay and go on replicating"
            return Failure(Status.DEADLINE_EXCEEDED, text)
        case _:
            log.error("a gRPC call failed", exc_info=error, extra=log_event("grpc.failed"))
            return Failure(Status.INTERNAL, f"{type(error).__name__} in the agent, see its log")
