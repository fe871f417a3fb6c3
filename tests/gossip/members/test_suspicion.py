"""Tests for the suspicion timeout as a function of the accusers."""

import pytest

from coterie.gossip import Timing
from coterie.gossip.member import Claim, State
from coterie.gossip.members.suspicion import Suspicion
from coterie.gossip.timing import SECOND
from tests.gossip.virtual_network import accused, claim

LAN = Timing.lan()
BOB = claim("bob", incarnation=2)


def accusations_by(*names: str, refused: bool = False) -> list[Claim]:
    return [accused(BOB, name, refused=refused) for name in names]


def make_suspicion(*claims: Claim, began: int = 100) -> Suspicion:
    suspicion = Suspicion(claims[0], began, None, 0)
    for accusation in claims[1:]:
        suspicion.add_accusation(accusation)
    return suspicion


def test_each_confirmation_shortens_the_timeout_down_to_the_minimum() -> None:
    """Lifeguard, IV.B: max - (max - min) * log(C + 1) / log(K + 1), for C confirmations."""
    names = ["sue", "ann", "joe", "kim", "lea"]
    timeouts = [
        make_suspicion(*accusations_by(*names[:count])).deadline(LAN, 50) - 100
        for count in range(1, 6)
    ]
    min_timeout = LAN.suspicion_timeout(50, 9)
    assert timeouts[0] == LAN.suspicion_factor * min_timeout
    assert timeouts == sorted(timeouts, reverse=True)
    # K = 3 confirmations are enough to reach the minimum.
    assert timeouts[3] == timeouts[4] == min_timeout
    assert timeouts[1] == pytest.approx(min_timeout * (6 - 5 * 0.5), rel=1e-6)  # log 2 / log 4
    assert timeouts[2] == pytest.approx(
        min_timeout * (6 - 5 * 0.7924812), rel=1e-6
    )  # log 3 / log 4


def test_duplicate_accuser_counts_once() -> None:
    suspicion = make_suspicion(*accusations_by("sue"))
    before = suspicion.deadline(LAN, 50)
    assert not suspicion.add_accusation(*accusations_by("sue"))
    assert suspicion.deadline(LAN, 50) == before
    assert len(suspicion.accusers) == 1


def test_small_cluster_needs_fewer_confirmations() -> None:
    assert make_suspicion(*accusations_by("sue")).deadline(LAN, 2) == 100 + LAN.suspicion_min
    assert make_suspicion(*accusations_by("sue")).deadline(LAN, 3) == 100 + 6 * LAN.suspicion_min
    assert make_suspicion(*accusations_by("sue", "ann")).deadline(LAN, 3) == 100 + LAN.suspicion_min


def test_immediate_failure_needs_at_least_two_port_unreachable_reports() -> None:
    """Check that a single report is never sufficient, even in the smallest cluster."""
    for members, needed in ((50, 3), (4, 3), (3, 2), (2, 2)):
        names = ["sue", "ann", "joe"]
        for count in range(1, 4):
            refused = make_suspicion(*accusations_by(*names[:count], refused=True))
            assert (refused.deadline(LAN, members) == 100) == (count >= needed), (members, count)


def test_plain_timeout_does_not_count_as_port_unreachable() -> None:
    suspicion = make_suspicion(*accusations_by("sue", "ann", refused=True), *accusations_by("joe"))
    assert suspicion.deadline(LAN, 50) > 100 + SECOND
    assert suspicion.add_accusation(
        *accusations_by("joe", refused=True)
        # An existing accuser adds a port unreachable report.
    )
    assert suspicion.deadline(LAN, 50) == 100


def test_later_timeout_does_not_erase_a_port_unreachable_report() -> None:
    suspicion = make_suspicion(*accusations_by("sue", refused=True))
    assert not suspicion.add_accusation(*accusations_by("sue"))
    assert suspicion.accusers["sue"].refused


def test_port_unreachable_reports_can_be_disabled() -> None:
    suspicion = make_suspicion(*accusations_by("sue", "ann", "joe", "kim", refused=True))
    assert suspicion.deadline(Timing(refusals=0), 50) == 100 + LAN.suspicion_timeout(50, 4)


def test_failure_claim_needs_corroborating_accusers() -> None:
    suspicion = make_suspicion(*accusations_by("sue"))
    assert not suspicion.corroborates("sue", LAN, 50)
    assert suspicion.corroborates("ann", LAN, 50)
    # In a cluster of two, the local member must confirm the claim of an outsider.
    assert not suspicion.corroborates("sue", LAN, 2)
    assert suspicion.corroborates("ann", Timing(verdicts=3), 2)
    assert suspicion.corroborates("sue", Timing(verdicts=1), 50)
    assert not suspicion.corroborates("ann", Timing(verdicts=3), 50)


def test_suspicion_records_incarnation_rtt_and_local_health() -> None:
    suspicion = Suspicion(accused(BOB, "sue", State.SUSPECT), 7, 0.25, 3)
    assert (suspicion.incarnation, suspicion.began, suspicion.rtt, suspicion.health) == (
        2,
        7,
        0.25,
        3,
    )
