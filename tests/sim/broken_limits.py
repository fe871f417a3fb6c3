"""Mutants of rate limiting. See `mutants`.

Unit tests catch the mutants in `CAUGHT_BY`, which random plans rarely expose.
"""

from __future__ import annotations

from typing import Any

from coterie.gossip.coordination.quota_borrowing import Shares
from coterie.gossip.coordination.quota_grants import Quotas
from coterie.gossip.coordination.rate_counters import Counts
from coterie.gossip.member import Claim
from coterie.gossip.timing import SECOND
from coterie.gossip.wire.messages import QuotasOf, ShareOf, ShareWanted


def ignores_remote_counts(patch: Any) -> None:
    """Ignore the counts of other members."""
    patch.setattr(Counts, "_add_up", lambda *_: None)


def publishes_counts_too_rarely(patch: Any) -> None:
    """Publish counts only once per second."""
    patch.setattr("coterie.gossip.coordination.rate_counters.EVERY", SECOND)


def regrants_quota_after_restart(patch: Any) -> None:
    """Grant quotas right after startup that the previous process may already have granted."""
    original = Quotas._begin

    def patched(self: Quotas) -> None:
        original(self)
        self._since = 0

    patch.setattr(Quotas, "_begin", patched)


def grants_quota_twice(patch: Any) -> None:
    """Grant the same quota to every requester."""
    original = Quotas._promise

    def patched(self: Quotas, window: Any, *args: Any) -> list[int]:
        self._promised.pop(window, None)
        return original(self, window, *args)

    patch.setattr(Quotas, "_promise", patched)


def grants_quota_without_majority(patch: Any) -> None:
    """Let exactly half of the expected members grant a quota."""
    original = Quotas._count

    def patched(self: Quotas, *args: Any) -> None:
        names = self.names
        self.names = names[1:] if len(names) % 2 == 0 else names
        original(self, *args)
        self.names = names

    patch.setattr(Quotas, "_count", patched)


def inherits_grants_of_previous_process(patch: Any) -> None:
    """Accept grants that were addressed to the previous process."""
    original = Quotas.on_quotas

    def patched(self: Quotas, message: QuotasOf, sender: Claim, now: int) -> None:
        original(self, message._replace(replica=self.replica), sender, now)

    patch.setattr(Quotas, "on_quotas", patched)


def keeps_lent_quota(patch: Any) -> None:
    """Do not subtract lent quota from the lender's share."""
    original = Shares._give

    def patched(self: Shares, message: ShareWanted) -> int:
        lent = original(self, message)
        if lent:
            self._shares[message.key, message.window].used -= lent
        return lent

    patch.setattr(Shares, "_give", patched)


def counts_duplicate_loans(patch: Any) -> None:
    """Count a response to a borrow request every time it arrives."""
    original = Shares.on_share

    def patched(self: Shares, message: ShareOf, sender: Claim, now: int) -> None:
        if message.number in self._questions:
            self._questions[message.number].asked[sender.name] = None
        original(self, message, sender, now)

    patch.setattr(Shares, "on_share", patched)


def reopens_past_windows(patch: Any) -> None:
    """Allow a window to be used again after its usage has been discarded."""
    original_share, original_promise = Shares._share, Quotas._promise

    def patched_share(self: Shares, *args: Any) -> Any:
        self._over = 0
        return original_share(self, *args)

    def patched_promise(self: Quotas, *args: Any) -> list[int]:
        self._over = 0
        return original_promise(self, *args)

    patch.setattr(Shares, "_share", patched_share)
    patch.setattr(Quotas, "_promise", patched_promise)


_RATE_COUNTER_TESTS = "tests/gossip/coordination/test_rate_counters.py::"
_BORROWING_TESTS = "tests/gossip/coordination/test_quota_borrowing.py::"

CAUGHT_BY = {
    publishes_counts_too_rarely: _RATE_COUNTER_TESTS
    + "test_members_let_through_at_most_what_was_under_way_beside_the_rate[1]",
    regrants_quota_after_restart: _BORROWING_TESTS
    + "test_a_restarted_member_does_not_promise_again_what_it_may_have_promised",
    grants_quota_without_majority: _BORROWING_TESTS
    + "test_no_window_ever_has_more_than_the_rate[1]",
    inherits_grants_of_previous_process: _BORROWING_TESTS
    + "test_a_promise_to_the_process_before_is_not_ours",
    reopens_past_windows: _BORROWING_TESTS + "test_a_window_is_never_used_again",
}
