"""The machine that a node runs on: socket, disk, time of day and randomness. Only the clock is
trio's.

It is one object, so that a test can replace it: by a network that loses datagrams, a disk that
loses writes, random numbers from a seed. `place` does so for one run of trio, in which nodes are
created as usual; `sim.app` is built on that.
"""

from __future__ import annotations

import ctypes
import gc
import logging
import os
import socket
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from random import Random
from threading import Thread
from typing import Any, Protocol

import trio

from coterie.gossip import Address
from coterie.gossip.members.address_discovery import AddressFrom
from coterie.node.config import Config
from coterie.node.local_group.group import Group
from coterie.node.local_group.shared_data_dir import Parts
from coterie.node.log_events import log_event
from coterie.node.network import error_queue, udp
from coterie.node.storage.disk import Disk

log = logging.getLogger("coterie")

UPTIME = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""The clock that goes on while the machine sleeps; on macOS it has the other name."""


BOOT = Path("/proc/sys/kernel/random/boot_id")
"""Where Linux names the start of the machine."""

TRIM = getattr(ctypes.CDLL(None), "malloc_trim", None)
"""The function of glibc that returns free memory; other C libraries have none, or need none."""


@contextmanager
def gc_paused() -> Iterator[None]:
    """Keep Python from looking for garbage while data is loaded, which has none: that would take a
    third of the time.
    """
    if not gc.isenabled():
        yield
        return
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


class Socket(Protocol):
    """The methods of a UDP socket that a node uses. None of them waits.

    `recvfrom` and `sendto` may fail because of a datagram that was sent earlier, and can be called
    again at once.
    """

    def recvfrom(self, bufsize: int, /) -> tuple[bytes, Any]:
        """The next datagram and its sender, (host, port, …); `BlockingIOError` if there is none."""

    def sendto(self, data: bytes, address: tuple[str, int], /) -> int:
        """Send, or fail with an `OSError`."""

    def close(self) -> None:
        """Release the address."""


class Machine:
    """The real machine."""

    tells_version_1 = True
    """Whether members of version 1 of the protocol may be on its network, and are to be told."""

    def listen(self, *addresses: Address) -> tuple[Socket, Address]:
        """A socket bound to this address, or to one of each family, and the first address at which
        others reach it; `StartError` when it cannot be bound.
        """
        sock = udp.bind_all(addresses)
        for part in udp.parts_of(sock):
            error_queue.enable(part)
        return sock, _reached(sock, addresses[0])

    def group(self, config: Config) -> Group | None:
        """The group of a node's application on this machine; None for a node without one."""
        return None if config.application is None else Group(config)

    def announced(
        self, config: Config, reached: Address, called: Collection[Address]
    ) -> tuple[Address, AddressFrom]:
        """The address to announce for a socket that `listen` returned with the address `reached`,
        given those that the node calls; and how it is known.
        """
        bound, all_bound = config.bind_address, config.bind_addresses
        if called and not any(udp.can_send(at, to) for at in all_bound for to in called):
            text = "no join address can be called: bind is %s, and %s has another address family"
            log.warning(
                text,
                bound,
                next(iter(called)),
                extra=log_event("join.uncallable", "address", "other"),
            )
        if config.advertise_addresses:
            return given(config.advertise_addresses[0], reached), AddressFrom.CONFIGURATION
        if not udp.is_everywhere(bound):
            return reached, AddressFrom.SOCKET
        host = udp.advertised(Address(bound.host, reached.port), called)
        return Address(host, reached.port), AddressFrom.GUESS

    def second_address(self, config: Config, sock: Any, first: Address) -> Address | None:
        """The address of the other family to announce beside the `first`, if there is one."""
        if config.advertise_addresses:
            second = [given(address, first) for address in config.advertise_addresses[1:]]
        elif len(config.bind_addresses) > 1:
            second = [_reached(sock, config.bind_addresses[1])]
        else:
            return udp.other_family(config.bind_address, first)
        return next(iter(second), None)

    def is_other(self, config: Config, reached: Address, to: Address) -> bool:
        """Whether a join address can lead to another member. The socket may lack its address
        family; and when it listens at all addresses of this machine, each of them is our own.
        """
        bound = config.bind_address
        if to == reached or not any(udp.can_send(at, to) for at in config.bind_addresses):
            return False
        if to in [given(address, reached) for address in config.advertise_addresses]:
            return False
        same = udp.is_everywhere(bound) and to.port == reached.port
        return not (same and self.is_local(to.host))

    def fresh_port(self, sock: Any) -> socket.socket | udp.TwoSockets | None:
        """Another socket at the same addresses, with a port that the kernel chooses; None where
        that is of no use.
        """
        parts = udp.parts_of(sock)
        if not parts:
            return None
        return udp.bind_all([Address(part.getsockname()[0], 0) for part in parts])

    def lost_address(self, sock: Any) -> str | None:
        """The address that a socket is bound to, if this machine no longer has it: nothing arrives
        there, and nothing can be sent. None if all is well.
        """
        hosts = [part.getsockname()[0] for part in udp.parts_of(sock)]
        return None if not hosts or any(map(udp.is_local, hosts)) else udp.plain(hosts[0])

    async def readable(self, sock: Any) -> None:
        """Return when the socket has a datagram, or an error."""
        await trio.lowlevel.wait_readable(sock)

    def errors(self, sock: Any) -> error_queue.Errors:
        """Take the errors about datagrams that did not arrive, without waiting."""
        return error_queue.read(*(udp.parts_of(sock) or [sock]))

    def is_local(self, host: str) -> bool:
        """Whether this is an address of this machine."""
        return udp.is_local(host)

    def disk(self, directory: str | Path, secrets: Sequence[bytes]) -> Disk:
        """The state in this directory, sealed with the first of these secrets; `StartError` when it
        cannot be used.
        """
        Parts(Path(directory), secrets).seal()  # those of forked processes
        return Disk(directory, secrets)

    @property
    def name(self) -> str:
        """The name of this host."""
        return socket.gethostname()

    def wall(self) -> int:
        """The time of day, in nanoseconds since 1970."""
        return time.time_ns()

    def uptime(self) -> float:
        """The seconds since some moment, with those for which the machine slept, in any thread."""
        return time.clock_gettime(UPTIME)

    def trim_memory(self) -> None:
        """Give the system what this process has freed. The C library keeps free memory below what
        is in use: a few small objects can hold hundreds of megabytes. It takes a tenth of a second
        for these, so another thread does it.
        """
        if TRIM is not None:
            Thread(target=TRIM, args=(0,), name="coterie memory", daemon=True).start()

    def boot(self) -> str:
        """What no other start of this machine has: the uptime of another one tells nothing. Empty
        where that is not known.
        """
        try:
            return BOOT.read_text(encoding="ascii").strip()
        except (OSError, ValueError):
            return ""

    def entropy(self, size: int) -> bytes:
        """Random bytes for secrets."""
        return os.urandom(size)

    def random(self) -> Random:
        """Random numbers for everything that need not be secret."""
        return Random(os.urandom(16))


def _reached(sock: Any, bound: Address) -> Address:
    """Where others reach a socket that is bound there."""
    ports = {":" in part.getsockname()[0]: part.getsockname()[1] for part in udp.parts_of(sock)}
    return Address(udp.advertised(bound), ports[":" in bound.host])


def given(advertised: Address, reached: Address) -> Address:
    """An address from the configuration, with the port of the socket where it has none."""
    return Address(advertised.host, advertised.port or reached.port)


Placement = Callable[[Config], Machine]
"""Chooses the machine for a node with this configuration."""

_placement: trio.lowlevel.RunVar[Placement] = trio.lowlevel.RunVar(
    "coterie.placement", lambda _: Machine()
)


def place(placement: Placement) -> None:
    """Put the nodes of this run of trio on other machines."""
    _placement.set(placement)


def system_for(config: Config) -> Machine:
    """The machine for a node with this configuration: the real one, unless `place` was called."""
    return _placement.get()(config)
