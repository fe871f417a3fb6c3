"""The local health score and the detection of late timers."""

import pytest

from coterie.gossip import Timing
from coterie.gossip.latency.local_health import LocalHealth
from coterie.gossip.timing import MILLISECOND, SECOND


def test_score_stays_between_zero_and_the_limit() -> None:
    """Lifeguard, IV.A: the local health multiplier is in [0, S]; here the factor is in [1, S]."""
    health = LocalHealth(Timing(health_max=4))
    health.record_success()
    assert (health.score, health.factor) == (0, 1)
    health.penalize()
    health.penalize(2)
    assert (health.score, health.factor) == (3, 4)
    health.penalize(99)
    assert health.factor == 4
    for left in (2, 1, 0, 0):
        health.record_success()
        assert health.score == left


def test_limit_of_one_disables_local_health() -> None:
    health = LocalHealth(Timing(health_max=1))
    health.penalize(5)
    assert health.factor == 1


def test_zero_penalty_leaves_the_score_unchanged() -> None:
    health = LocalHealth(Timing.lan())
    health.penalize(0)
    assert health.score == 0


@pytest.mark.parametrize("waited", [0, SECOND // 10, SECOND, 100 * SECOND])
def test_lateness_threshold_scales_with_the_wait_and_has_a_minimum(
    waited: int,
) -> None:
    allowed = max(Timing.lan().late, waited // 4)
    health = LocalHealth(Timing.lan())
    assert not health.check_late(SECOND, SECOND - 5, waited)
    assert not health.check_late(SECOND, SECOND, waited)
    assert not health.check_late(SECOND, SECOND + allowed, waited)
    assert health.score == 0
    assert health.check_late(SECOND, SECOND + allowed + 1, waited)
    assert health.score == 1


def test_late_wake_up_marks_the_member_as_lagging_until_the_next_ack() -> None:
    late = Timing.lan().late
    health = LocalHealth(Timing.lan())
    health.record_wakeup(SECOND, SECOND + late)
    assert health.lagging_at is None
    # This counts as late regardless of the timer's duration.
    health.record_wakeup(100 * SECOND, 100 * SECOND + late + 1)
    health.record_wakeup(200 * SECOND, 200 * SECOND)
    # An early wake-up is not caused by a timer, and is not recorded.
    health.record_wakeup(300 * SECOND, 299 * SECOND)
    assert health.lagging_at == 100 * SECOND + late + 1
    assert (sum(health.lag_histogram.counts), health.lag_histogram.total) == (3, 2 * late + 1)
    health.record_success()
    assert health.lagging_at is None


def test_late_wake_ups_are_ignored_when_the_check_is_disabled() -> None:
    health = LocalHealth(Timing.lifeguard())
    assert not health.check_late(SECOND, 900 * SECOND, MILLISECOND)
    health.record_wakeup(SECOND, 900 * SECOND)
    assert health.lagging_at is None
    assert health.score == 0
