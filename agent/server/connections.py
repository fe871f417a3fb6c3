"""Connections of HTTP clients, whatever they speak.

They leave descriptors to the member: its disk and its look-ups need some. When there are too many,
the one that idles longest is closed.
"""

from __future__ import annotations

import logging
import math
import socket
from dataclasses import dataclass
from functools import partial

import trio
from starlette.types import ASGIApp

from coterie.agent.access.certificates import (
    HANDSHAKE,
    Certificates,
    close,
    first_byte,
    has_shaken_hands,
)
from coterie.agent.server.http1 import Http1
from coterie.agent.server.http2 import Http2
from coterie.agent.server.sockets import Stream
from coterie.node.log_events import log_event

IDLE_SECONDS = 620.0
"""Seconds after which a connection without a request is closed. Its client has to be the first to
close it, or loses a request. Google's balancers keep theirs for 600 s and ask for 620 here, those
of AWS for 60, unless told otherwise.
"""

SHORTAGE_SECONDS = 0.1
"""Seconds after which a connection that could not be accepted is tried again."""

WARN_SECONDS = 60.0
"""Seconds between two warnings that there is no room for connections."""

log = logging.getLogger("coterie.http")


@dataclass(frozen=True, slots=True)
class ListenerOptions:
    """What the connections to one listener have in common."""

    nursery: trio.Nursery
    app: ASGIApp
    certificates: Certificates | None = None
    """With these, clients begin with the handshake of TLS."""
    plain: ASGIApp | None = None
    """Answers those that do not."""


class Server:
    """Accepts connections. When there is no `room` for another, it closes the longest idle one."""

    def __init__(self, room: int, idle_seconds: float, *, is_consul: bool = False) -> None:
        """`is_consul`: the clients are those of Consul, and the log says so."""
        self.room = room
        self._is_consul = is_consul
        self.idle_seconds = idle_seconds
        """Seconds after which a connection without a request is closed, or one whose headers do not
        end."""
        self._open = 0
        self._idle: dict[trio.CancelScope, float] = {}
        """The connections without a request, the longest idle first, and when they are closed."""
        self._ended = trio.lowlevel.ParkingLot()
        """Where a newcomer waits until a connection has ended that is closed for it."""
        self._is_ending = False
        self._warned = -math.inf

    async def accept(self, listener: socket.socket, options: ListenerOptions) -> None:
        """Accept connections for ever, each in a task of its own."""
        own = trio.socket.from_stdlib_socket(listener.dup())  # it is closed, and the agent's is not
        # Those that speak HTTP/2 may be idle for ever, and some of their clients go without a word.
        own.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)  # connections have it too
        async with trio.SocketListener(own) as incoming:
            while True:
                await trio.lowlevel.wait_readable(own)  # idle ones go when a client waits
                shortage = "too many connections"
                if self._open < self.room:
                    try:
                        stream = await incoming.accept()
                    except OSError as error:  # no descriptor, or no memory: clients wait in a queue
                        shortage = error.strerror or str(error)
                    else:
                        self._open += 1
                        options.nursery.start_soon(self._serve, stream, options)
                        continue
                if self._idle:
                    self._close(next(iter(self._idle)))
                    await self._ended.park()
                    continue
                if trio.current_time() - self._warned > WARN_SECONDS:
                    self._warned = trio.current_time()
                    if self._is_consul:
                        event = log_event("consul.full", "reason")
                        log.warning("Consul's clients have to wait: %s", shortage, extra=event)
                    else:
                        event = log_event("http.full", "reason")
                        log.warning("HTTP clients have to wait: %s", shortage, extra=event)
                await trio.sleep(SHORTAGE_SECONDS)

    def end(self) -> None:
        """Close all connections, those with a request after its answer."""
        self._is_ending = True
        for scope in list(self._idle):
            self._close(scope)

    async def close_idle(self) -> None:
        """Close the connections that have been idle for too long."""
        while True:
            later = trio.current_time() + self.idle_seconds
            await trio.sleep_until(min([later, *self._idle.values()]))
            for scope, until in list(self._idle.items()):
                if until <= trio.current_time():
                    self._close(scope)

    def _close(self, scope: trio.CancelScope) -> None:
        del self._idle[scope]
        scope.cancel()

    async def _serve(self, plain: trio.SocketStream, options: ListenerOptions) -> None:
        """Answer requests until a connection ends."""
        stream: Stream = plain
        app, scope, speaks = options.app, trio.CancelScope(), None
        idles, works = partial(self._idles, scope), partial(self._works, scope)
        try:
            with scope:
                if options.certificates is not None and idles():
                    if await first_byte(plain) == HANDSHAKE:
                        stream = options.certificates.secure(plain)
                        if not await has_shaken_hands(stream):
                            return
                        speaks = stream.selected_alpn_protocol()
                    else:
                        app = options.plain or app
                read = b"" if speaks == "h2" else await Http1(app, stream, idles, works).run()
                if read or speaks == "h2":
                    for_ever = partial(self._idles, scope, math.inf)  # see `Http2`
                    await Http2(app, stream, read, for_ever, works).run()
        except Exception:
            log.exception(
                "an error in the agent has closed a connection",
                extra=log_event("http.connection_failed"),
            )
        finally:
            self._works(scope)
            await close(stream)
            self._open -= 1
            self._ended.unpark_all()

    def _idles(self, scope: trio.CancelScope, seconds: float | None = None) -> bool:
        """There is no request on a connection; whether to wait for one, and for how long."""
        if not self._is_ending:
            wait = self.idle_seconds if seconds is None else seconds
            self._idle[scope] = trio.current_time() + wait
        return not self._is_ending

    def _works(self, scope: trio.CancelScope) -> None:
        """A request is under way, or the connection has ended."""
        self._idle.pop(scope, None)
