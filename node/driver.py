"""Drives a `gossip.Peer` on a real socket, under trio.

One task waits for the socket, one for the peer's next deadline. Neither holds any state of the
protocol; `gossip/__init__.py` says what a peer asks of its driver. The socket is read without
blocking for each datagram, and always before a deadline is judged: an answer that has arrived
counts, however late this process is.
"""

from __future__ import annotations

import errno
import logging
import math
from collections import Counter, deque
from collections.abc import Callable
from collections.abc import Set as AbstractSet
from contextlib import suppress
from functools import partial
from socket import gaierror, socket
from typing import Any, ParamSpec, TypeVar

import trio

from coterie.gossip import Address, Effect, Peer, Persist, Transmit
from coterie.gossip.effects import CallAgain
from coterie.node.durations import NS
from coterie.node.join_port_rotation import JoinPortRotator
from coterie.node.log_events import log_event
from coterie.node.network.error_queue import name_of
from coterie.node.network.udp import is_loopback
from coterie.node.node_lock import NodeLock, uninterrupted
from coterie.node.storage.disk import Disk
from coterie.node.system import Machine, Socket

log = logging.getLogger("coterie")

P = ParamSpec("P")
R = TypeVar("R")

DATAGRAMS_AT_ONCE = 256
"""Datagrams taken from the socket before other tasks run."""

TURN_NS = 10_000_000
"""Nanoseconds after which a drain lets other tasks and threads run, however few datagrams it took:
one with much data may take a millisecond."""

DRAINS_MAX = 64
"""Drains in a row before the timers run. Together they take more datagrams than the receive buffer
holds, so a flood delays the timers and does not stop them.
"""

STALL_NS = 10_000_000
"""Nanoseconds after which a drain counts as interrupted: there was a lot to take in, or this
process was stopped meanwhile. More may have arrived, so it is done again.
"""

SORTING_PAUSE = 0.02
"""Seconds between two steps in which much new data is sorted and hashed, ahead of the first read. A
step takes less, so most of the time is left to the program.
"""

NO_WAY = (errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT, errno.EINVAL)
"""Errors by which a machine says that nothing leads from our address to another."""

WRITE_COALESCE_SECONDS = 0.002
"""Seconds between two looks at what is written: writes in between are sent and saved together, and
cost their callers no switch."""

QUIET_SECONDS = 600.0
"""Seconds after which the log says again that this machine has lost the address of the socket."""

FOREIGN_MAX = 64
"""The most addresses that are logged because none of ours reaches them."""


