"""Chooses the job that a worker gets next, and decides what must happen before it starts."""

from enum import Enum, auto
from typing import NamedTuple

from coterie.crdt.core.expiry import latest_payload
from coterie.crdt.core.fragment import STAMP
from coterie.crdt.core.values import DELETED

from .backlog import Backlog
from .claims import Attempt, Claim, Claims
from .context import QueueContext, Terms
from .dealer import Dealer, Phase
from .failures import Failures
from .reservations import Caution, Reservation
from .suspects import Suspects


class Step(Enum):
    """What happens to the oldest job of this worker's share."""

    RUN = auto()
    """The job starts, and gets a claim only if it lasts."""
    CLAIM_AND_RUN = auto()
    """The job starts at once, and its claim follows with the next push."""
    SEND_CLAIM = auto()
    """The job starts once its claim has been sent."""
    COMMIT_CLAIM = auto()
    """The job starts once its claim has been sent and committed."""
    WAIT_FOR_SUSPECT = auto()
    SET_ASIDE = auto()


class Choice(NamedTuple):
    step: Step
    attempt: Attempt
    previous: Claim | None
    """The claim of the job's previous attempt."""


class Chooser(NamedTuple):
    """Combines the parts of a queue that have a say in the next job."""

    context: QueueContext
    backlog: Backlog
    dealer: Dealer
    claims: Claims
    caution: Caution
    reservation: Reservation
    suspects: Suspects
    failures: Failures

    def choose(self, terms: Terms, now: int, *, can_wait: bool) -> Choice | None:
        """Return the next job and its step, or None if this worker has no job at the moment.

        If a new deal is due, this begins it. Otherwise nothing changes until `apply`.
        """
        if self.dealer.phase is not Phase.WORKING:
            return None
        job = self.backlog.oldest_in(self.dealer.share)
        deal_at = self.dealer.next_deal_at(job, now)
        if deal_at is not None and deal_at <= now:
            self.dealer.deal(now, is_idle=job is None)
            return None
        if job is None:
            return None
        store, key = self.context.store, self.backlog.keys[job.id]
        writes = store.entries.get(key, ())
        if (payload := latest_payload(writes, store.clock)) is DELETED:
            # The job has just expired.
            self.backlog.mark_changed(job.id)
            return None
        attempt = Attempt(job.id, key, writes, payload, 1, terms.first_timeout, now)
        previous = self.claims.read(job.id)
        if previous is not None and previous.job_stamp == writes[0][STAMP]:
            attempt.number = previous.attempt + 1
            attempt.has_appointment = previous.is_appointment
        else:
            previous = None
        attempt.is_last = attempt.number >= terms.attempts
        return Choice(self._step(attempt, previous, terms, can_wait=can_wait), attempt, previous)

    def _step(
        self, attempt: Attempt, previous: Claim | None, terms: Terms, *, can_wait: bool
    ) -> Step:
        if attempt.number > terms.attempts:
            return Step.SET_ASIDE
        if self._is_suspect(previous) and not self.suspects.may_run(attempt):
            return Step.WAIT_FOR_SUSPECT
        if attempt.id == self.reservation.uncollected:
            # The application may poll so rarely that it would never collect a reserved job.
            return Step.CLAIM_AND_RUN
        if attempt.number > 1 or self.caution.commits_first:
            return Step.COMMIT_CLAIM
        if self.caution.sends_first and can_wait:
            return Step.SEND_CLAIM
        return Step.RUN if previous is None else Step.CLAIM_AND_RUN

    def apply(self, choice: Choice, now: int) -> None:
        """Take the step of `choice`. Only a timer may apply a step that reserves a job."""
        step, attempt, previous = choice
        self.backlog.mark_changed(attempt.id)
        match step:
            case Step.SET_ASIDE:
                assert previous is not None
                self.failures.set_aside_unreported(attempt, previous, now)
                return
            case Step.WAIT_FOR_SUSPECT:
                self.suspects.waiting[attempt.id] = None
                return
            case Step.CLAIM_AND_RUN:
                self.reservation.uncollected = None
                self.claims.write(attempt, attempt.timeout)
            case Step.SEND_CLAIM | Step.COMMIT_CLAIM:
                self.caution.on_claimed()
                self.reservation.reserve(attempt, now, commits=step is Step.COMMIT_CLAIM)
        if self._is_suspect(previous):
            self.suspects.admit(attempt)

    def _is_suspect(self, previous: Claim | None) -> bool:
        return previous is not None and self.claims.is_orphaned(previous)
