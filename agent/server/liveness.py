"""Detects a client whose host has vanished, on connections that hold a leadership or presence.

By default, TCP retransmits unacknowledged data for about 16 minutes, and probes an idle connection
after two hours. Shorter limits also disconnect a live client that has stopped reading, so they
apply only while a connection holds something.
"""

import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import trio

ACK_TIMEOUT_SECONDS = 30
"""How long sent data may stay unacknowledged. This exceeds the 25 s after which a client stops its
work. A stream sends data every 10 s, so the connection closes within about 40 s."""

PROBE_INTERVAL_SECONDS = 10
"""The interval of TCP keep-alive probes. They matter if HTTP/2 flow control blocks the stream."""

DARWIN_TCP_RXT_CONNDROPTIME = 0x80
"""The counterpart of ``TCP_USER_TIMEOUT`` on macOS, in seconds. `socket` has no name for it."""


def _tcp_options() -> dict[int, int]:
    """Return the values of the TCP options that this platform supports."""
    values = {
        "TCP_USER_TIMEOUT": ACK_TIMEOUT_SECONDS * 1000,
        # This is the name of ``TCP_KEEPIDLE`` on macOS.
        "TCP_KEEPALIVE": PROBE_INTERVAL_SECONDS,
        "TCP_KEEPIDLE": PROBE_INTERVAL_SECONDS,
        "TCP_KEEPINTVL": PROBE_INTERVAL_SECONDS,
        "TCP_KEEPCNT": ACK_TIMEOUT_SECONDS // PROBE_INTERVAL_SECONDS,
    }
    options = {
        getattr(socket, name): value for name, value in values.items() if hasattr(socket, name)
    }
    if sys.platform == "darwin":
        options[DARWIN_TCP_RXT_CONNDROPTIME] = ACK_TIMEOUT_SECONDS
    return options


class LivenessTimeout:
    """Shortens the TCP timeouts of one connection while any of its requests needs that."""

    __slots__ = ("_previous", "_request_count", "_socket")

    def __init__(self, connected: trio.socket.SocketType) -> None:
        self._socket = connected
        self._request_count = 0
        self._previous: tuple[tuple[int, int], ...] = ()

    @contextmanager
    def enabled(self) -> Iterator[None]:
        """Apply the short timeouts for the duration of the block."""
        self._request_count += 1
        if self._request_count == 1:
            self._enable()
        try:
            yield
        finally:
            self._request_count -= 1
            if not self._request_count:
                self._restore()

    def _enable(self) -> None:
        # Each call fails if the client has already disconnected, or if the kernel lacks the option.
        with suppress(OSError):
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        for option, value in _tcp_options().items():
            with suppress(OSError):
                self._previous += ((option, self._socket.getsockopt(socket.IPPROTO_TCP, option)),)
                self._socket.setsockopt(socket.IPPROTO_TCP, option, value)

    def _restore(self) -> None:
        for option, value in self._previous:
            with suppress(OSError):
                self._socket.setsockopt(socket.IPPROTO_TCP, option, value)
        self._previous = ()