@uninterrupted
class Driver:
    """One run of a peer: its socket, its timer, and its effects.

    Datagrams go to the socket and records to the disk; `notify` gets the effects for users.
    `blocked` are addresses with which no datagram is exchanged; its owner may change it.
    """

    def __init__(
        self,
        peer: Peer,
        machine: Machine,
        sock: Socket,
        disk: Disk | None,
        blocked: AbstractSet[Address],
        notify: Callable[[Any], None],
        door: NodeLock,
    ) -> None:
        self.peer = peer
        self._door = door
        self.machine = machine
        self.sock = sock
        self.undelivered: Counter[str] = Counter()
        """Datagrams that could not be sent or delivered, by the name of the error."""
        self._disk = disk
        if disk is not None:
            disk.recovered = {}  # the peer has taken them, and they may be large
        self._blocked = blocked
        self._notify = notify
        self._effects: deque[Effect] = deque()
        self.join_port_rotator = JoinPortRotator(machine, sock, self._receive_aside)
        self._foreign: set[Address] = set()
        self._silent_until = -math.inf
        """When the log may say again that the socket's address is lost."""
        self._announced = peer.address
        self._woken = trio.Event()
        self._received = trio.Event()
        self._sleep = trio.CancelScope()
        self._due: int | None = None
        self._woke, self._look_at = -math.inf, math.inf
        """When the peer was woken last, and when it is because of a write."""
        self._to_tell: deque[int] = deque()
        """What the disk was given until each `Persist` of which the peer wants to be told."""
        self._has_to_tell = trio.Event()
        self._held_when_ready: int | None = None
        """What the disk was given until the peer got ready; None before that."""

    @property
    def is_saved(self) -> bool:
        """Whether all that the peer held when it got ready is on its disk."""
        held = self._held_when_ready
        return self._disk is None or (held is not None and self._disk.has_saved(held))

    async def run_receiver(self) -> None:
        """Take in datagrams for ever."""
        while True:
            await self.machine.readable(self.sock)
            self.drain()

    async def run_timer(self) -> None:
        """Wake the peer whenever it is due, for ever."""
        while True:
            self._due = self.peer.next_wake
            until = min(seconds_of(self._due), self._look_at)
            if self.peer.prepare():
                until = min(until, trio.current_time() + SORTING_PAUSE)
            with trio.move_on_at(until) as self._sleep:
                await self._woken.wait()
            self._woken = trio.Event()
            self._woke, self._look_at = trio.current_time(), math.inf
            # A write alone judges nobody, so nothing that has arrived need be read before.
            now = clock()
            if self.peer.is_due(now):
                now = await self.drain_backlog()
            self.apply(self.peer.wake, now)

    async def report_saved_records(self, disk: Disk) -> None:
        """Tell the peer what is on the disk, for ever."""
        while True:
            await self._has_to_tell.wait()
            await disk.flush()
            while self._to_tell and disk.has_saved(self._to_tell[0]):
                self._to_tell.popleft()
                self.apply(self.peer.saved, clock())
            if not self._to_tell:
                self._has_to_tell = trio.Event()

    def wake(self) -> None:
        """Have the peer woken: a value was written. One in `WRITE_COALESCE_SECONDS` is enough."""
        at = self._woke + WRITE_COALESCE_SECONDS
        if trio.current_time() >= at:
            self._woken.set()
        else:
            self._look_at = at
            self._sleep.deadline = min(self._sleep.deadline, at)

    async def wait_for_datagrams(self, timeout: float) -> None:
        """Return when datagrams were taken in, or after so many seconds."""
        with trio.move_on_after(timeout):
            await self._received.wait()

    async def drain_backlog(self) -> int:
        """Take in everything that has arrived, and return the time by which it had.

        After this process was stopped, or the program blocked the event loop, a socket full of
        answers waits. The time is read before the peer judges any silence, and no later: what
        arrives from here on is on time.
        """
        now = clock()
        # A member that leaves judges nobody any more, and has to come to an end.
        for _ in range(1 if self.peer.phase == "leaving" else DRAINS_MAX):
            began, emptied, now = now, self.drain(), clock()
            if emptied and now - began < STALL_NS:
                break
            await trio.lowlevel.checkpoint()
        return now

    def apply(self, function: Callable[P, R], /, *args: P.args, **named: P.kwargs) -> R:
        """Have the peer do something, as a step, and carry out what follows from it."""
        return self._door.run_locked(self._apply, partial(function, *args, **named))

    def _apply(self, function: Callable[[], R]) -> R:
        result = function()
        self.perform()
        return result

    def drain(self) -> bool:
        """Take in up to `DATAGRAMS_AT_ONCE`, and return whether the socket is empty now."""
        return self._door.run_locked(self._drain)

    def _drain(self) -> bool:
        taken, emptied, now = 0, False, clock()
        end = now + TURN_NS
        for _ in range(DATAGRAMS_AT_ONCE):
            if now >= end:
                break
            try:
                datagram, source = self.sock.recvfrom(65536)
            except BlockingIOError:
                emptied = True
                break
            except OSError:
                self._take_errors()  # about a datagram that we sent; those that arrived still wait
                continue
            taken += 1
            address = Address(source[0], source[1])
            if address not in self._blocked:
                self.peer.receive(datagram, address, now)
            now = clock()
        if not taken:  # an error may have made the socket readable: not each makes a call fail
            self._take_errors()
        self.perform()
        self._received.set()
        self._received = trio.Event()
        return emptied

    def _receive_aside(self, datagram: bytes, source: Address) -> None:
        """Take in the answer to a call from a fresh port."""
        if source not in self._blocked:
            self.apply(self.peer.receive, datagram, source, clock(), aside=True)

    def receive_call(
        self, sock: socket, datagram: bytes, source: Address, *, elsewhere: bool = False
    ) -> None:
        """Take in a datagram that arrived at a common port of this machine, whose socket this is.
        It may be from `elsewhere` if other clusters call that port too.

        The first answer to a process is sent from there as well: its firewall may let in nothing
        but answers from the port that it called. From then on it calls our own port.
        """
        if source not in self._blocked and source != self.peer.address:
            self._door.run_locked(self._receive_call, sock, datagram, source, elsewhere)

    def _receive_call(
        self, sock: socket, datagram: bytes, source: Address, elsewhere: bool
    ) -> None:
        is_new = all(member.address != source for member in self.peer.members())
        self.perform()  # what waits is no answer
        self.peer.receive(datagram, source, clock(), aside=True, elsewhere=elsewhere)
        effects = self.peer.effects()
        for effect in effects:
            if is_new and isinstance(effect, Transmit) and effect.destination == source:
                with suppress(OSError):
                    sock.sendto(effect.datagram, source)
        self._effects.extend(effects)
        self.perform()

    def _take_errors(self) -> None:
        """Take what the machine knows of datagrams of ours that did not arrive."""
        refused, others = self.machine.errors(self.sock)
        for quoted in refused:
            self.peer.refused(quoted, clock())
        self.undelivered.update(others)

    def perform(self) -> None:
        """Carry out the effects of the peer, and set the timer to its next deadline."""
        effects = self._effects  # if one fails, the next call carries out the others
        while True:
            effects.extend(self.peer.effects())  # sending one can bring an error about another
            if not effects:
                break
            effect = effects[0]
            if isinstance(effect, Persist) and self._disk is not None:
                self._disk.save(effect.records)  # first, so that an error loses no record
                if effect.tells:
                    self._to_tell.append(self._disk.given)
                    self._has_to_tell.set()
            effects.popleft()
            if isinstance(effect, Transmit):
                self.transmit(effect)
            elif not isinstance(effect, Persist):
                self._notify(effect)
        if self._held_when_ready is None and self._disk is not None and self.peer.readiness.ready:
            self._held_when_ready = self._disk.given
        if self.peer.address != self._announced:
            text = "announced address: %s, where others see this node, in place of %s"
            log.info(
                text,
                self.peer.address,
                self._announced,
                extra=log_event("address.changed", "address", "former"),
            )
            self._announced = self.peer.address
        if self.peer.next_wake != self._due:
            # The sleep is moved, not ended: most timers are set anew long before they are due, and
            # waking up for a deadline that has moved was one in four wake-ups of an idle node.
            self._due = self.peer.next_wake
            self._sleep.deadline = min(seconds_of(self._due), self._look_at)

    def transmit(self, effect: Transmit) -> None:
        """Send a datagram. One that cannot be sent (no buffer, no route, not allowed, too large) is
        counted; to the protocol it is lost like any other.
        """
        if effect.destination in self._blocked:
            return
        if type(effect) is CallAgain:
            self.join_port_rotator.call(effect)
        for again in (True, False):
            try:
                self.sock.sendto(effect.datagram, effect.destination)
                return
            except OSError as error:
                # The error may be about an earlier datagram; then this one was not sent at all.
                self._take_errors()
                if not again or isinstance(error, BlockingIOError):
                    self.undelivered[name_of(error.errno)] += 1
                    if isinstance(error, gaierror) or error.errno in NO_WAY:
                        self._explain(effect.destination)
                    return

    def _explain(self, to: Address) -> None:
        """Log once which address cannot be reached because of the one that this node has; or now
        and then that it has none any more.
        """
        lost, now = self.machine.lost_address(self.sock), trio.current_time()
        if lost is not None:
            if now >= self._silent_until:
                self._silent_until = now + QUIET_SECONDS
                text = "this machine no longer has the address %s, so this node reaches no member"
                log.warning(text, lost, extra=log_event("address.lost", "address"))
            return
        mine, ipv6 = self.peer.address, ":" in to.host
        if ipv6 != (":" in mine.host):
            why = f"without {'IPv6' if ipv6 else 'IPv4'}: others have to pass on probes"
        elif is_loopback(mine.host) and not is_loopback(to.host):
            why = f"with {mine}, which is for this machine only: bind another address"
        else:
            return
        if to not in self._foreign and len(self._foreign) < FOREIGN_MAX:
            self._foreign.add(to)
            names = " at ".join(each.name for each in self.peer.members() if each.address == to)
            if names:
                event = log_event("address.unreachable", "member", "address", "reason")
                log.warning("%s at %s cannot be reached from here %s", names, to, why, extra=event)
            else:
                event = log_event("address.unreachable", "address", "reason")
                log.warning("%s cannot be reached from here %s", to, why, extra=event)


def clock() -> int:
    """The time for the peer, in nanoseconds."""
    # Rounded, so that a deadline is reached when its float is: cut off, it could be a nanosecond
    # away for ever, on a clock that stands still between two events.
    return round(trio.current_time() * NS)


def seconds_of(due: int | None) -> float:
    """A deadline of the peer, by trio's clock."""
    return math.inf if due is None else due / NS
