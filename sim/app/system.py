"""The machines that simulated nodes run on, in place of the real one of `node.machine`."""

from __future__ import annotations

from pathlib import Path
from random import Random
from typing import Any

import trio

from coterie.gossip import Address
from coterie.node import Config, Node
from coterie.node.durations import NS
from coterie.node.network.error_queue import Errors
from coterie.node.storage.disk import Disk
from coterie.node.system import Machine
from coterie.sim.app.network import Wire, WireSocket
from coterie.sim.app.runner import now
from coterie.sim.environment.clocks import EPOCH
from coterie.sim.environment.random_streams import stream
from coterie.sim.environment.trace import Kind, Trace
from coterie.sim.errors import SimError

FLUSH_SECONDS = 0.001
"""Virtual seconds until a transaction is on the disk: as with a good SSD."""

Records = dict[bytes, bytes]


class CrashedError(SimError):
    """Ends the tasks of a node that was crashed. Nothing that they do has an effect any more."""


class AppHost:
    """A host: its disk and its clock, which survive a crash, and the process on it, if any."""

    def __init__(self, index: int, address: Address, seed: int, wire: Wire, trace: Trace) -> None:
        self.index = index
        self.address = address
        self.name = f"n{index}"
        self.seed = seed
        self.wire = wire
        self.trace = trace
        self.boots = 0
        self.skew = 0
        self.files: dict[Path, Records] = {}
        self.machine: SimulatedMachine | None = None
        self.node: Node | None = None
        self.asked_to_leave = trio.Event()
        self.ended = trio.Event()

    def boot(self, config: Config) -> SimulatedMachine:
        """The machine of a new process on this host."""
        if self.machine is not None and not self.machine.over:
            raise SimError(f"{config.name} runs already: one node a host")
        self.boots += 1
        self.machine = SimulatedMachine(self)
        return self.machine

    def record(self, kind: Kind, payload: bytes = b"") -> None:
        """Record an event of this host."""
        self.trace.record(now(), kind, self.index, payload=payload)


class SimulatedMachine(Machine):
    """A host, as one process uses it. The next process after a crash gets another."""

    tells_version_1 = False

    def __init__(self, host: AppHost) -> None:
        self.over = False
        self.ended = trio.Event()
        self._host = host
        self._random = stream(host.seed, host.name, "choices", host.boots)
        self._entropy = stream(host.seed, host.name, "entropy", host.boots)
        self._socket: WireSocket | None = None

    def crash(self) -> None:
        """Cut off the network and the disk at once; the process ends at its next checkpoint."""
        self.over = True
        self.ended.set()
        if self._socket is not None:
            self._socket.close()
            self._socket.news.set()

    def listen(self, *addresses: Address) -> tuple[Any, Address]:
        """The one socket of this host."""
        self._host.record(Kind.START)
        self._socket = self._host.wire.listen(self._host.index)
        return self._socket, addresses[0]

    def group(self, config: Config) -> None:
        """None: a simulated host has one process."""

    async def readable(self, sock: WireSocket) -> None:
        """Wait for a datagram; `CrashedError` when the process was crashed."""
        if not self.over:
            await sock.news.wait()
        if self.over:
            raise CrashedError(f"{self._host.name} was crashed")

    def errors(self, sock: WireSocket) -> Errors:
        """The datagrams that were refused since the last call."""
        return sock.errors()

    def disk(self, directory: str | Path, *_: object) -> Disk:
        """The disk, as the previous process left it. Nothing is sealed: it is no file."""
        return SimulatedDisk(directory, self, self._host)

    @property
    def name(self) -> str:
        """The name of this host."""
        return self._host.name

    def wall(self) -> int:
        """The time of day on this host."""
        return EPOCH + now() + self._host.skew

    def uptime(self) -> float:
        """The virtual time, in seconds."""
        return now() / NS

    def boot(self) -> str:
        """Nothing: the real machine has no part in a run."""
        return ""

    def entropy(self, size: int) -> bytes:
        """Random bytes, from the seed."""
        return self._entropy.randbytes(size)

    def random(self) -> Random:
        """Random numbers, from the seed."""
        return self._random


class SimulatedDisk(Disk):
    """A disk in virtual time. A crash loses the transaction that is being written, as a whole."""

    def __init__(self, directory: str | Path, machine: SimulatedMachine, host: AppHost) -> None:
        self._machine = machine
        self._host = host
        super().__init__(directory)

    def load(self, directory: Path) -> Records:
        """The records on the disk."""
        self._records = self._host.files.setdefault(directory, {})
        return dict(sorted(self._records.items()))

    async def write(self, records: dict[bytes, bytes | None]) -> None:
        """One transaction, in virtual time."""
        with trio.move_on_after(FLUSH_SECONDS):
            await self._machine.ended.wait()
        if self._machine.over:
            return
        self._host.record(Kind.PERSIST, repr(tuple(sorted(records.items()))).encode())
        for key, value in records.items():
            if value is None:
                self._records.pop(key, None)
            else:
                self._records[key] = value

    async def scrub(self) -> bool:
        """Do nothing: there is no log."""
        return True

    async def rewrite(self) -> str:
        """Do nothing: there are no pages."""
        return ""

    def close(self) -> None:
        """Do nothing: no file is open."""
