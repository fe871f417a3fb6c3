"""HTTP/2 on h2: a connection whose requests are answered at the same time."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from contextlib import suppress

import trio
from h2.config import H2Configuration
from h2.connection import H2Connection
from h2.errors import ErrorCodes
from h2.events import (
    ConnectionTerminated,
    DataReceived,
    Event,
    RemoteSettingsChanged,
    RequestReceived,
    StreamEnded,
    StreamReset,
    WindowUpdated,
)
from h2.exceptions import ProtocolError
from h2.settings import SettingCodes
from hyperframe.frame import Frame, GoAwayFrame
from starlette.types import ASGIApp, Message

from coterie.agent.http.requests.bodies import GONE, WHOLE
from coterie.agent.server.http1 import RECEIVED_MAX, date, scope_of
from coterie.agent.server.sockets import Stream, ends_of, read, write_last
from coterie.node.log_events import log_event

REQUESTS_MAX = 1000
"""Requests at a time on one connection. A gRPC client has one for all its watches, and further
calls wait without a word.
"""

WINDOW = 2**22
"""Bytes of bodies that a client may send before the routes take them, in all its requests."""

WINDOW_OF_ONE = 2**20
"""The same in one of them. After so many, a far client waits for a round trip; so it would after
each 64 KiB by default.
"""

SENT_MAX = 2**18
"""The most bytes of an answer that are sent before those of others."""

FAREWELL_SECONDS = 0.1
"""Seconds for the last frames, which a client that stands still may not take."""

log = logging.getLogger("coterie.http")


class Protocol(H2Connection):
    """HTTP/2 for a client that may say goodbye before it has its answers."""

    def _receive_goaway_frame(self, frame: GoAwayFrame) -> tuple[list[Frame], list[Event]]:
        """Without an error, the client only begins no further requests, like Node after `close()`.
        h2 would drop the answers to the others. The client closes the connection when it has them:
        if the agent did, what is still on its way could be lost.
        """
        if frame.error_code == ErrorCodes.NO_ERROR:
            return [], []
        return super()._receive_goaway_frame(frame)


class Http2:
    """One connection, and the ASGI application that answers it.

    One task sends for all requests: the frame of one that is broken off has to be whole for the
    others.
    """

    def __init__(
        self,
        app: ASGIApp,
        stream: Stream,
        received: bytes,
        idles: Callable[[], bool],
        works: Callable[[], None],
    ) -> None:
        """`received` was read already; `idles` and `works` are called as by `Http1`."""
        self._app = app
        self._stream = stream
        self._ends = ends_of(stream)
        self._received = received
        self._idles = idles
        self._works = works
        self._requests: dict[int, Request] = {}
        config = H2Configuration(
            client_side=False, header_encoding=None, validate_outbound_headers=False
        )
        self.http = Protocol(config)
        self.room = trio.lowlevel.ParkingLot()
        """Where requests wait until the client takes more of their answers."""
        self._unsent: list[bytes] = []
        self._news = trio.Event()
        self._sent = trio.Event()

    async def run(self) -> None:
        """Answer requests until the connection ends."""
        self.http.initiate_connection()
        self.http.update_settings(
            {
                SettingCodes.MAX_CONCURRENT_STREAMS: REQUESTS_MAX,
                SettingCodes.INITIAL_WINDOW_SIZE: WINDOW_OF_ONE,
            }
        )
        self.http.increment_flow_control_window(WINDOW)
        self.say()
        writing = trio.CancelScope(shield=True)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._write, writing)
            try:
                async with trio.open_nursery() as requests:
                    if self._idles():
                        await self._read(requests)
            finally:
                self.http.close_connection()
                with trio.move_on_after(FAREWELL_SECONDS, shield=True):
                    await self.flush()
                writing.cancel()

    def say(self) -> None:
        """Have what is ready sent, with all that is said until other tasks run."""
        if data := self.http.data_to_send():
            self._unsent.append(data)
            self._news.set()

    async def flush(self) -> None:
        """Return when all of it was sent, so that no answer piles up here."""
        sent = self._sent
        self.say()
        self._news.set()
        await sent.wait()

    async def _write(self, scope: trio.CancelScope) -> None:
        with scope:
            while True:
                await self._news.wait()
                sent, self._news, self._sent = self._sent, trio.Event(), trio.Event()
                data, self._unsent = b"".join(self._unsent), []
                # Where that fails, the task that reads notices it too, and tells all requests.
                with suppress(trio.BrokenResourceError, trio.ClosedResourceError):
                    await write_last(self._stream, data)
                sent.set()

    async def _read(self, nursery: trio.Nursery) -> None:
        """Take what the client sends, until it has gone."""
        data, events, taken = self._received, list[Event](), 0
        # After a mistake of the client, h2 has ready what tells it.
        with suppress(ProtocolError):
            while not any(isinstance(event, ConnectionTerminated) for event in events):
                # What h2 replies by itself, as to pings, would pile up for a client that never
                # reads. Others may write much before they read, so this does not wait each time.
                if taken > WINDOW:
                    taken = 0
                    await self.flush()
                data = data or await read(self._stream, RECEIVED_MAX)
                if not data:
                    break
                taken += len(data)
                events, data = self.http.receive_data(data), b""
                for event in events:
                    self._take(event, nursery)
                self.say()
        for request in self._requests.values():
            request.end()
        self.room.unpark_all()

    def _take(self, event: Event, nursery: trio.Nursery) -> None:
        request = self._requests.get(getattr(event, "stream_id", 0))
        if isinstance(event, RequestReceived):
            if len(self._requests) < 2 * REQUESTS_MAX:  # some that the client has reset still run
                request = self._requests[event.stream_id] = Request(self, event.stream_id)
                self._works()
                nursery.start_soon(self._answer, request, event.headers, nursery.cancel_scope)
            else:
                self.http.reset_stream(event.stream_id, ErrorCodes.REFUSED_STREAM)
        elif isinstance(event, WindowUpdated | RemoteSettingsChanged):
            self.room.unpark_all()
        elif request is None:
            pass
        elif isinstance(event, DataReceived):
            request.add(event.data, event.flow_controlled_length)
        elif isinstance(event, StreamEnded):
            request.complete()
        elif isinstance(event, StreamReset):
            request.end()
            self.room.unpark_all()

    async def _answer(
        self, request: Request, headers: list[tuple[bytes, bytes]], connection: trio.CancelScope
    ) -> None:
        special = {name: value for name, value in headers if name.startswith(b":")}
        others = [each for each in headers if each[0] not in special]
        if host := special.get(b":authority"):
            others = [(b"host", host), *(each for each in others if each[0] != b"host")]
        # Browsers send each cookie by itself, for their table of headers (RFC 9113, 8.2.3).
        if cookies := [text for name, text in others if name == b"cookie"]:
            others = [each for each in others if each[0] != b"cookie"]
            others.append((b"cookie", b"; ".join(cookies)))
        method, target = special[b":method"], special.get(b":path", b"")
        request.is_head = method == b"HEAD"
        request.waits = any(
            name == b"expect" and value.lower() == b"100-continue" for name, value in others
        )
        try:
            scope = scope_of(self._ends, method, target, "2", others)
            scope["extensions"] = {"http.response.trailers": {}}
            scope[WHOLE], scope[GONE] = request.is_whole, request.when_gone
            await self._app(scope, request.receive, request.send)
        except Exception:
            log.exception(
                "an error in the agent has ended a request", extra=log_event("http.request_failed")
            )
        finally:
            request.close()
            self.say()
            del self._requests[request.number]
            if not self._requests and not self._idles():
                connection.cancel()


class Request:
    """One request, as far as it has come, and its answer."""

    def __init__(self, connection: Http2, number: int) -> None:
        self.number = number
        self.is_head = False
        self.waits = False
        """Whether the client sends the body only when it is asked to."""
        self._connection = connection
        self._http = connection.http
        self._parts: list[bytes] = []
        """What has come of the body, and the application has not taken."""
        self._untaken = 0
        """The bytes by which that counts against what the client may send."""
        self._news = trio.Event()
        self._is_complete = False
        self._is_taken = False
        self._has_trailers = False
        self._is_answered = False
        self._is_gone = False
        self._when_gone: Callable[[], None] | None = None

    @property
    def is_whole(self) -> bool:
        """Whether the next part of the body is all of it."""
        return self._is_complete and not self._is_taken

    def add(self, data: bytes, length: int) -> None:
        """A part of the body has come, which took so many bytes."""
        self._untaken += length
        self._parts.append(data)
        self._news.set()

    def complete(self) -> None:
        """All of the body has come."""
        self._is_complete = True
        self._news.set()

    def end(self) -> None:
        """The client has given up, or has gone."""
        self._is_gone = True
        self._news.set()
        if self._when_gone is not None:
            self._when_gone()

    def when_gone(self, do: Callable[[], None]) -> None:
        """Have this done when the client has given up, or has gone."""
        self._when_gone = do
        if self._is_gone:
            do()

    def close(self) -> None:
        """The application has ended: tell the client if it has not got all, or still sends."""
        self._http.acknowledge_received_data(self._untaken, self.number)
        if not self._is_gone and not (self._is_complete and self._is_answered):
            error = ErrorCodes.NO_ERROR if self._is_answered else ErrorCodes.INTERNAL_ERROR
            self._http.reset_stream(self.number, error)

    async def receive(self) -> Message:
        """The next part of the body, and after its end whether the client has gone."""
        if self.waits and not self._is_gone:
            self.waits = False
            self._http.send_headers(self.number, [(b":status", b"100")])
            self._connection.say()
        while not (self._parts or self.is_whole):
            if self._is_gone:
                return {"type": "http.disconnect"}
            self._news = trio.Event()
            await self._news.wait()
        data, self._parts = b"".join(self._parts), []
        length, self._untaken = self._untaken, 0
        self._http.acknowledge_received_data(length, self.number)
        self._connection.say()
        self._is_taken = self._is_complete
        return {"type": "http.request", "body": data, "more_body": not self._is_complete}

    async def send(self, message: Message) -> None:
        """Send a part of the answer, as soon as the client takes it. Its last parts go together."""
        if self._is_gone:
            await trio.lowlevel.checkpoint()
        elif message["type"] == "http.response.body":
            more = message.get("more_body", False)
            await self._send_body(b"" if self.is_head else message.get("body", b""), more=more)
        elif message["type"] == "http.response.start":
            self.waits = False
            self._has_trailers = message.get("trailers", False)
            status = (b":status", b"%d" % message["status"])
            headers = [status, *message.get("headers", ()), (b"date", date(int(time.time())))]
            self._http.send_headers(self.number, headers)
        else:
            self._is_answered = True
            self._http.send_headers(self.number, message["headers"], end_stream=True)
        self._connection.say()

    async def _send_body(self, data: bytes, *, more: bool) -> None:
        start = 0
        while start < len(data):
            room = self._http.local_flow_control_window(self.number)
            if room > 0:
                end = min(start + min(room, SENT_MAX), len(data))
                while start < end:
                    size = min(end - start, self._http.max_outbound_frame_size)
                    self._http.send_data(self.number, data[start : start + size])
                    start += size
                if more or start < len(data):
                    await self._connection.flush()
            else:
                await self._connection.room.park()
            if self._is_gone:
                return
        if not more and not self._has_trailers:
            self._is_answered = True
            self._http.end_stream(self.number)
