"""HTTP/1.1 on httptools: a connection whose requests are answered one after the other."""

from __future__ import annotations

import re
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from urllib.parse import unquote

import trio
from httptools import (
    HttpParserError,
    HttpParserInvalidMethodError,
    HttpParserInvalidURLError,
    HttpParserUpgrade,
    HttpRequestParser,
)
from starlette.types import ASGIApp, Message, Scope

from coterie.agent.http.requests.bodies import WHOLE
from coterie.agent.http.requests.problems import Problem
from coterie.agent.server.sockets import Stream, ends_of, read, write_last

RECEIVED_MAX = 2**14
"""The most bytes that are read at once, and the most of requests that come before their turn."""

BODY_PART_MAX = 2**17
"""The most bytes of a body that are read at once."""

HEAD_MAX = 2**16
"""The most bytes of a request before its body: a `filter` may be long."""

LINGER_SECONDS = 1.0
"""Seconds for which the rest of a request is read that was answered before its end."""

REQUEST_LINE = re.compile(rb"([!#$%&'*+.^_`|~0-9A-Za-z-]+) \S+ HTTP/1\.[01]\r\n")
TYPED_LINE = re.compile(rb"[A-Z]+ \S+ HTTP/1\.[01]\n")

KNOWN_METHOD = b"PURGE"
"""The parser knows the usual methods alone. This one stands for all others, which clients hear are
not for this path."""

PREFACE = b"PRI * HTTP/2.0\r\n\r\n"
"""What a connection begins with that speaks HTTP/2, as far as it looks like a request."""

ASCII = "; in a URL, characters beyond ASCII are percent-encoded"
"""What a client is told whose request line cannot be read: it is the usual mistake."""

ASGI = {"version": "3.0", "spec_version": "2.3"}

REASONS = {status.value: status.phrase.encode("ascii") for status in HTTPStatus}


class Asked:
    """A request, as far as it has arrived."""

    __slots__ = (
        "body", "has_ended", "has_head", "headers", "is_whole", "keeps", "method", "target",
        "version", "waits", "wrong",
    )  # fmt: skip

    def __init__(self) -> None:
        self.method, self.target, self.version = b"", b"", "1.1"
        self.headers: list[tuple[bytes, bytes]] = []
        self.has_head = False
        self.wrong = ""
        """What is wrong with its head."""
        self.keeps = False
        """Whether the client asks on afterwards."""
        self.waits = False
        """Whether it waits to be asked for the body (RFC 9110, section 10.1.1)."""
        self.body: list[bytes] = []
        """What the application has not taken yet."""
        self.is_whole = self.has_ended = False
        """Whether the end has arrived, and whether the application knows it."""


