"""The states and deadlines of a starting member's search for its cluster."""

import pytest

from coterie.gossip.lifecycle.seed_wait import (
    SEED_WAIT_NS,
    UNKNOWN_SESSION_WAIT_NS,
    SeedWait,
    WaitState,
)
from coterie.gossip.member import Address
from coterie.gossip.members.reconnect import JOIN_TIMEOUT_NS
from coterie.gossip.support.timers import Timers
from coterie.gossip.timing import SECOND


class Member:
    """Drives a wait that starts at time 0."""

    def __init__(self, *, is_resolving=False, may_be_seed=False):
        self.timers, self.wakeups = Timers(), []
        self.wait = SeedWait(self.timers, SECOND, self.wakeups.append)
        self.wait.start(0, is_resolving=is_resolving, may_be_seed=may_be_seed)

    def reason_at(self, now, silent_seeds=(), *, is_admitted=True):
        for action in self.timers.due(now):
            action(now)
        return self.wait.reason(
            now, silent_seeds, has_met_others=True, awaits_first_admission=not is_admitted
        )

    def waits_until(self, end, **options):
        return self.reason_at(end - 1, **options) and not self.reason_at(end, **options)


@pytest.mark.parametrize("state", [WaitState.STARTING, WaitState.POSSIBLE_SEED])
def test_timer_ends_the_expectation_of_contact(state):
    member = Member(may_be_seed=state is WaitState.POSSIBLE_SEED)
    assert (member.wait.state, member.wait.expects_contact) == (state, True)
    assert bool(member.reason_at(SEED_WAIT_NS - 1)) == (state is WaitState.POSSIBLE_SEED)
    assert not member.reason_at(SEED_WAIT_NS)
    assert (member.wait.state, member.wait.expects_contact) == (WaitState.JOINING, False)
    assert member.wakeups == [SEED_WAIT_NS]


def test_finished_wait_never_resumes():
    member = Member(may_be_seed=True)
    member.wait.finish()
    member.wait.on_unknown_session(1)
    member.wait.on_rejected("wrong secret", 1)
    member.reason_at(JOIN_TIMEOUT_NS)
    assert member.wait.state is WaitState.FINISHED


def test_silent_seed_prolongs_the_wait_beyond_the_timer():
    seed = Address("127.0.0.1", 1)
    assert Member().reason_at(SEED_WAIT_NS, [seed]) == f"{seed} has not answered yet"


def test_member_waits_while_it_may_have_joined_a_possible_seed():
    assert Member().waits_until(SEED_WAIT_NS, is_admitted=False)
    member = Member()
    member.wait.on_admitted_by_possible_seed(1)
    assert member.waits_until(SEED_WAIT_NS)


def test_unknown_session_delays_only_a_possible_seed():
    seed, other = Member(may_be_seed=True), Member()
    for member in (seed, other):
        member.wait.on_unknown_session(SECOND)
    assert seed.waits_until(SECOND + UNKNOWN_SESSION_WAIT_NS)
    assert not other.reason_at(SECOND)


def test_unknown_sessions_cannot_delay_a_seed_forever():
    member = Member(may_be_seed=True)
    for now in range(0, JOIN_TIMEOUT_NS, SECOND):
        assert member.reason_at(now)
        member.wait.on_unknown_session(now)
    assert member.waits_until(JOIN_TIMEOUT_NS)


def test_name_resolution_is_awaited_until_it_ends_or_times_out():
    assert Member(is_resolving=True).waits_until(JOIN_TIMEOUT_NS)
    member = Member(is_resolving=True)
    member.wait.on_seeds_resolved()
    assert not member.reason_at(1)


def test_rejection_outlasts_name_resolution():
    member = Member(is_resolving=True)
    member.wait.on_rejected("wrong secret", SECOND)
    member.wait.on_seeds_resolved()
    assert member.reason_at(SECOND) == "wrong secret"
    assert member.waits_until(SECOND + JOIN_TIMEOUT_NS)
