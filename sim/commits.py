"""Writes the records of a process to its disk, and tells the process when they are durable."""

from collections.abc import Callable

from coterie.gossip import Peer, Persist
from coterie.sim.environment.disk import SYNC_SECONDS
from coterie.sim.environment.event_queue import SECOND, EventQueue
from coterie.sim.environment.host import Host
from coterie.sim.environment.trace import Kind
from coterie.sim.recorder import Recorder


class Commits:
    """Handles `Persist` effects. Calls `perform`, which is `Driver.perform`, after confirming."""

    def __init__(
        self, queue: EventQueue, recorder: Recorder, perform: Callable[[Host, Peer, int], None]
    ) -> None:
        self._queue = queue
        self._recorder = recorder
        self._perform = perform

    def write(self, host: Host, peer: Peer, commit: Persist) -> None:
        """Write `commit` to the disk, and schedule its confirmation if `peer` needs one.

        Raises:
            DiskFault: The disk is full, or does not sync.
        """
        now = self._queue.now
        self._recorder.record(Kind.PERSIST, host, repr(commit.records).encode())
        host.disk.write(commit.records, now)
        if not commit.needs_confirmation:
            return
        host.unconfirmed_commits.append(now)
        if peer.components.persistence.is_commit_awaited:
            self._queue.put(now, self._sync_disk, host, peer)
        else:
            due = now + round(min(host.disk.health.sync, SYNC_SECONDS) * SECOND)
            self._queue.put(due, self._poll_disk, host, peer, now)

    def _sync_disk(self, host: Host, peer: Peer) -> None:
        """Sync the disk of a process that waits for it, unless the process has exited."""
        if host.peer is peer:
            host.disk.flush()
            self._confirm_synced(host, peer)

    def _poll_disk(self, host: Host, peer: Peer, written_at: int) -> None:
        """Confirm the synced commits, and poll again until the commit at `written_at` is synced.

        Polling also stops after a newer commit, which schedules its own confirmation.
        """
        if not host.paused:
            self._confirm_synced(host, peer)
        commits = host.unconfirmed_commits
        if host.peer is peer and commits and commits[-1] == written_at:
            due = self._queue.now + round(SYNC_SECONDS * SECOND)
            self._queue.put(due, self._poll_disk, host, peer, written_at)

    def _confirm_synced(self, host: Host, peer: Peer) -> None:
        commits = host.unconfirmed_commits
        while host.peer is peer and commits and host.disk.is_synced(commits[0], self._queue.now):
            commits.popleft()
            clock = host.clocks.monotonic()
            host.in_step = True
            peer.confirm_persisted(clock)
            self._perform(host, peer, clock)
