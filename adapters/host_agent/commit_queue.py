"""Holds back the responses to writes until one commit has synced them all."""

import math
from collections.abc import Callable
from contextlib import suppress
from time import thread_time
from typing import NamedTuple

from coterie.adapters.host_agent.protocol import Status, encode, encode_error, monotonic
from coterie.node.operations.write_acks import DISK_TIMEOUT_SECONDS, disk_timeout_error

WRITE_DELAY_SECONDS = 0.025
"""How long the writes for which nobody waits may share a commit. A kill loses these writes."""

SLOW_SYNC_SECONDS = 0.005
"""A sync is slow if it blocks the thread for longer than this."""

SLOW_SYNCS = 3
"""A disk counts as slow after this many slow syncs in a row. A single slow sync may only mean that
the thread had to wait for a processor.
"""


class Held(NamedTuple):
    """A response that waits for a commit."""

    since: float
    send: Callable[[bytes], None]
    response: bytes


class CommitQueue:
    """One thread may call `commit` while another thread calls the other methods.

    Args:
        commit: Commits all changes, and syncs them if its argument is true. If the commit fails,
            it returns the response that replaces the held responses.
    """

    def __init__(self, commit: Callable[[bool], bytes | None]) -> None:
        self._commit = commit
        self._held: set[Held] = set()
        self._write_at = math.inf
        self._slow_syncs = 0
        self._running_seconds = 0.0
        """The clock for `Held.since`. It stands still while the process is paused."""

    @property
    def is_disk_slow(self) -> bool:
        """Whether the next commit is likely to take long."""
        return self._slow_syncs >= SLOW_SYNCS

    @property
    def due_at(self) -> float:
        """When to call `commit`."""
        return -math.inf if self._held else self._write_at

    def hold(self, send: Callable[[bytes], None], response: bytes) -> None:
        """Call `send` with `response` after the next commit."""
        self._held.add(Held(self._running_seconds, send, response))

    def on_write(self) -> None:
        """Schedule a commit for a write that has been applied, and for which nobody waits."""
        if self._write_at == math.inf:
            self._write_at = monotonic() + WRITE_DELAY_SECONDS

    def commit(self) -> None:
        """Commit, and then send the responses that were held when the commit began."""
        batch = self._held.copy()
        self._write_at = math.inf
        blocked_seconds = monotonic() - thread_time()
        failure = self._commit(bool(batch))
        if batch:
            is_slow = monotonic() - thread_time() > blocked_seconds + SLOW_SYNC_SECONDS
            self._slow_syncs = self._slow_syncs + 1 if is_slow else 0
        for held in batch:
            self._release(held, failure)

    def release_overdue(self, interval: float) -> None:
        """Report an error for each write that has waited too long for a hanging disk.

        Call this every `interval` seconds. By a real clock, a save would be overdue after a pause
        of the process, and would fail before a healthy disk has had any time to sync it.
        """
        self._running_seconds += interval
        for held in self._held.copy():
            if self._running_seconds > held.since + DISK_TIMEOUT_SECONDS:
                self._release(held, encode((Status.ERROR, encode_error(disk_timeout_error()), [])))

    def _release(self, held: Held, failure: bytes | None) -> None:
        # Only the thread that removes a response may send it.
        with suppress(KeyError):
            self._held.remove(held)
            held.send(failure or held.response)
