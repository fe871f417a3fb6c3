"""Tests of the congestion controller alone."""

from hypothesis import given
from hypothesis import strategies as st

from coterie.gossip.timing import MILLISECOND as MS
from coterie.gossip.transport.congestion import (
    BASE_RTT_RESET_NS,
    INITIAL_WINDOW_BYTES,
    MAX_WINDOW_BYTES,
    MIN_WINDOW_BYTES,
    TARGET_DELAY_NS,
    CongestionController,
)

SIZE = 1200
RTT = 100 * MS


def round_trip(controller, now, rtt=RTT, *, was_limited=True):
    """Acknowledge a full window that was sent at `now`, and return the time of the acks."""
    for _ in range(controller.window // SIZE):
        controller.on_rtt_sample(rtt, now, now + rtt)
        controller.on_acked(SIZE, now, was_limited=was_limited)
    return now + rtt + 1


def test_window_doubles_every_round_trip_in_slow_start():
    controller, now = CongestionController(), 0
    for doublings in range(1, 5):
        now = round_trip(controller, now)
        assert controller.window == INITIAL_WINDOW_BYTES << doublings


def test_unused_window_does_not_grow():
    controller = CongestionController()
    round_trip(controller, 0, was_limited=False)
    assert controller.window == INITIAL_WINDOW_BYTES


def test_losses_in_one_round_trip_halve_the_window_once():
    controller = CongestionController()
    now = round_trip(controller, round_trip(controller, 0))
    for _ in range(5):
        controller.on_lost(now, now + RTT)
    assert controller.window == 2 * INITIAL_WINDOW_BYTES


def test_window_grows_by_one_datagram_per_round_trip_after_a_loss():
    controller = CongestionController()
    now = round_trip(controller, round_trip(controller, 0))
    controller.on_lost(now, now)
    before = controller.window
    round_trip(controller, now + 1)
    assert 0.9 * SIZE < controller.window - before <= SIZE


def test_spurious_loss_is_undone():
    controller = CongestionController()
    now = round_trip(controller, 0)
    controller.on_lost(now, now)
    controller.on_blackout()
    assert controller.window == MIN_WINDOW_BYTES
    controller.undo_loss()
    assert (controller.window, controller.in_slow_start) == (2 * INITIAL_WINDOW_BYTES, True)


def test_queueing_delay_shrinks_the_window_without_a_loss():
    controller = CongestionController()
    now = round_trip(controller, 0)
    for _ in range(10):
        now = round_trip(controller, now, RTT + 3 * TARGET_DELAY_NS)
    assert controller.window == MIN_WINDOW_BYTES


def test_single_late_ack_does_not_shrink_the_window():
    controller = CongestionController()
    now = round_trip(controller, 0)
    controller.on_rtt_sample(10 * RTT, now, now + 10 * RTT)
    assert controller.window == 2 * INITIAL_WINDOW_BYTES


def test_queue_of_other_traffic_is_detected_from_the_rtt_of_probes():
    controller = CongestionController()
    controller.seed_base_rtt(RTT)
    round_trip(controller, 0, RTT + 2 * TARGET_DELAY_NS)
    assert controller.window < INITIAL_WINDOW_BYTES


def test_window_recovers_after_a_change_to_a_longer_route():
    controller = CongestionController()
    now = round_trip(controller, 0)
    while now < BASE_RTT_RESET_NS + 20 * 5 * RTT:
        now = round_trip(controller, now, 5 * RTT)
    assert controller.window > 10 * INITIAL_WINDOW_BYTES


def test_pacer_spreads_a_large_window_over_half_a_round_trip():
    controller, now = CongestionController(), 0
    for _ in range(5):
        now = round_trip(controller, now)
    start, times = now, []
    for _ in range(controller.window // SIZE):
        now = max(now, controller.next_send_at)
        controller.on_sent(SIZE, RTT, now)
        times.append(now)
    assert times.count(start) <= 30
    assert 0.4 * RTT < now - start <= 0.5 * RTT


@given(st.lists(st.tuples(st.sampled_from("alsbu"), st.integers(0, 3000)), max_size=60))
def test_window_stays_within_its_limits(events):
    controller, now = CongestionController(), 0
    for kind, milliseconds in events:
        sent, now = now + 1, now + 1 + milliseconds * MS
        if kind == "a":
            controller.on_acked(milliseconds * 1000, sent, was_limited=True)
        elif kind == "l":
            controller.on_lost(sent, now)
        elif kind == "s":
            controller.on_rtt_sample(now - sent, sent, now)
        else:
            (controller.on_blackout if kind == "b" else controller.undo_loss)()
        assert MIN_WINDOW_BYTES <= controller.window <= MAX_WINDOW_BYTES
