"""Decides when the driver *flushes*, which makes the peer process the application's changes.

The *peer* is the member's protocol state machine, and the *driver* performs its I/O and runs its
timers. The application changes the peer while it holds the node's lock, but nothing is sent until
the next flush.

A change sets the lock's `has_pending_changes`, and the lock then schedules a *wakeup*: a call of
`on_wakeup` in the node's event loop. An isolated change is flushed right there, for low latency. A
flush for every change would slow a busy writer down, so each short interval allows only a few. The
next flush is *delayed*: the driver's timer task performs it at the end of the interval.

The lock is `shared` if the node has its own thread. Wakeups then cost a thread switch, so they are
suspended during a delay.
"""

from __future__ import annotations

import math
from collections.abc import Callable

import trio

from coterie.gossip import Peer
from coterie.node.concurrency.node_lock import NodeLock, uninterrupted

WRITE_COALESCE_SECONDS = 0.002
"""The interval between flushes while the application keeps making changes that need a wakeup."""

MAX_IMMEDIATE_FLUSHES = 3
"""Number of flushes within that interval after which further changes wait for its end."""


@uninterrupted
class FlushSchedule:
    """Schedules the flushes of one driver.

    Args:
        flush: Flushes immediately.
        wake_timer: Makes the timer task wake the peer, which includes a flush.
        wake_timer_by: Does the same no later than the given time on trio's clock.
    """

    def __init__(
        self,
        peer: Peer,
        lock: NodeLock,
        *,
        flush: Callable[[], None],
        wake_timer: Callable[[], None],
        wake_timer_by: Callable[[float], None],
    ) -> None:
        self._peer = peer
        self._lock = lock
        self._flush = flush
        self._wake_timer = wake_timer
        self._wake_timer_by = wake_timer_by
        self._is_timer_running = False
        self.is_requested = False
        """Whether a change other than a write awaits a flush. The driver's flushes reset it."""
        self.ignores_writes = False
        """Set while `CallerCommits` applies writes, for which it arranges a later flush."""
        self.delayed_until = math.inf
        """When the delayed flush is due. Infinite while no flush is delayed."""
        self._interval_ends_at = -math.inf
        self._flushes_left = 0
        """The number of flushes that may still run without delay before `_interval_ends_at`."""

    # The application's changes.

    def on_write(self) -> None:
        """Request a wakeup for a local write, unless a timer will send it. Safe in any thread."""
        lock = self._lock
        if not lock.has_pending_changes and not self.ignores_writes and self._peer.needs_flush:
            lock.has_pending_changes = True

    def request(self) -> None:
        """Request a wakeup for any other change to the peer. Safe in any thread."""
        self.is_requested = self._lock.has_pending_changes = True

    def on_changes(self) -> None:
        """Leave the changes that the peer has not processed yet to the timer task."""
        if self.is_requested or self._peer.needs_flush:
            self._wake_timer()

    def on_wakeup(self) -> None:
        """Flush the local changes now, or at the end of the interval if they keep coming."""
        if not self._is_timer_running:
            self._wake_timer()
            return
        now = trio.current_time()
        if now >= self._interval_ends_at:
            self._interval_ends_at = now + WRITE_COALESCE_SECONDS
            self._flushes_left = MAX_IMMEDIATE_FLUSHES
        if self._flushes_left:
            self._flushes_left -= 1
            self._flush()
        else:
            self.delayed_until = self._interval_ends_at
            self._wake_timer_by(self.delayed_until)
            if self._lock.shared:
                self._lock.suspend_wakeups()

    # The driver's events.

    def allow_immediate_flush(self) -> None:
        """Exempt the next change from the delay, because it may respond to what just happened."""
        self._flushes_left = max(1, self._flushes_left)
        if self.delayed_until != math.inf:
            self._end_delay()
            self.on_changes()

    def on_delayed_flush(self) -> None:
        """Begin an interval without immediate flushes, because the application is busy."""
        self._interval_ends_at = trio.current_time() + WRITE_COALESCE_SECONDS
        self._end_delay()

    def on_timer_start(self) -> None:
        """Begin to flush in wakeups, now that the timer task can raise a flush's error."""
        self._is_timer_running = True

    def on_timer_stop(self) -> None:
        """Stop flushing, and end a delay that the timer task can no longer end."""
        self._is_timer_running = False
        self._end_delay()

    def _end_delay(self) -> None:
        self.delayed_until = math.inf
        if self._lock.shared:
            self._lock.resume_wakeups()
