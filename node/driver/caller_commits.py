"""Lets a server's thread write to a lone node and commit, without waking the node's thread.

Normally, a write wakes the node's thread, which hands the commit to a third thread (`writes.py`).
These handoffs cost more than the write and the commit together. A node without other members has
nothing to send, so its caller borrows the idle disk, and commits in its own thread.

The caller only takes the unsaved records from the peer, and does not run the protocol. The node's
thread catches up periodically: it processes the writes, syncs the commits that are not durable yet,
and confirms all commits to the peer. A joining member wakes that thread anyway.

An unsynced commit survives a kill, but not a power failure. It is never confirmed before its sync.
Losing it cannot cause a dot to be reused, because each run writes as a new replica.
"""

from collections.abc import Callable
from enum import IntEnum
from threading import get_ident

import trio

from coterie.gossip import Persist
from coterie.node.concurrency.node_lock import NodeLock, SharedNodeLock, uninterrupted
from coterie.node.configuration.durations import NS
from coterie.node.driver.driver import Driver
from coterie.node.messaging import Messaging

CATCH_UP_SECONDS = 0.7
"""The interval at which the node catches up. This leaves the disk time to sync within a second."""

LOCK_TIMEOUT_SECONDS = 0.02
"""How long a call waits for a busy node."""


class Need(IntEnum):
    """The commit that a call requires."""

    NOTHING = 0
    WRITE = 1
    """A commit must follow shortly, but it need not be synced."""
    SYNC = 2
    """A synced commit must precede the response."""


@uninterrupted
class CallerCommits:
    """Applies calls and commits in their caller's thread, during one run of a threaded node."""

    def __init__(
        self,
        driver: Driver,
        lock: NodeLock,
        messaging: Messaging,
        accepts_calls: Callable[[], bool],
        *,
        needs_remote_disk: bool,
    ) -> None:
        self._driver = driver
        self._peer = driver.peer
        self._disk = driver.disk
        self._lock = lock
        self._messaging = messaging
        self._accepts_calls = accepts_calls
        self._needs_remote_disk = needs_remote_disk
        self._clock = trio.lowlevel.current_clock()
        self._thread: int | None = None
        """The thread that is inside `call`."""
        self._need = Need.WRITE
        """What the current call needs if it changes anything."""
        self._has_been_ready = False
        self._is_behind = False
        self._is_catching_up = False

    def call[T](self, function: Callable[[], T]) -> tuple[T, Need] | None:
        """Return the result of `function` and the commit that the caller then owes.

        The node is locked throughout, so no member can join while `function` runs.

        Returns:
            None, without calling `function`, if the node is busy, starting or not alone.
        """
        assert isinstance(self._lock, SharedNodeLock)
        return self._lock.try_call(lambda: self._call(function), LOCK_TIMEOUT_SECONDS)

    def _call[T](self, function: Callable[[], T]) -> tuple[T, Need] | None:
        peer = self._peer
        if not self._has_been_ready and not self._needs_remote_disk:
            self._has_been_ready = peer.readiness.ready and not peer.lacks_initial_data
        if not self._has_been_ready or not self._is_alone():
            return None
        version = peer.store.version
        self._need = Need.WRITE
        self._thread = get_ident()
        try:
            result = self._driver.flushes.call_without_flush(function)
        finally:
            self._thread = None
            if has_written := peer.store.version != version:
                self._fall_behind()
        return result, self._need if has_written and self._disk is not None else Need.NOTHING

    def _is_alone(self) -> bool:
        is_running = self._peer.phase == "running" and self._accepts_calls()
        return is_running and not self._peer.components.membership.others()

    def defer_wait(self, *, commit: bool) -> bool:
        """Return whether this thread is inside `call`, whose caller then waits for the `commit`."""
        if self._thread != get_ident():
            return False
        if commit:
            self._need = Need.SYNC
        return True

    def commit(self, *, sync: bool) -> bool:
        """Commit all changes in this thread. Return False if the node's thread has to commit them.

        Raises:
            DiskError: The commit has failed, which stops the node.
        """
        disk = self._disk
        lock = self._lock
        if disk is None or not lock.read(CallerCommits._borrow_disk, self):
            return False
        try:
            disk.commit_borrowed(self._clock, sync=sync)
        finally:
            lock.read(lambda disk: disk.give_back(lock.call_soon), disk)
        return True

    def _borrow_disk(self) -> bool:
        disk = self._disk
        peer = self._peer
        # Only the node's thread can perform other effects, or call those who wait for a commit.
        has_other_work = self._driver.has_effects or peer.components.persistence.waiters
        if disk is None or not disk.is_idle or has_other_work or not self._is_alone():
            return False
        peer.components.commits.emit(round(self._clock.current_time() * NS))
        effects = [effect for effect in peer.effects() if isinstance(effect, Persist)]
        disk.lend(record for effect in effects for record in effect.records)
        for effect in effects:
            self._driver.expect_commit(effect)
        self._fall_behind()
        return True

    def _fall_behind(self) -> None:
        self._is_behind = True
        if self._peer.store.queues.changed_internal_keys:
            self._driver.flushes.request()
        if not self._is_catching_up:
            self._is_catching_up = True
            self._lock.call_soon(self._start_catching_up)

    def _start_catching_up(self) -> None:
        # A node that is stopping starts no task, and its last commit syncs everything.
        self._messaging.start_task(self._catch_up)

    async def _catch_up(self) -> None:
        while True:
            await trio.sleep(CATCH_UP_SECONDS)
            if not self._is_behind:
                break
            self._is_behind = False
            self._driver.wake()
            if self._disk is not None:
                self._disk.save(())
        self._is_catching_up = False