class Http1:
    """One connection, and the ASGI application that answers it.

    `idles` is called before each wait for a request, and says whether to wait for it; `works` is
    called when it is there.
    """

    __slots__ = (
        "_ahead", "_app", "_head", "_idles", "_is_done", "_is_gone", "_is_last", "_left", "_method",
        "_parser", "_requests", "_stream", "_works", "_wrong",
    )  # fmt: skip

    def __init__(
        self, app: ASGIApp, stream: Stream, idles: Callable[[], bool], works: Callable[[], None]
    ) -> None:
        self._app = app
        self._stream = stream
        self._idles = idles
        self._works = works
        self._requests: deque[Asked] = deque()
        """The one that is answered, and those that the client has sent ahead."""
        self._ahead = 0
        """The bytes that came after the end of the one that is answered."""
        self._wrong: HttpParserError | None = None
        """Why nothing that follows can be read."""
        self._head: tuple[int, list[tuple[bytes, bytes]]] | None = None
        """Status and headers of the answer, until the first part of its body."""
        self._left: int | None = None
        """The bytes that are left of the answer, if its head tells; else it goes in chunks, or ends
        with the connection."""
        self._is_gone = self._is_last = self._is_done = False
        """Whether the client has gone, whether this answer is the last one, and whether it has been
        sent.
        """
        self._method = b""
        """The method of the next request, where the parser does not know that."""
        self._parser = HttpRequestParser(self)

    async def run(self) -> bytes:
        """Answer requests until the connection ends. When the client speaks HTTP/2, return what it
        has sent so far.
        """
        data = b""
        if self._idles():
            while len(data) < len(PREFACE) and PREFACE.startswith(data):
                if not (more := await read(self._stream, RECEIVED_MAX)):
                    return b""
                data += more
            if data.startswith(PREFACE):
                return data
            if TYPED_LINE.match(data):
                data = await self._typed(data)
            self._take(data)
        ends = ends_of(self._stream)
        while (request := await self._next(len(data))) is not None:
            self._works()
            scope = scope_of(ends, request.method, request.target, request.version, request.headers)
            scope[WHOLE] = request.is_whole
            self._is_last, self._is_done = not request.keeps, False
            request.headers = []
            answering = self._app(scope, self._receive, self._send)
            del scope  # thousands of clients may wait
            await answering
            if self._is_last or self._is_gone or not (self._is_done and request.is_whole):
                break
            self._requests.popleft()
            self._ahead, data = 0, b""
            if not self._idles():
                return b""
        if self._requests and self._requests[0].has_head and not self._requests[0].is_whole:
            await self._linger()
        return b""

    async def _typed(self, data: bytes) -> bytes:
        """The first request, of somebody who types it: its lines end as those of a text."""
        while (
            b"\n\n" not in data
            and len(data) <= HEAD_MAX
            and (more := await read(self._stream, RECEIVED_MAX))
        ):
            data += more
        head, end, body = data.partition(b"\n\n")
        return (head + end).replace(b"\n", b"\r\n") + body

    # What the parser tells.

    def on_message_begin(self) -> None:
        self._requests.append(Asked())

    def on_url(self, part: bytes) -> None:
        self._requests[-1].target += part

    def on_header(self, name: bytes, value: bytes) -> None:
        request = self._requests[-1]
        if not request.has_head:  # what follows a body in chunks is no part of it
            request.headers.append((name.lower(), value.rstrip(b" \t")))

    def on_headers_complete(self) -> None:
        request, parser = self._requests[-1], self._parser
        request.method = self._method or parser.get_method()
        self._method, request.version = b"", parser.get_http_version()
        request.keeps = request.version == "1.1" and parser.should_keep_alive()
        names = [name for name, _ in request.headers]
        if names.count(b"host") != 1 and (request.version == "1.1" or b"host" in names):
            request.wrong = "it needs one header Host"
        if any(n == b"transfer-encoding" and v.lower() != b"chunked" for n, v in request.headers):
            request.wrong = "a body may come in chunks, and in no other encoding"
        if b"expect" in names and request.version == "1.1":
            request.waits = (b"expect", b"100-continue") in [
                (name, value.lower()) for name, value in request.headers
            ]
        request.has_head = True

    def on_body(self, part: bytes) -> None:
        self._requests[-1].body.append(part)
        self._requests[-1].waits = False

    def on_message_complete(self) -> None:
        self._requests[-1].is_whole, self._requests[-1].waits = True, False

    def _take(self, data: bytes) -> None:
        """Parse what has arrived."""
        while data and self._wrong is None:
            try:
                self._parser.feed_data(data)
                return
            except HttpParserUpgrade as upgrade:
                data = self._without_upgrade(data[upgrade.args[0] :])
            except HttpParserInvalidMethodError as error:
                line = REQUEST_LINE.match(data)
                if line is None or len(self._requests) > 1:
                    self._wrong = error
                    return
                self._requests.clear()
                self._method, data = line[1], KNOWN_METHOD + data[line.end(1) :]
                self._parser = HttpRequestParser(self)
            except HttpParserError as error:
                self._wrong = error

    def _without_upgrade(self, rest: bytes) -> bytes:
        """What to parse next where a client asks for another protocol. It gets this one, but the
        parser takes its body for something else: so it parses the request again, without that wish.
        """
        request = self._requests[-1]
        self._parser = HttpRequestParser(self)
        if request.method == b"CONNECT":
            request.keeps = False
            return b""
        self._requests.pop()
        lines = [request.method + b" " + request.target + b" HTTP/" + request.version.encode()]
        for name, value in request.headers:
            if name == b"connection":
                value = b"close" if b"close" in value.lower() else b"keep-alive"  # noqa: PLW2901
            if name != b"upgrade":
                lines.append(name + b": " + value)
        return b"\r\n".join(lines) + b"\r\n\r\n" + rest

    async def _next(self, size: int) -> Asked | None:
        """The next request, of which so many bytes are here; None when there is none."""
        while not (self._requests and self._requests[0].has_head):
            if self._wrong is not None:
                hint = ASCII if isinstance(self._wrong, HttpParserInvalidURLError) else ""
                await self._refuse(400, f"this is no HTTP/1.1: {self._wrong}{hint}")
                return None
            if size > HEAD_MAX:
                await self._refuse(431, f"the head has more than {HEAD_MAX} bytes")
                return None
            if not (data := await read(self._stream, RECEIVED_MAX)):
                return None
            size += len(data)
            self._take(data)
        request = self._requests[0]
        lengths = (len(name) + len(value) for name, value in request.headers)
        if size > HEAD_MAX and len(request.target) + sum(lengths) > HEAD_MAX:
            await self._refuse(431, f"the head has more than {HEAD_MAX} bytes")
            return None
        if request.wrong:
            await self._refuse(400, f"this is no HTTP/1.1: {request.wrong}")
            return None
        return request

    async def _refuse(self, status: int, what: str) -> None:
        """Answer what is no request."""
        self._requests.clear()
        self._requests.append(Asked())
        self._is_last = True
        await Problem(status, what).response()({"type": "http"}, self._receive, self._send)
        await self._linger()

    async def _linger(self) -> None:
        """Read what the client still sends: else it would not hear the answer."""
        self._idles()  # so that another one may have this room
        with trio.move_on_after(LINGER_SECONDS):
            if isinstance(self._stream, trio.SocketStream) and not self._is_gone:
                with suppress(trio.BrokenResourceError, trio.ClosedResourceError):  # it has gone
                    await self._stream.send_eof()
            while await read(self._stream, RECEIVED_MAX):
                pass

    async def _receive(self) -> Message:
        """The next part of the body, and after its end whether the client has gone."""
        request = self._requests[0]
        while not self._is_gone:
            if request.body or (request.is_whole and not request.has_ended):
                body, request.body = b"".join(request.body), []
                request.has_ended = request.is_whole
                return {"type": "http.request", "body": body, "more_body": not request.is_whole}
            if self._wrong is not None and not request.is_whole:
                self._is_gone = True  # the rest of the body cannot be read
                break
            if request.waits:
                request.waits = False
                await self._write(b"HTTP/1.1 100 Continue\r\n\r\n")
            if request.is_whole and self._ahead >= RECEIVED_MAX:  # it has asked on meanwhile
                await trio.sleep_forever()
            data = await read(self._stream, RECEIVED_MAX if request.is_whole else BODY_PART_MAX)
            self._ahead += len(data) if request.is_whole else 0
            self._take(data)
            self._is_gone = not data
        return {"type": "http.disconnect"}

    async def _send(self, message: Message) -> None:
        """Send a part of an answer. Its head goes with the first part of the body."""
        if message["type"] == "http.response.start":
            self._head = message["status"], [*message.get("headers", ())]
            return
        head = b"" if self._head is None else self._begin(*self._head)
        self._head = None
        body, is_end = message.get("body", b""), not message.get("more_body", False)
        if self._requests[0].method == b"HEAD" or self._left == 0:
            body = b""
        elif self._left is not None:
            self._left -= len(body)
        elif self._requests[0].version == "1.1":
            body = b"%x\r\n%b\r\n" % (len(body), body) if body else b""
            body += b"0\r\n\r\n" if is_end else b""
        await self._write(head + body, is_last=is_end and len(self._requests) == 1)
        self._is_done = is_end and not self._left

    def _begin(self, status: int, headers: list[tuple[bytes, bytes]]) -> bytes:
        """The head of an answer."""
        request, named = self._requests[0], {name.lower(): value for name, value in headers}
        length = named.get(b"content-length")
        headers.append((b"date", date(int(time.time()))))
        if request.method == b"HEAD" or status in (204, 304):
            self._left = 0
        elif length is not None:
            self._left = int(length)
        else:
            self._left = None
            if request.version == "1.1":
                headers.append((b"transfer-encoding", b"chunked"))
            else:
                self._is_last = True
        if self._is_last or request.waits:  # nobody can tell what those send now that still wait
            self._is_last = True
            headers.append((b"connection", b"close"))
        lines = [b"HTTP/1.1 %d %b" % (status, REASONS.get(status, b""))]
        lines += [name + b": " + value for name, value in headers]
        head = b"\r\n".join(lines)
        if head.count(b"\r") + head.count(b"\n") != 2 * len(headers):
            raise ValueError("a header of an answer has more than one line")
        return head + b"\r\n\r\n"

    async def _write(self, data: bytes, *, is_last: bool = False) -> None:
        """`is_last`: nothing is left to answer, so the client is waited for next."""
        if self._is_gone:
            await trio.lowlevel.checkpoint()
            return
        try:
            await (write_last(self._stream, data) if is_last else self._stream.send_all(data))
        except (trio.BrokenResourceError, trio.ClosedResourceError):
            self._is_gone = True
        except trio.Cancelled:  # the client would take another answer for the rest of this one
            self._is_gone = True
            raise


def scope_of(
    ends: Scope, method: bytes, target: bytes, version: str, headers: list[tuple[bytes, bytes]]
) -> Scope:
    """A request as an ASGI application takes it, on a connection with these `ends_of`."""
    path, _, query = target.partition(b"?")
    return {
        **ends,
        "type": "http",
        "asgi": ASGI,
        "http_version": version,
        "method": method.decode("ascii"),
        "path": unquote(path.decode("latin-1")),
        "raw_path": path,
        "query_string": query,
        "root_path": "",
        "headers": headers,
    }


@lru_cache(maxsize=2)
def date(second: int) -> bytes:
    return formatdate(second, usegmt=True).encode("ascii")
