"""Parses the input of an HTTP/1.1 connection into a queue of requests, with httptools."""

import re
from collections import deque
from enum import IntEnum, auto

from httptools import (
    HttpParserError,
    HttpParserInvalidMethodError,
    HttpParserUpgrade,
    HttpRequestParser,
)

REQUEST_LINE = re.compile(rb"([!#$%&'*+.^_`|~0-9A-Za-z-]+) \S+ HTTP/1\.[01]\r\n")

PLACEHOLDER_METHOD = b"PURGE"
"""Substituted for methods that the parser does not recognize. The application still sees the real
method, so the client gets a 405 instead of a parse error.
"""


class Stage(IntEnum):
    """How much of a request has arrived. The stage only increases, and may skip steps."""

    READING_HEAD = auto()
    AWAITING_CONTINUE = auto()
    """The client waits for ``100 Continue`` before it sends the body (RFC 9110, section 10.1.1)."""
    READING_BODY = auto()
    COMPLETE = auto()
    DELIVERED = auto()
    """The application has received the end of the body."""


class ParsedRequest:
    """The part of a request that has been parsed so far."""

    __slots__ = (
        "body",
        "head_error",
        "headers",
        "keep_alive",
        "method",
        "stage",
        "target",
        "version",
    )

    def __init__(self) -> None:
        self.stage = Stage.READING_HEAD
        self.method = b""
        self.target = b""
        self.version = "1.1"
        self.headers: list[tuple[bytes, bytes]] = []
        self.head_error: tuple[int, str] | None = None
        """The status and the reason with which to reject an invalid request head."""
        self.keep_alive = False
        self.body: list[bytes] = []
        """Body chunks that have not been delivered to the application yet."""


class RequestParser:
    """Appends each new request to `requests`, and completes it as more input arrives."""

    __slots__ = ("_parser", "_requests", "_unknown_method", "error")

    def __init__(self, requests: deque[ParsedRequest]) -> None:
        self._requests = requests
        self.error: HttpParserError | None = None
        """Once this is set, no further input can be parsed."""
        self._unknown_method = b""
        """The real method of the request being parsed, if `PLACEHOLDER_METHOD` replaced it."""
        self._parser = HttpRequestParser(self)

    def feed(self, data: bytes) -> None:
        """Pass received bytes to the parser, and recover from upgrades and unknown methods."""
        while data and self.error is None:
            try:
                self._parser.feed_data(data)
                return
            except HttpParserUpgrade as upgrade:
                data = self._without_upgrade(data[upgrade.args[0] :])
            except HttpParserInvalidMethodError as error:
                # Parsing can start over only if `data` begins with the offending request.
                line = REQUEST_LINE.match(data)
                if line is None or len(self._requests) > 1:
                    self.error = error
                    return
                self._requests.clear()
                self._unknown_method = line[1]
                data = PLACEHOLDER_METHOD + data[line.end(1) :]
                self._parser = HttpRequestParser(self)
            except HttpParserError as error:
                self.error = error

    def _without_upgrade(self, rest: bytes) -> bytes:
        """Decline a protocol upgrade, and return the bytes to parse next.

        The parser treats everything after the head of an upgrade request as the new protocol,
        including the body. So the request is rebuilt without its ``Upgrade`` header and given to a
        fresh parser, followed by `rest`.
        """
        request = self._requests[-1]
        self._parser = HttpRequestParser(self)
        if request.method == b"CONNECT":
            request.keep_alive = False
            return b""
        self._requests.pop()
        lines = [request.method + b" " + request.target + b" HTTP/" + request.version.encode()]
        for name, value in request.headers:
            if name == b"connection":
                value = b"close" if b"close" in value.lower() else b"keep-alive"  # noqa: PLW2901
            if name != b"upgrade":
                lines.append(name + b": " + value)
        return b"\r\n".join(lines) + b"\r\n\r\n" + rest

    # Callbacks of `HttpRequestParser`.

    def on_message_begin(self) -> None:
        self._requests.append(ParsedRequest())

    def on_url(self, part: bytes) -> None:
        self._requests[-1].target += part

    def on_header(self, name: bytes, value: bytes) -> None:
        request = self._requests[-1]
        # Ignore the trailer fields that can follow a chunked body.
        if request.stage is Stage.READING_HEAD:
            request.headers.append((name.lower(), value.rstrip(b" \t")))

    def on_headers_complete(self) -> None:
        request = self._requests[-1]
        parser = self._parser
        request.method = self._unknown_method or parser.get_method()
        self._unknown_method = b""
        request.version = parser.get_http_version()
        request.keep_alive = request.version == "1.1" and parser.should_keep_alive()
        names = [name for name, _ in request.headers]
        if names.count(b"host") != 1 and (request.version == "1.1" or b"host" in names):
            request.head_error = 400, "exactly one Host header is required"
        if b"transfer-encoding" in names:
            codings = b",".join(v for n, v in request.headers if n == b"transfer-encoding").lower()
            if codings != b"chunked":
                # Unless chunked is last, the length of the body is unknown (RFC 9112, section 6.3).
                status = 501 if codings.rpartition(b",")[2].strip() == b"chunked" else 400
                request.head_error = status, "the only supported Transfer-Encoding is chunked"
        expects_continue = (
            b"expect" in names
            and request.version == "1.1"
            and (b"expect", b"100-continue") in [(n, v.lower()) for n, v in request.headers]
        )
        request.stage = Stage.AWAITING_CONTINUE if expects_continue else Stage.READING_BODY

    def on_body(self, part: bytes) -> None:
        self._requests[-1].body.append(part)
        self._requests[-1].stage = Stage.READING_BODY

    def on_message_complete(self) -> None:
        self._requests[-1].stage = Stage.COMPLETE
