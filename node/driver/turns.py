"""Lengthens the driver's turns, so that a busy application cannot outrun its node.

The driver and the application alternate. While the application writes little, a turn is one call of
`Peer.wake`, and this module does nothing. Otherwise it prevents two problems:

* Background jobs, such as expiry, would fall behind the writes. The peer's pacer therefore grants
  them more slices. Only a few may run in one `Peer.wake`, or probes would be answered too late. The
  turn runs the `postponed_slices` afterwards, and drains the socket in between.
* Suppose that a task writes for 100 ms in each step, that is, between two checkpoints. Sending its
  data takes many round trips, but only one round trip fits in each step. The turn after such a long
  step is therefore extended in proportion. Congestion control would also mistake the late acks for
  a full queue, so they yield no round-trip times. Only CPU time tells a long step from a sleep.
"""

from collections.abc import Callable
from selectors import EVENT_READ, DefaultSelector
from socket import socket
from time import process_time_ns

import trio

from coterie.gossip import Peer
from coterie.node.concurrency.node_lock import NodeLock, uninterrupted
from coterie.node.concurrency.real_clock import monotonic
from coterie.node.configuration.durations import NS
from coterie.node.network.udp import TwoSockets
from coterie.node.peer_clock import clock, to_trio_deadline
from coterie.node.system import Socket

MAX_SLICES_PER_DRAIN = 4
"""Maximum number of slices of each background job before the driver answers probes again."""

MIN_LONG_STEP_NS = 30_000_000
"""Shorter steps of the application leave a transfer enough round trips."""

MIN_LONG_CALL_NS = 100_000_000
"""A node with its own thread runs between any two calls, so only a bulk update is a long step."""

TURN_PER_STEP = 2
TURN_PER_WRITE_NS = 250_000
"""The limits of an extended turn: a multiple of the application's step, and of its writes."""

MAX_BLOCKED_RTT_NS = 500_000_000
"""An ack that was this late before a long step began still counts as a sign of congestion."""


@uninterrupted
class Turns:
    """Measures the application's steps, and runs the extra work of one driver's turns.

    Args:
        drain_and_merge: Drains the socket, and merges a part of the peer's backlog.
        drain_and_wake: Drains the socket, and runs the peer's timers.
    """

    def __init__(
        self,
        peer: Peer,
        lock: NodeLock,
        sock: Socket,
        *,
        drain_and_merge: Callable[[], object],
        drain_and_wake: Callable[[], None],
    ) -> None:
        self._peer = peer
        self._lock = lock
        self._sock = sock
        self._drain_and_merge = drain_and_merge
        self._drain_and_wake = drain_and_wake
        self._is_real_time = isinstance(sock, socket | TwoSockets)
        """False in a simulation, where work takes no time, so that neither problem arises."""
        if self._is_real_time:
            peer.components.pacer.max_slices = MAX_SLICES_PER_DRAIN
        self._drained_at = 0
        """When the driver last finished reading the socket."""
        self._cpu_ns_at_drain = 0
        self._step_began_at = 0
        """When the last turn in which the peer was busy ended."""
        self._cpu_ns_before_step = 0
        """The CPU time of the process at `_step_began_at`."""
        self._extension_ns = 0
        """By how much the current turn may be extended. It is 0 except after a long step."""

    def on_turn_start(self, now: int) -> None:
        """Measure the application's step, which ends at `now`."""
        pacer = self._peer.components.pacer
        self._extension_ns = 0
        if not (pacer.busy_slices and self._is_real_time and pacer.has_many_writes):
            return
        min_step_ns = MIN_LONG_CALL_NS if self._lock.shared else MIN_LONG_STEP_NS
        if process_time_ns() - self._cpu_ns_before_step >= min_step_ns:
            step_ns = now - self._step_began_at
            self._extension_ns = min(TURN_PER_STEP * step_ns, TURN_PER_WRITE_NS * pacer.new_writes)

    def finish_turn(self) -> None:
        """Run the turn's extra work, and record that the application's next step begins."""
        pacer = self._peer.components.pacer
        if pacer.postponed_slices:
            self._run_postponed_slices(merges=self._extension_ns > 0)
        if self._extension_ns and self._peer.phase != "left":
            self._extend_turn(self._extension_ns / NS)
        if pacer.busy_slices:
            self._step_began_at = clock()
            self._cpu_ns_before_step = process_time_ns()

    def _run_postponed_slices(self, *, merges: bool = False) -> None:
        """Run the remaining slices that the pacer has granted, before the application continues.

        With `merges`, received data is merged between the slices instead of after them.
        """
        pacer = self._peer.components.pacer
        for _ in range(pacer.postponed_slices):
            if not (pacer.postponed_slices and self._peer.is_due(clock())):
                break
            if merges and self._peer.has_backlog:
                self._drain_and_merge()
            self._drain_and_wake()
        pacer.postponed_slices = 0

    def _extend_turn(self, seconds: float) -> None:
        """Drive the peer without yielding, until its transfers have caught up or `seconds` pass."""
        assert isinstance(self._sock, socket | TwoSockets)
        peer = self._peer
        ends_at = monotonic() + seconds
        with DefaultSelector() as selector:
            selector.register(self._sock, EVENT_READ)
            while peer.has_transfer_backlog() and (left := ends_at - monotonic()) > 0:
                if not peer.has_backlog:
                    selector.select(
                        min(left, to_trio_deadline(peer.next_wake) - trio.current_time())
                    )
                self._drain_and_merge()
                self._drain_and_wake()
                self._run_postponed_slices()

    def on_drain_start(self, now: int) -> None:
        """Keep the time that datagrams have waited for this process out of the round-trip times."""
        pacer = self._peer.components.pacer
        if not (self._is_real_time and (pacer.busy_slices or pacer.has_many_writes)):
            return
        previous, self._cpu_ns_at_drain = self._cpu_ns_at_drain, process_time_ns()
        if self._cpu_ns_at_drain - previous >= MIN_LONG_STEP_NS:
            self._peer.components.transport.blocked_period = range(
                self._drained_at - MAX_BLOCKED_RTT_NS, now
            )
            self._peer.components.membership.rtt.is_reading_late = True
            if self._peer.components.commits.is_disk_busy:
                # The disk's thread would wait for the GIL after each statement of its commit.
                self._lock.starvation_guard.on_starved()

    def on_drain_end(self, now: int, *, is_empty: bool) -> None:
        """Trust the round-trip times again, once all datagrams that have waited are read."""
        self._drained_at = now
        if is_empty:
            self._peer.components.membership.rtt.is_reading_late = False
