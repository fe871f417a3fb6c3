"""Makes the claim of a job known before the job starts.

A claim is usually written only once its job has run for a while, which is too late for two kinds
of jobs:

* A job that holds the GIL stops the node's thread. The other workers would see neither a claim nor
  a response, and run the job too. Unless its jobs are short, a worker therefore sends each claim
  first. It chooses that job in a timer, after the node has read its socket, because the others may
  have dealt anew while the previous job held the GIL.
* A job that kills its process at once would never have an attempt counted. A worker therefore also
  commits the claim of its first job, of every retry, and of some jobs after a worker was lost.
"""

from enum import Enum, auto

from coterie.gossip.support.timers import Action
from coterie.gossip.timing import MILLISECOND

from .claims import Attempt, Claims
from .context import QueueContext

CAUTIOUS_JOBS = 128
"""The number of claims that a worker commits first after another worker was lost."""

MIN_LONG_JOB_NS = 100 * MILLISECOND
"""Sending the claims of jobs that follow each other faster would multiply their cost."""

AVERAGED_JOBS = 8
"""A new job counts for one part in this many of the moving average."""

MAX_RESERVATION_NS = 500 * MILLISECOND
"""How long a reserved job waits for a task. The task that has asked may have been cancelled."""


class Caution:
    """Decides whether the claim of a first attempt is sent or committed before its job starts."""

    def __init__(self) -> None:
        self._jobs_to_commit = 1
        self._average = MIN_LONG_JOB_NS
        """The time in which a job ends. With many tasks, that is a fraction of a job's duration."""
        self._ended_at = 0

    @property
    def commits_first(self) -> bool:
        return self._jobs_to_commit > 0

    @property
    def sends_first(self) -> bool:
        return self._average >= MIN_LONG_JOB_NS

    def on_claimed(self) -> None:
        self._jobs_to_commit = max(0, self._jobs_to_commit - 1)

    def on_worker_lost(self) -> None:
        self._jobs_to_commit = CAUTIOUS_JOBS

    def on_ended(self, attempt: Attempt, now: int) -> None:
        interval = now - max(attempt.began_at, self._ended_at)
        self._average += (interval - self._average) // AVERAGED_JOBS
        self._ended_at = now


class Stage(Enum):
    """How far a reservation has come."""

    IDLE = auto()
    REQUESTED = auto()
    """A task has asked, and a timer is about to choose the job."""
    COMMITTING = auto()
    """The claim has been sent, and is on its way to the disk."""
    READY = auto()
    """The next task that asks gets the job."""


class Reservation:
    """The one job of the queue `name` that this worker has claimed, but has not handed out."""

    def __init__(self, context: QueueContext, name: str, claims: Claims) -> None:
        self._context = context
        self._name = name
        self._claims = claims
        self._timers = context.shared.timers.scope(Reservation)
        self.stage = Stage.IDLE
        self._attempt: Attempt | None = None
        """The reserved job. It is set exactly in the stages `COMMITTING` and `READY`."""
        self.uncollected: bytes | None = None
        """The ID of the latest reserved job that no task has collected."""

    def request(self, choose: Action, now: int) -> None:
        """Call `choose` in a timer. It may then call `reserve`."""

        def on_timer(now: int) -> None:
            self.stage = Stage.IDLE
            self._context.shared.work.add("jobs")
            choose(now)

        self._timers.set(self._name, now, on_timer)
        self.stage = Stage.REQUESTED

    def reserve(self, attempt: Attempt, now: int, *, commits: bool) -> None:
        """Write and send the claim of `attempt`."""
        context = self._context
        self._claims.write(attempt, attempt.timeout)
        self._attempt, self.stage = attempt, Stage.COMMITTING
        # The job may freeze or kill the process, and the finished jobs would then run again.
        context.completions.remove_deferred()
        context.replication.flush(now)
        if commits:
            context.persistence.commit_soon()
            context.persistence.when_durable(self._on_safe, now)
        else:
            self._on_safe(now)

    def collect(self, now: int) -> Attempt | None:
        """End the stage `READY`, and return the job unless it has changed or has been taken."""
        attempt = self._attempt
        assert attempt is not None
        is_unchanged = self._context.store.entries.get(attempt.key) == attempt.writes
        if not (is_unchanged and self._claims.is_current(attempt)):
            self.release(now)
            return None
        self._attempt, self.stage = None, Stage.IDLE
        self._timers.stop(self._name)
        return attempt

    def release(self, now: int) -> None:
        """Give back a job that no task has collected, without counting the attempt."""
        if (attempt := self._attempt) is None:
            return
        if not self._context.maps.is_open:
            self._timers.set(self._name, now + MAX_RESERVATION_NS, self.release)
            return
        if self._claims.is_current(attempt):
            self._claims.write(attempt, 0, counts=False)
        self._attempt, self.stage = None, Stage.IDLE
        self.uncollected = attempt.id

    def _on_safe(self, now: int) -> None:
        # A leave may have released the job during the commit.
        if self.stage is Stage.COMMITTING:
            self.stage = Stage.READY
            self._context.shared.work.add("jobs")
            self._timers.set(self._name, now + MAX_RESERVATION_NS, self.release)
