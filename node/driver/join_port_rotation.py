"""Retries join requests from a new source port each time.

A join address may belong to a load balancer, such as a Kubernetes service. The balancer pins each
source port to a member for as long as the port keeps sending, even after the member has gone. A
node that gets no response retries every second, so its main port would stay pinned forever.
"""

from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any

import trio

from coterie.gossip import Address
from coterie.gossip.effects import RetryJoin
from coterie.node.concurrency.node_lock import uninterrupted
from coterie.node.errors import StartError
from coterie.node.system import System

MAX_QUEUED_REQUESTS = 64
"""Maximum number of join requests waiting to be sent. The oldest are dropped first."""

PORT_LIFETIME_SECONDS = 4.0
"""How long a temporary port waits for responses. This exceeds any realistic round-trip time."""


@uninterrupted
class JoinPortRotator:
    """Sends join requests from temporary ports, and passes each response to `on_response`."""

    def __init__(
        self, system: System, sock: Any, on_response: Callable[[bytes, Address], None]
    ) -> None:
        self._system = system
        self._sock = sock
        self._on_response = on_response
        self._requests: deque[RetryJoin] = deque(maxlen=MAX_QUEUED_REQUESTS)
        self._has_requests = trio.Event()

    def send(self, request: RetryJoin) -> None:
        """Queue `request`. Requests queued before the next task switch share a port."""
        self._requests.append(request)
        self._has_requests.set()

    async def run(self) -> None:
        """Send the queued requests and receive the responses, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await self._has_requests.wait()
                self._has_requests = trio.Event()
                requests = list(self._requests)
                self._requests.clear()
                # If no port or file descriptor is available, the next retry tries again.
                with suppress(OSError, StartError):
                    sock = self._system.temporary_socket(self._sock)
                    if sock is not None:
                        nursery.start_soon(self._exchange, sock, requests)

    async def _exchange(self, sock: Any, requests: list[RetryJoin]) -> None:
        with closing(sock), trio.move_on_after(PORT_LIFETIME_SECONDS):
            for request in requests:
                with suppress(OSError):
                    sock.sendto(request.datagram, request.destination)
            while True:
                await trio.lowlevel.wait_readable(sock)
                # An ICMP error for a sent datagram makes `recvfrom` fail.
                with suppress(OSError):
                    datagram, source = sock.recvfrom(65536)
                    self._on_response(datagram, Address(source[0], source[1]))
