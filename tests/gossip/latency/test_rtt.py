"""Smoothed round-trip times and the timeouts derived from them."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.gossip import Timing
from coterie.gossip.latency.rtt import RttEstimator
from coterie.gossip.timing import MILLISECOND, SECOND

WIDE = Timing(probe_timeout_min=1, probe_timeout=900 * MILLISECOND)
"""Timeout bounds that are wide enough not to clamp the results."""


def test_first_measurement_initializes_the_rtt_and_its_variation() -> None:
    """RFC 6298, (2.2): SRTT = R, RTTVAR = R/2, RTO = SRTT + 4 * RTTVAR."""
    estimator = RttEstimator(WIDE)
    estimator.record("a", 8 * MILLISECOND)
    assert estimator.seconds("a") == 0.008
    assert estimator.probe_timeout("a") == (8 + 4 * 4) * MILLISECOND


def test_further_measurements_are_smoothed() -> None:
    """RFC 6298, (2.3): update RTTVAR with gain 1/4 using the old SRTT, then SRTT with gain 1/8."""
    estimator = RttEstimator(WIDE)
    estimator.record("a", 8 * MILLISECOND)
    estimator.record("a", 16 * MILLISECOND)
    assert estimator.seconds("a") == pytest.approx(0.009)
    assert (sum(estimator.histogram.counts), estimator.histogram.total) == (2, 24 * MILLISECOND)
    assert estimator.probe_timeout("a") == (9 + 4 * 5) * MILLISECOND


def test_timeout_approaches_the_rtt_on_a_steady_link() -> None:
    estimator = RttEstimator(WIDE)
    for _ in range(100):
        estimator.record("a", 10 * MILLISECOND)
    assert 10 * MILLISECOND <= estimator.probe_timeout("a") < 11 * MILLISECOND


def test_timeout_is_the_maximum_before_any_measurement() -> None:
    estimator = RttEstimator(Timing.lan())
    assert estimator.seconds("a") is None
    assert estimator.probe_timeout("a") == Timing.lan().probe_timeout


def test_unmeasured_member_uses_the_aggregate_estimate() -> None:
    estimator = RttEstimator(WIDE)
    for name in "abc":
        estimator.record(name, 10 * MILLISECOND)
    assert estimator.seconds("stranger") is None
    assert estimator.probe_timeout("stranger") < 30 * MILLISECOND
    estimator.record("far", 200 * MILLISECOND)
    assert estimator.probe_timeout("far") == 600 * MILLISECOND


@given(st.lists(st.integers(0, 100 * SECOND), max_size=20))
def test_timeout_stays_within_its_bounds(samples: list[int]) -> None:
    lan = Timing.lan()
    estimator = RttEstimator(lan)
    for count, each in enumerate(samples, 1):
        estimator.record("a", each)
        assert lan.probe_timeout_min <= estimator.probe_timeout("stranger") <= lan.probe_timeout
        latency = min(samples[count - 3 : count]) if count >= 3 else 0
        if latency >= lan.probe_timeout:
            assert estimator.probe_timeout("a") == latency * 5 // 4
        else:
            assert lan.probe_timeout_min <= estimator.probe_timeout("a") <= lan.probe_timeout
        smoothed = estimator.seconds("a")
        assert smoothed is not None
        assert 0 <= smoothed <= max(samples) / SECOND


def test_equal_bounds_disable_adaptive_timeouts() -> None:
    estimator = RttEstimator(Timing.lifeguard())
    estimator.record("a", MILLISECOND)
    assert estimator.probe_timeout("a") == Timing.lifeguard().probe_timeout


def test_forget_resets_the_estimate() -> None:
    estimator = RttEstimator(WIDE)
    estimator.record("a", SECOND)
    estimator.forget("a")
    estimator.forget("nobody")
    assert len(estimator) == 0
    assert estimator.seconds("a") is None
    estimator.record("a", 8 * MILLISECOND)
    assert estimator.seconds("a") == 0.008


def test_retransmission_timeout_starts_at_pull_timeout_and_backs_off_to_a_limit():
    estimator = RttEstimator(Timing.lan())
    timeouts = [estimator.timeout("a", attempt) // MILLISECOND for attempt in (0, 1, 2, 3, 1000)]
    assert timeouts == [500, 1000, 2000, 2000, 2000]


def test_retransmission_timeout_follows_the_rtt_of_each_member():
    estimator = RttEstimator(Timing.lan())
    for _ in range(200):
        estimator.record_exchange("near", MILLISECOND)
        estimator.record_exchange("far", 3000 * MILLISECOND)
    assert estimator.timeout("near") == 51 * MILLISECOND
    assert round(estimator.timeout("far") / MILLISECOND) == 3050
    assert round(estimator.timeout("far", 5) / MILLISECOND) == 6100
    assert estimator.probe_timeout("far") == 500 * MILLISECOND


def test_pause_of_a_member_barely_lengthens_its_timeouts():
    estimator = RttEstimator(Timing.lan())
    for _ in range(20):
        estimator.record("a", MILLISECOND)
    estimator.record_late("a", 4 * SECOND)
    assert (estimator.timeout("a"), estimator.round_timeout()) == (51 * MILLISECOND, SECOND // 10)
    estimator.record_exchange("a", 60 * SECOND)
    assert estimator.timeout("a") < 3 * SECOND


@pytest.mark.parametrize("fast", ["record", "record_late", "record_exchange"])
@pytest.mark.parametrize("slow", ["record", "record_late", "record_exchange"])
@pytest.mark.parametrize("delays_ms", [[4600], [4600, 3600, 2600, 1600, 600]])
def test_first_fast_response_ends_the_timeout_that_a_pause_has_caused(delays_ms, slow, fast):
    estimator = RttEstimator(Timing.lan())
    for delay in delays_ms:
        getattr(estimator, slow)("a", delay * MILLISECOND)
    assert estimator.timeout("a") > SECOND
    getattr(estimator, fast)("a", MILLISECOND)
    assert estimator.timeout("a") == 51 * MILLISECOND


def test_late_ack_of_the_first_probe_does_not_outweigh_fast_exchanges():
    estimator = RttEstimator(Timing.lan())
    estimator.record_exchange("a", MILLISECOND)
    estimator.record_late("a", 4 * SECOND)
    assert estimator.timeout("a") == 51 * MILLISECOND
    estimator.record_late("a", 4 * SECOND)
    assert estimator.timeout("a") > 4 * SECOND


def test_fast_probe_does_not_end_the_timeout_that_queued_data_needs():
    estimator = RttEstimator(Timing.lan())
    estimator.record("a", MILLISECOND)
    for _ in range(50):
        estimator.record_exchange("a", SECOND)
    estimator.record("a", MILLISECOND)
    assert estimator.timeout("a") > SECOND


def test_probe_timeout_exceeds_its_limit_only_while_every_recent_ack_is_late():
    estimator = RttEstimator(Timing.lan())
    for expected in (500, 500, 2500):
        estimator.record_late("a", 2000 * MILLISECOND)
        assert estimator.probe_timeout("a") == expected * MILLISECOND
    estimator.record("a", MILLISECOND)
    assert estimator.probe_timeout("a") == 100 * MILLISECOND


def test_probe_timeout_follows_a_link_whose_acks_are_late_but_below_the_limit():
    estimator = RttEstimator(Timing.lan())
    estimator.record("a", MILLISECOND)
    for expected in (100, 100, 575):
        estimator.record_late("a", 460 * MILLISECOND)
        assert estimator.probe_timeout("a") == expected * MILLISECOND


def test_late_acks_of_three_members_raise_every_probe_timeout_until_an_ack_is_fast():
    estimator = RttEstimator(Timing.lan())
    estimator.record("d", MILLISECOND)
    for name, expected in (("a", 100), ("b", 100), ("c", 500)):
        estimator.record_late(name, 460 * MILLISECOND)
        assert estimator.probe_timeout("d") == expected * MILLISECOND
    estimator.record("a", MILLISECOND)
    assert estimator.probe_timeout("d") == 100 * MILLISECOND


def test_burst_of_acks_after_a_long_pause_keeps_the_timeout_bounded():
    estimator = RttEstimator(Timing.lan())
    for _ in range(30):
        estimator.record_exchange("a", 600 * SECOND)
        assert estimator.timeout("a") < 20 * SECOND


@pytest.mark.parametrize("method", ["record", "record_late"])
def test_probe_that_spans_a_host_suspend_does_not_stall_later_exchanges(method):
    estimator = RttEstimator(Timing.lan())
    getattr(estimator, method)("a", 3600 * SECOND)
    assert estimator.timeout("a") == 15 * SECOND
    assert estimator.round_timeout() == 10 * SECOND


def test_link_that_is_slower_than_the_sample_limit_is_still_measured():
    estimator = RttEstimator(Timing.lan())
    for _ in range(6):
        estimator.record_late("a", 8 * SECOND)
    assert estimator.slow_link_timeout("a") == 10 * SECOND
    assert estimator.distance("a") == 8 * SECOND


def test_presumed_rtt_sets_the_probe_timeout_until_an_ack_is_fast():
    estimator = RttEstimator(Timing.lan())
    estimator.record("a", MILLISECOND)
    estimator.presume("a", 90 * MILLISECOND)
    assert estimator.probe_timeout("a") == 100 * MILLISECOND
    estimator.presume("a", 2 * SECOND)
    assert estimator.probe_timeout("a") == 2500 * MILLISECOND
    estimator.record_late("a", SECOND)
    assert estimator.probe_timeout("a") == 1250 * MILLISECOND
    estimator.record_late("a", MILLISECOND)
    assert estimator.probe_timeout("a") == 100 * MILLISECOND


def test_presumed_rtt_outlasts_a_slowdown_of_the_whole_network():
    estimator = RttEstimator(Timing.lan())
    estimator.record("near", MILLISECOND)
    for name in "abc":
        estimator.record_late(name, 460 * MILLISECOND)
    estimator.presume("a", 0)
    estimator.record_late("a", 460 * MILLISECOND)
    estimator.record("near", MILLISECOND)
    assert [estimator.probe_timeout(name) // MILLISECOND for name in "ab"] == [575, 100]
