"""The socket of a connection: who is at its ends, and how it is read and written.

A stream of trio lets all other tasks run with each call, and tries to read before anything can be
there. That took a third of the time of a request, so sockets without TLS are used directly.
"""

from __future__ import annotations

import os
from socket import AF_INET, AF_INET6
from typing import Any

import trio

from coterie.agent.server.auditing import user_of

Stream = trio.SocketStream | trio.SSLStream[trio.SocketStream]


def ends_of(stream: Stream) -> dict[str, Any]:
    """What the ASGI scopes of all requests on a connection say of it."""
    plain = stream if isinstance(stream, trio.SocketStream) else stream.transport_stream
    has_place = plain.socket.family in (AF_INET, AF_INET6)
    return {
        "scheme": "http" if plain is stream else "https",
        "client": _client(plain.socket) if has_place else None,
        "server": plain.socket.getsockname()[:2] if has_place else None,
        "state": user_of(plain),
    }


def _client(connected: trio.socket.SocketType) -> tuple[str, int] | None:
    """The address of the client; None when it has gone, like a balancer that only connects."""
    try:
        host, port = connected.getpeername()[:2]
    except OSError:
        return None
    return host, port


async def read(stream: Stream, most: int) -> bytes:
    """What the client sends next; nothing when it has gone. Other tasks run before."""
    try:
        if not isinstance(stream, trio.SocketStream):
            return bytes(await stream.receive_some(most))
        while (file := stream.socket.fileno()) >= 0:
            await trio.lowlevel.wait_readable(file)
            try:
                return os.read(file, most)
            except BlockingIOError:
                continue
    except (OSError, trio.BrokenResourceError, trio.ClosedResourceError):
        pass
    return b""


async def write_last(stream: Stream, data: bytes) -> None:
    """As `send_all`, for a task that waits for something else next: unless the socket is full, no
    other task runs meanwhile.
    """
    if isinstance(stream, trio.SocketStream):
        try:
            data = data[os.write(stream.socket.fileno(), data) :]
        except OSError:
            pass  # it is full, or `send_all` says what is wrong
        else:
            if not data:
                return
    await stream.send_all(data)
