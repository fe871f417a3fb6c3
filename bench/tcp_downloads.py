"""TCP downloads between emulated hosts: the baseline for the `network` topic."""

import selectors
import socket
import struct
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial

from coterie.bench.namespaces import Host

CONGESTION_CONTROL = b"cubic"
"""Set on each socket, so that results do not depend on the host's default."""

BLOCK = memoryview(bytes(2**18))


class Downloads:
    """Concurrent downloads of `size` bytes from `server` to each of `clients`.

    Every download uses a new connection, and makes progress during calls to `run_until`. Closing
    `stack` resets the connections, so that their unsent data does not occupy the link.
    """

    def __init__(self, stack: ExitStack, server: Host, clients: Sequence[Host], size: int) -> None:
        self._stack = stack
        self._size = size
        self._total = size * len(clients)
        self._unsent: dict[socket.socket, int] = {}
        self._selector = stack.enter_context(selectors.DefaultSelector())
        self.received = 0
        """The bytes that all clients together have received so far."""
        listener = self._open_socket(server)
        if sys.platform == "linux":
            listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, CONGESTION_CONTROL)
        listener.bind((server.address, 0))
        listener.listen()
        self._selector.register(listener, selectors.EVENT_READ, partial(self._accept, listener))
        self.started_at = time.monotonic()
        for host in clients:
            client = self._open_socket(host)
            with suppress(BlockingIOError):
                client.connect(listener.getsockname())
            self._selector.register(client, selectors.EVENT_READ, partial(self._receive, client))

    @property
    def is_complete(self) -> bool:
        return self.received == self._total

    def run_until(self, deadline: float) -> None:
        """Transfer data until all downloads are complete, or the monotonic time `deadline`."""
        while not self.is_complete:
            remaining = deadline - time.monotonic()
            for key, _ in self._selector.select(max(0.0, remaining)):
                key.data()
            if remaining <= 0:
                return

    def _open_socket(self, host: Host) -> socket.socket:
        with host.enter():
            return self._adopt(socket.socket())

    def _adopt(self, connection: socket.socket) -> socket.socket:
        self._stack.enter_context(connection)
        connection.setblocking(False)  # noqa: FBT003
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        return connection

    def _accept(self, listener: socket.socket) -> None:
        sender = self._adopt(listener.accept()[0])
        # Otherwise Nagle's algorithm can delay the last segment by a round trip.
        sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._unsent[sender] = self._size
        self._selector.register(sender, selectors.EVENT_WRITE, partial(self._send, sender))

    def _send(self, sender: socket.socket) -> None:
        with suppress(BlockingIOError):
            self._unsent[sender] -= sender.send(BLOCK[: self._unsent[sender]])
        if not self._unsent[sender]:
            self._selector.unregister(sender)

    def _receive(self, client: socket.socket) -> None:
        self.received += len(client.recv(len(BLOCK)))
