"""A UDP relay that applies the simulator's network faults to real loopback sockets.

A node on a `RelayedMachine` sends every datagram to the relay, prefixed with the destination port.
The relay passes the datagram through the simulator's `Network`, and forwards whatever arrives,
prefixed with the source port. Fault injection therefore needs no privileges and no kernel module.
"""

import socket
from collections.abc import Sequence
from contextlib import suppress
from struct import Struct
from typing import Any

import trio

from coterie.gossip import Address
from coterie.node.network.error_queue import IcmpError
from coterie.node.network.udp import bind
from coterie.node.system import System
from coterie.sim import Faults
from coterie.sim.environment.event_queue import SECOND
from coterie.sim.environment.network import Network

PORT = Struct("!H")
LOOPBACK = "127.0.0.1"


class Relay:
    """The network between nodes, which are identified by port and numbered in order of startup."""

    def __init__(self, nodes: int, seed: int, faults: Faults) -> None:
        self.network = Network(nodes, seed, faults)
        self.passed = self.dropped = 0
        self._socket = bind(Address(LOOPBACK, 0))
        self.address: tuple[str, int] = self._socket.getsockname()
        self._ports: dict[int, int] = {}

    def admit(self, port: int) -> None:
        """Register the next node, which listens on `port`."""
        self._ports[port] = len(self._ports)

    async def run(self) -> None:
        """Forward datagrams until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await trio.lowlevel.wait_readable(self._socket)
                # Drain the socket. On a busy machine, the nodes send several datagrams per
                # scheduler round, and a backlog would delay every datagram by seconds.
                with suppress(BlockingIOError):
                    while True:
                        framed, (_, source) = self._socket.recvfrom(65536)
                        self._carry(framed, source, nursery)

    def _carry(self, framed: bytes, source: int, nursery: trio.Nursery) -> None:
        (target,) = PORT.unpack_from(framed)
        ends = (self._ports[source], self._ports[target])
        copies = self.network.carry(*ends, framed[PORT.size :], round(trio.current_time() * SECOND))
        self.dropped += not copies
        for copy in copies:
            nursery.start_soon(self._deliver, copy.datagram, source, target, copy.delay)

    async def _deliver(self, datagram: bytes, source: int, target: int, delay: int) -> None:
        await trio.sleep(delay / SECOND)
        self.passed += 1
        self._socket.sendto(PORT.pack(source) + datagram, (LOOPBACK, target))

    def close(self) -> None:
        self._socket.close()


class RelayedMachine(System):
    """The real operating system, except that all datagrams go through the relay."""

    def __init__(self, relay: Relay) -> None:
        self._relay = relay

    def listen(self, address: Address) -> tuple[Any, Address]:
        """Bind a real socket and route its traffic through the relay."""
        sock, reached = super().listen(address)
        self._relay.admit(reached.port)
        assert isinstance(sock, socket.socket)
        return RelayedSocket(sock, self._relay), reached

    async def readable(self, sock: RelayedSocket) -> None:
        """Wait until the real socket is readable."""
        await super().readable(sock.real)

    def errors(self, sock: RelayedSocket) -> list[IcmpError]:
        """Return the real socket's errors. The relay accepts everything, so there are none."""
        return super().errors(sock.real)


class RelayedSocket:
    """Adds the relay header to outgoing datagrams, and strips it from incoming datagrams."""

    def __init__(self, real: socket.socket, relay: Relay) -> None:
        self.real = real
        self._relay = relay

    def recvfrom(self, size: int, /) -> tuple[bytes, Sequence[Any]]:
        """Return the next datagram and the address of its original sender."""
        framed = self.real.recv(size)
        return framed[PORT.size :], (LOOPBACK, PORT.unpack_from(framed)[0])

    def sendto(self, data: bytes, address: tuple[str, int], /) -> int:
        """Send `data` to `address` through the relay."""
        return self.real.sendto(PORT.pack(address[1]) + data, self._relay.address)

    def close(self) -> None:
        self.real.close()
