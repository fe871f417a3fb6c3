"""Keeps transfers moving while the application rarely lets the node's driver run.

A *step* is the work that the application does between two turns of the driver. Suppose that a task
writes for 100 ms between checkpoints. Sending its data takes many round trips, but only one fits in
each step, and congestion control mistakes the late acks for a full queue. After such a step, the
driver may therefore extend its turn in proportion, and the late acks yield no round-trip times.
"""

from __future__ import annotations

from time import process_time_ns

from coterie.gossip import Peer
from coterie.node.concurrency.node_lock import NodeLock

MIN_LONG_STEP_NS = 30_000_000
"""Shorter steps of the application leave a transfer enough round trips."""

MIN_LONG_CALL_NS = 100_000_000
"""A node with its own thread runs between any two calls, so only a bulk update is a long step."""

TURN_PER_STEP = 2
TURN_PER_WRITE_NS = 250_000
"""The limits of an extended turn: a multiple of the application's step, and of its writes."""

MAX_BLOCKED_RTT_NS = 500_000_000
"""An ack that was this late before a long step began still counts as a sign of congestion."""


class LongSteps:
    """Measures the application's steps. Only CPU time tells a long step from a sleep."""

    def __init__(self, peer: Peer, lock: NodeLock) -> None:
        self._peer = peer
        self._lock = lock
        self.drained_at = 0
        """When the driver last finished reading the socket."""
        self._cpu_ns_at_drain = 0
        self._woken_at = self._cpu_ns_at_wakeup = 0
        """The clock and the CPU time at the last call of `on_wakeup_end`."""

    def on_wakeup_end(self, now: int) -> None:
        """Record that the driver has run the peer's timers, and the application's step begins."""
        self._woken_at, self._cpu_ns_at_wakeup = now, process_time_ns()

    def turn_extension_ns(self, now: int) -> int:
        """Return by how much this wakeup may be extended: 0 unless it follows a long step."""
        pacer = self._peer.pacer
        if not pacer.has_many_writes:
            return 0
        min_step_ns = MIN_LONG_CALL_NS if self._lock.shared else MIN_LONG_STEP_NS
        if process_time_ns() - self._cpu_ns_at_wakeup < min_step_ns:
            return 0
        return min(TURN_PER_STEP * (now - self._woken_at), TURN_PER_WRITE_NS * pacer.new_writes)

    def on_drain_start(self, now: int) -> None:
        """Keep the time that datagrams have waited for this process out of the round-trip times."""
        previous, self._cpu_ns_at_drain = self._cpu_ns_at_drain, process_time_ns()
        if self._cpu_ns_at_drain - previous >= MIN_LONG_STEP_NS:
            self._peer.components.transport.blocked_period = range(
                self.drained_at - MAX_BLOCKED_RTT_NS, now
            )
            self._peer.components.membership.rtt.is_reading_late = True
            if self._peer.commits.is_disk_busy:
                # The disk's thread would wait for the GIL after each statement of its commit.
                self._lock.starvation_guard.on_starved()
