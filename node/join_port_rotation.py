"""Calls join addresses from a fresh port as well, each time from another one.

A join address may be that of a balancer, as for a service in Kubernetes. It leads each port that
calls to one member, and goes on doing so for as long as that port calls, even when the member is
gone. A node that has no answer calls every second, so its own port would never get through.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any

import trio

from coterie.gossip import Address
from coterie.gossip.effects import CallAgain
from coterie.node.errors import StartError
from coterie.node.system import Machine

CALLS_MAX = 64
"""The most calls that wait to be sent; the oldest are dropped."""

OPEN_FOR = 2.0
"""Seconds for which a port hears answers: longer than any round trip."""


class JoinPortRotator:
    """Sends calls from fresh ports; `receive` takes what is answered there, and its sender."""

    def __init__(
        self, machine: Machine, sock: Any, receive: Callable[[bytes, Address], None]
    ) -> None:
        self._machine = machine
        self._sock = sock
        self._receive = receive
        self._calls: deque[CallAgain] = deque(maxlen=CALLS_MAX)
        self._called = trio.Event()

    def call(self, call: CallAgain) -> None:
        """Send a call with the next switch of tasks; those of one moment share a port."""
        self._calls.append(call)
        self._called.set()

    async def run(self) -> None:
        """Send calls and hear answers, for ever."""
        async with trio.open_nursery() as nursery:
            while True:
                await self._called.wait()
                self._called = trio.Event()
                calls = list(self._calls)
                self._calls.clear()
                with suppress(OSError, StartError):  # no free port or file: the next time, then
                    sock = self._machine.fresh_port(self._sock)
                    if sock is not None:
                        nursery.start_soon(self._converse, sock, calls)

    async def _converse(self, sock: Any, calls: list[CallAgain]) -> None:
        with closing(sock), trio.move_on_after(OPEN_FOR):
            for call in calls:
                with suppress(OSError):
                    sock.sendto(call.datagram, call.destination)
            while True:
                await trio.lowlevel.wait_readable(sock)
                with suppress(OSError):  # of a datagram that was refused
                    datagram, source = sock.recvfrom(65536)
                    self._receive(datagram, Address(source[0], source[1]))
