"""Mutants of rate limiting. See `mutants`.

Unit tests catch the mutants in `CAUGHT_BY`, which random plans rarely expose.
"""

from typing import Any

from coterie.gossip.coordination.discarded_windows import DiscardedWindows
from coterie.gossip.coordination.quota_borrowing import ExactRateLimits
from coterie.gossip.coordination.quota_grants import QuotaGrants
from coterie.gossip.coordination.quota_resumption import QuotaResumption
from coterie.gossip.coordination.rate_counters import RateCounters
from coterie.gossip.member import Claim
from coterie.gossip.persistence import Persistence
from coterie.gossip.timing import SECOND
from coterie.gossip.wire.messages import QuotaResponse, ShareRequest, ShareResponse


def ignores_remote_counts(patch: Any) -> None:
    """Ignore the counts of other members."""
    patch.setattr(RateCounters, "_sum_remote_counts", lambda *_: None)


def publishes_counts_too_rarely(patch: Any) -> None:
    """Publish counts only once per second."""
    patch.setattr("coterie.gossip.coordination.rate_counters.PUBLISH_INTERVAL_NS", SECOND)


def regrants_quota_after_restart(patch: Any) -> None:
    """Grant quotas right after startup that the previous process may already have granted."""
    original = QuotaGrants._start_embargo

    def patched(self: QuotaGrants) -> None:
        original(self)
        self._embargo_until = 0

    patch.setattr(QuotaGrants, "_start_embargo", patched)


def grants_quota_twice(patch: Any) -> None:
    """Grant the same quota to every requester."""
    original = QuotaGrants._promise

    def patched(self: QuotaGrants, window: Any, *args: Any) -> list[int]:
        self._promised.pop(window, None)
        return original(self, window, *args)

    patch.setattr(QuotaGrants, "_promise", patched)


def grants_quota_without_majority(patch: Any) -> None:
    """Let exactly half of the expected members grant a quota."""
    original = QuotaGrants._count_votes

    def patched(self: QuotaGrants, *args: Any) -> None:
        names = self.names
        self.names = names[1:] if len(names) % 2 == 0 else names
        original(self, *args)
        self.names = names

    patch.setattr(QuotaGrants, "_count_votes", patched)


def inherits_grants_of_previous_process(patch: Any) -> None:
    """Accept grants that were addressed to the previous process."""
    original = QuotaGrants.on_quota_response

    def patched(self: QuotaGrants, message: QuotaResponse, sender: Claim, now: int) -> None:
        original(self, message._replace(replica=self.replica), sender, now)

    patch.setattr(QuotaGrants, "on_quota_response", patched)


def keeps_lent_quota(patch: Any) -> None:
    """Do not subtract lent quota from the lender's share."""
    original = ExactRateLimits._lend

    def patched(self: ExactRateLimits, message: ShareRequest, borrower: Any) -> int:
        lent = original(self, message, borrower)
        if lent:
            self._shares[message.key, message.window].used -= lent
        return lent

    patch.setattr(ExactRateLimits, "_lend", patched)


def counts_duplicate_loans(patch: Any) -> None:
    """Count a response to a borrow request every time it arrives."""
    original = ExactRateLimits.on_borrow_response

    def patched(self: ExactRateLimits, message: ShareResponse, sender: Claim, now: int) -> None:
        if message.number in self._borrow_requests:
            self._borrow_requests[message.number].asked[sender.name] = None
        original(self, message, sender, now)

    patch.setattr(ExactRateLimits, "on_borrow_response", patched)


def reopens_past_windows(patch: Any) -> None:
    """Allow a window to be used again after its usage has been discarded."""
    patch.setattr(DiscardedWindows, "has", lambda self, length, number: False)


def resumes_quota_with_a_majority(patch: Any) -> None:
    """Resume saved quotas once most acceptors have agreed."""
    original = QuotaResumption._on_agreed

    def patched(self: QuotaResumption, name: str, idle: Any, now: int) -> None:
        if self._record and 2 * len({name, *self._agreed}) > len(self._record.acceptors):
            self._record = self._record._replace(acceptors=(name,))
        original(self, name, idle, now)

    patch.setattr(QuotaResumption, "_on_agreed", patched)


def forgets_quota_reservations(patch: Any) -> None:
    """Keep the reservations of saved quotas only in memory."""
    patch.setattr(Persistence, "save_quota_reservations", lambda self, record: None)


_RATE_COUNTER_TESTS = "tests/gossip/coordination/test_rate_counters.py::"
_BORROWING_TESTS = "tests/gossip/coordination/test_quota_borrowing.py::"
_RESUMPTION_TESTS = "tests/gossip/coordination/test_quota_resumption.py::"

CAUGHT_BY = {
    publishes_counts_too_rarely: _RATE_COUNTER_TESTS
    + "test_overshoot_is_bounded_by_hits_in_flight[1]",
    regrants_quota_after_restart: _BORROWING_TESTS
    + "test_restarted_member_does_not_promise_quota_twice",
    grants_quota_without_majority: _RESUMPTION_TESTS
    + "test_first_hit_without_a_majority_wastes_no_quota[4]",
    inherits_grants_of_previous_process: _BORROWING_TESTS
    + "test_promise_to_previous_process_is_ignored",
    reopens_past_windows: _BORROWING_TESTS + "test_discarded_window_is_never_reused",
    resumes_quota_with_a_majority: _RESUMPTION_TESTS
    + "test_one_acceptor_refuses_old_copies_of_all_other_directories[False]",
    forgets_quota_reservations: _RESUMPTION_TESTS
    + "test_one_acceptor_refuses_old_copies_of_all_other_directories[True]",
}
