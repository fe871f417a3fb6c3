"""Mutants of limits; see `mutants`. Unit tests catch some that random plans seldom do."""

from __future__ import annotations

from typing import Any

from coterie.gossip.coordination.quota_borrowing import Shares
from coterie.gossip.coordination.quota_grants import Quotas
from coterie.gossip.coordination.rate_counters import Counts
from coterie.gossip.member import Claim
from coterie.gossip.timing import SECOND
from coterie.gossip.wire.messages import QuotasOf, ShareOf, ShareWanted


def counts_for_itself(patch: Any) -> None:
    """The counts of other members are not added."""
    patch.setattr(Counts, "_add_up", lambda *_: None)


def tells_seldom(patch: Any) -> None:
    """Counts are published every second."""
    patch.setattr("coterie.gossip.coordination.rate_counters.EVERY", SECOND)


def forgets_its_promises(patch: Any) -> None:
    """A member that has just started promises what an earlier process may have promised."""
    begin = Quotas._begin

    def begins(self: Quotas) -> None:
        begin(self)
        self._since = 0

    patch.setattr(Quotas, "_begin", begins)


def promises_twice(patch: Any) -> None:
    """A quota is promised to each member that asks."""
    promise = Quotas._promise

    def promises(self: Quotas, window: Any, *which: Any) -> list[int]:
        self._promised.pop(window, None)
        return promise(self, window, *which)

    patch.setattr(Quotas, "_promise", promises)


def half_is_enough(patch: Any) -> None:
    """Half of the expected members can promise a quota."""
    count = Quotas._count

    def counts(self: Quotas, *which: Any) -> None:
        names = self.names
        self.names = names[1:] if len(names) % 2 == 0 else names
        count(self, *which)
        self.names = names

    patch.setattr(Quotas, "_count", counts)


def inherits(patch: Any) -> None:
    """A process takes promises to the one before for its own."""
    on_quotas = Quotas.on_quotas

    def takes(self: Quotas, message: QuotasOf, sender: Claim, now: int) -> None:
        on_quotas(self, message._replace(replica=self.replica), sender, now)

    patch.setattr(Quotas, "on_quotas", takes)


def keeps_what_it_gives(patch: Any) -> None:
    """The giver does not subtract what it gives."""
    give = Shares._give

    def gives(self: Shares, message: ShareWanted) -> int:
        given = give(self, message)
        if given:
            self._shares[message.key, message.window].used -= given
        return given

    patch.setattr(Shares, "_give", gives)


def takes_answers_twice(patch: Any) -> None:
    """An answer counts as often as it arrives."""
    on_share = Shares.on_share

    def takes(self: Shares, message: ShareOf, sender: Claim, now: int) -> None:
        if message.number in self._questions:
            self._questions[message.number].asked[sender.name] = None
        on_share(self, message, sender, now)

    patch.setattr(Shares, "on_share", takes)


def uses_windows_again(patch: Any) -> None:
    """What was used in a window is forgotten, and the window can come again."""
    share, promise = Shares._share, Quotas._promise

    def shares(self: Shares, *which: Any) -> Any:
        self._over = 0
        return share(self, *which)

    def promises(self: Quotas, *which: Any) -> list[int]:
        self._over = 0
        return promise(self, *which)

    patch.setattr(Shares, "_share", shares)
    patch.setattr(Quotas, "_promise", promises)


_C = "tests/gossip/coordination/test_rate_counters.py::"
_E = "tests/gossip/coordination/test_quota_borrowing.py::"

NOTICED = {
    tells_seldom: _C + "test_members_let_through_at_most_what_was_under_way_beside_the_rate[1]",
    forgets_its_promises: _E
    + "test_a_restarted_member_does_not_promise_again_what_it_may_have_promised",
    half_is_enough: _E + "test_no_window_ever_has_more_than_the_rate[1]",
    inherits: _E + "test_a_promise_to_the_process_before_is_not_ours",
    uses_windows_again: _E + "test_a_window_is_never_used_again",
}
