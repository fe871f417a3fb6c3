"""Drives `gossip.Peer` objects in virtual time, with as little work of its own as possible.

The simulator runs whole nodes and injects faults, which takes too much CPU time for 1,000 members.
This driver has no nodes, disks or packet loss, and every datagram takes the same time. A host
without a running peer is silent: it sends no ICMP errors.
"""

import heapq
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import count
from random import Random
from typing import NamedTuple

from coterie.gossip import Address, MemberFailed, Peer, Transmit
from coterie.gossip.timing import MILLISECOND, SECOND

LATENCY_NS = MILLISECOND // 2

POLL_INTERVAL_NS = MILLISECOND
"""How often `Network.wait_for` checks its condition."""

WAIT_TIMEOUT_NS = 120 * SECOND

WALL_CLOCK_OFFSET_NS = 1_800_000_000 * SECOND


class OutcomeError(Exception):
    """The cluster did not reach the state that the benchmark expects."""


@dataclass(slots=True, eq=False)
class Host:
    """An address at which one peer after another runs."""

    name: str
    address: Address
    running: Peer | None = None
    starts: int = 0
    wake_at: int | None = None
    """The time of the host's valid entry in the timer queue. Its other entries are outdated."""
    side: int = 0
    """Only hosts on the same side of a partition can reach each other."""
    bytes_sent: int = 0

    @property
    def peer(self) -> Peer:
        """The running peer, which must exist."""
        assert self.running is not None, f"{self.name} is not running"
        return self.running


class Datagram(NamedTuple):
    arrives_at: int
    source: Address
    destination: Host
    payload: bytes


class Network:
    """A set of hosts, with their virtual clock and the datagrams in flight."""

    def __init__(self, size: int, seed: int = 1) -> None:
        self.now = SECOND
        self.hosts = [
            Host(f"web-{index:04}", Address(f"10.0.{index // 250}.{index % 250 + 1}", 7847))
            for index in range(size)
        ]
        self.false_failures = 0
        """How often a member has declared a running member on its own side failed."""
        self.timed_host: Host | None = None
        """The host whose CPU time is measured. Timing every host would slow the driver down."""
        self.timed_cpu_seconds = 0.0
        self._seed = seed
        self._by_name = {host.name: host for host in self.hosts}
        self._by_address = {host.address: host for host in self.hosts}
        self._in_flight: deque[Datagram] = deque()
        """In order of arrival, because the latency is constant."""
        self._timers: list[tuple[int, int, Host]] = []
        self._timer_numbers = count()

    def running_hosts(self) -> list[Host]:
        return [host for host in self.hosts if host.running is not None]

    def start(self, host: Host, seeds: Sequence[Host] = ()) -> None:
        """Start a peer on `host`. Without `seeds`, the peer founds a cluster."""
        host.starts += 1
        host.wake_at = None
        random = Random(f"{self._seed} {host.name} {host.starts}")
        host.running = Peer(
            name=host.name,
            address=host.address,
            secret=bytes(range(32)),
            random=random,
            entropy=random.randbytes,
            wall=lambda: WALL_CLOCK_OFFSET_NS + self.now,
        )
        if not seeds:
            host.peer.assume_new_cluster()
        addresses = [seed.address for seed in seeds]
        self.call(host, lambda peer: peer.start(self.now, addresses))

    def call(self, host: Host, action: Callable[[Peer], object]) -> None:
        """Apply `action` to the peer of `host`, and send the resulting datagrams."""
        cpu_before = time.process_time()
        action(host.peer)
        host.peer.flush(self.now)
        self._perform_effects(host, host.peer)
        if host is self.timed_host:
            self.timed_cpu_seconds += time.process_time() - cpu_before

    def run_until(self, end: int) -> None:
        """Deliver the datagrams and fire the timers that are due by the time `end`."""
        in_flight = self._in_flight
        timers = self._timers
        while True:
            next_timer_at = timers[0][0] if timers else end + 1
            # A datagram goes before a timer of the same instant, as `Peer.wake` requires.
            if in_flight and in_flight[0].arrives_at <= min(next_timer_at, end):
                datagram = in_flight.popleft()
                self.now = datagram.arrives_at
                self._step(datagram.destination, datagram)
            elif next_timer_at <= end:
                self.now, _, host = heapq.heappop(timers)
                if host.wake_at == self.now:
                    host.wake_at = None
                    self._step(host, None)
            else:
                break
        self.now = end

    def run(self, duration: int) -> None:
        """Run for `duration` nanoseconds."""
        self.run_until(self.now + duration)

    def wait_for(self, hosts: Sequence[Host], condition: Callable[[Host], bool], goal: str) -> None:
        """Run until all `hosts` meet `condition` at the same time.

        The method polls only one host at a time, so that the checks take little CPU time.

        Raises:
            OutcomeError: The wait has timed out. The message includes `goal`.
        """
        deadline = self.now + WAIT_TIMEOUT_NS
        while pending := [host for host in hosts if not condition(host)]:
            for host in pending:
                while not condition(host):
                    if self.now >= deadline:
                        seconds = WAIT_TIMEOUT_NS // SECOND
                        raise OutcomeError(f"expected {host.name} to {goal} within {seconds} s")
                    self.run(POLL_INTERVAL_NS)

    def _step(self, host: Host, datagram: Datagram | None) -> None:
        """Hand `datagram` to the peer of `host`, or wake the peer if there is no datagram."""
        peer = host.running
        if peer is None:
            return
        cpu_before = time.process_time() if host is self.timed_host else None
        if datagram is None:
            peer.wake(self.now)
        else:
            peer.receive(datagram.payload, datagram.source, self.now)
        self._perform_effects(host, peer)
        if cpu_before is not None:
            self.timed_cpu_seconds += time.process_time() - cpu_before

    def _perform_effects(self, host: Host, peer: Peer) -> None:
        arrives_at = self.now + LATENCY_NS
        for effect in peer.effects():
            if isinstance(effect, Transmit):
                host.bytes_sent += len(effect.datagram)
                target = self._by_address[effect.destination]
                if target.side == host.side:
                    datagram = Datagram(arrives_at, host.address, target, effect.datagram)
                    self._in_flight.append(datagram)
            elif isinstance(effect, MemberFailed):
                failed = self._by_name[effect.member.name]
                if failed.running is not None and failed.side == host.side:
                    self.false_failures += 1
        due = peer.next_wake
        if peer.phase == "left":
            host.running = None
        elif due is not None and (host.wake_at is None or due < host.wake_at):
            host.wake_at = max(due, self.now)
            heapq.heappush(self._timers, (host.wake_at, next(self._timer_numbers), host))
