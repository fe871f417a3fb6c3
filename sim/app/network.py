"""In-memory sockets for simulated nodes, and the task that delivers their datagrams.

The outcome of a datagram is decided at send time by the `Network` class that `sim.Simulation` also
uses. In-flight datagrams wait in a single queue ordered by (time, sequence), and arrive at the
exact nanosecond regardless of trio's scheduling.
"""

import errno
import math
from collections import deque
from collections.abc import Callable, Sequence
from heapq import heapify, heappop, heappush
from itertools import count
from typing import NamedTuple

import trio

from coterie.gossip import Address
from coterie.node.network.error_queue import IcmpError
from coterie.node.peer_clock import to_trio_deadline
from coterie.sim.app.runner import now
from coterie.sim.environment.network import ICMP_QUOTED_BYTES, Faults, Network
from coterie.sim.environment.trace import NO_INDEX, Kind, Trace
from coterie.sim.errors import SimError


def reject_unsupported_faults(faults: Faults) -> None:
    """Raise `SimError` if `faults` enables a fault that `sim.app` does not simulate."""
    for name in ("rebind", "replay"):
        if getattr(faults, name):
            raise SimError(f"{name} is not supported by sim.app; use sim.Simulation")


class InFlight(NamedTuple):
    """A datagram or an ICMP error in flight. The first two fields define the order of arrival."""

    due: int
    sequence: int
    source: int
    target: int
    datagram: bytes
    is_icmp_error: bool


class Wire:
    """The network between the hosts, which are identified by index."""

    def __init__(
        self, addresses: Sequence[Address], seed: int, faults: Faults, trace: Trace
    ) -> None:
        reject_unsupported_faults(faults)
        self.network = Network(len(addresses), seed, faults)
        self.messages = 0
        self.on_send: dict[int, Callable[[bytes], None]] = {}
        """For some hosts, a function to call with each datagram that the host sends."""
        self._addresses = addresses
        self._trace = trace
        self._index = {address: index for index, address in enumerate(addresses)}
        self._sockets: dict[int, WireSocket] = {}
        self._in_flight: list[InFlight] = []
        self._sequence = count()
        self._waiting_until = math.inf
        self._wakeup = trio.Event()

    def listen(self, index: int) -> WireSocket:
        """Create the socket for a new process on host `index`."""
        self._sockets[index] = WireSocket(self, index)
        return self._sockets[index]

    def is_bound(self, address: Address) -> bool:
        """Return whether a process is listening at `address`."""
        return self._index.get(address) in self._sockets

    def unregister(self, sock: WireSocket) -> None:
        """Unregister `sock`, so that its host refuses further datagrams."""
        if self._sockets.get(sock.index) is sock:
            del self._sockets[sock.index]

    def send(self, source: int, datagram: bytes, address: Address) -> None:
        """Send a datagram, deciding immediately whether and when it will arrive."""
        self.messages += 1
        if source in self.on_send:
            self.on_send[source](datagram)
        at = now()
        target = self._index.get(address, NO_INDEX)
        if target == NO_INDEX:
            self._trace.record(at, Kind.LOSE, source, target, datagram)
            return
        arrivals = self.network.carry(source, target, datagram, at)
        for arrival in arrivals:
            self._enqueue(at + arrival.delay, source, target, arrival.datagram)
        if not arrivals:
            self._trace.record(at, Kind.LOSE, source, target, datagram)
            delay = self.network.firewall_icmp_delay(source, target, at)
            if delay is not None:
                self._enqueue(at + delay, target, source, datagram, is_icmp_error=True)

    def lose_in_flight(self, source: int) -> None:
        """Lose the datagrams of host `source` that have not arrived yet."""
        kept = []
        for entry in self._in_flight:
            if entry.source == source and not entry.is_icmp_error:
                self._trace.record(now(), Kind.LOSE, source, entry.target, entry.datagram)
            else:
                kept.append(entry)
        heapify(kept)
        self._in_flight = kept

    def _enqueue(
        self, due: int, source: int, target: int, datagram: bytes, *, is_icmp_error: bool = False
    ) -> None:
        entry = InFlight(due, next(self._sequence), source, target, datagram, is_icmp_error)
        heappush(self._in_flight, entry)
        if due < self._waiting_until:
            self._wakeup.set()

    async def run(self) -> None:
        """Deliver datagrams until the task is cancelled."""
        while True:
            self._wakeup = trio.Event()
            due = self._in_flight[0].due if self._in_flight else None
            self._waiting_until = math.inf if due is None else due
            with trio.move_on_at(to_trio_deadline(due)):
                await self._wakeup.wait()
            at = now()
            while self._in_flight and self._in_flight[0].due <= at:
                self._arrive(heappop(self._in_flight), at)

    def _arrive(self, entry: InFlight, at: int) -> None:
        _, _, source, target, datagram, is_icmp_error = entry
        sock = self._sockets.get(target)
        if is_icmp_error:
            if sock is not None:
                quoted = datagram[:ICMP_QUOTED_BYTES]
                self._trace.record(at, Kind.BOUNCE, target, source, quoted)
                sock.on_refused(quoted)
        elif sock is not None:
            self._trace.record(at, Kind.DELIVER, target, source, datagram)
            sock.on_datagram(datagram, self._addresses[source])
        else:
            self._trace.record(at, Kind.REFUSE, target, source, datagram)
            delay = self.network.icmp_delay(target, source, at)
            if delay is not None:
                self._enqueue(at + delay, target, source, datagram, is_icmp_error=True)


class WireSocket:
    """The in-memory socket of a process. Implements `node.system.Socket`."""

    def __init__(self, wire: Wire, index: int) -> None:
        self.index = index
        self.readable = trio.Event()
        """Set when a datagram arrives or the process must exit."""
        self._wire = wire
        self._inbox: deque[tuple[bytes, Address]] = deque()
        self._refused: list[bytes] = []
        self._closed = False

    def on_datagram(self, datagram: bytes, source: Address) -> None:
        """Queue a received datagram."""
        self._inbox.append((datagram, source))
        self.readable.set()

    def on_refused(self, quoted: bytes) -> None:
        """Queue the quoted prefix of a refused datagram."""
        self._refused.append(quoted)
        self.readable.set()

    def errors(self) -> list[IcmpError]:
        """Return and clear the refused datagrams."""
        refused, self._refused = self._refused, []
        # These hosts have a single address, so the destination does not matter.
        return [
            IcmpError(errno.ECONNREFUSED, is_refusal=True, quoted=quoted, destination=None)
            for quoted in refused
        ]

    def recvfrom(self, _: int, /) -> tuple[bytes, Address]:
        """Return the oldest queued datagram, or raise `BlockingIOError` if there is none.

        Raises `ConnectionRefusedError` until `errors` has drained the refused datagrams. A real
        socket raises it only once.
        """
        if self._refused:
            raise ConnectionRefusedError
        if not self._inbox:
            # Replace the event only once it is set, so that no waiting task is stranded.
            if self.readable.is_set():
                self.readable = trio.Event()
            raise BlockingIOError
        return self._inbox.popleft()

    def sendto(self, data: bytes, address: tuple[str, int], /) -> int:
        """Send `data`, or discard it if the socket is closed."""
        if not self._closed:
            self._wire.send(self.index, data, Address(*address))
        return len(data)

    def close(self) -> None:
        """Stop sending and receiving."""
        self._closed = True
        self._inbox.clear()
        self._wire.unregister(self)
