"""Prevents duplicate job runs in `apscheduler_jobs.py` and `celery_beat.py`.

Copy this file next to your scheduler. Before a run starts, its scheduled time is recorded and
replicated to another member. The next leader therefore knows which runs are still due, and never
repeats a run, even one that was interrupted when the previous leader was killed.
"""

from contextlib import suppress
from datetime import UTC, datetime

from coterie import BlockingNode
from coterie.node import SyncTimeout, Term


class Runs:
    """The leader's record of which runs of a job have started."""

    def __init__(self, node: BlockingNode, job: str, term: Term) -> None:
        self._node = node
        self._begun = node.map(f"runs of {job}")
        self._term = term

    def last(self) -> datetime:
        """Return the scheduled time of the latest run. For a new job, record the current time."""
        if not self._begun:
            self._record(datetime.now(UTC))
        return datetime.fromisoformat(str(max(self._begun)))

    def begin(self, due: datetime) -> bool:
        """Record the run scheduled for `due`, and return whether it may start.

        A run must not start if it or a later run has already started, or if leadership was lost.
        """
        if self._term.lost or due <= self.last():
            return False
        self._record(due)
        running = sum(member.state == "alive" for member in self._node.members())
        # A timeout means that the other member has just failed.
        with suppress(SyncTimeout):
            self._node.sync(acks=min(2, running), timeout=5)
        # Check again, because this process may have been paused in the meantime.
        return not self._term.lost

    def _record(self, due: datetime) -> None:
        key = due.astimezone(UTC).isoformat(timespec="microseconds")
        with self._node.batch():
            for earlier in [each for each in self._begun if str(each) < key]:
                del self._begun[earlier]
            self._begun[key] = str(self._term)
