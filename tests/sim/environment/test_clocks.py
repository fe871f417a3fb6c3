"""Tests for simulated clocks, including skew, drift and jumps."""

from typing import Any

import pytest

from coterie.sim import SimError
from coterie.sim.environment.clocks import BILLION, WALL_CLOCK_START_NS, Clocks, drift
from coterie.sim.environment.event_queue import SECOND, EventQueue

UPTIME = 5 * SECOND


def make_clocks() -> tuple[EventQueue, Clocks]:
    queue = EventQueue()
    return queue, Clocks(queue, UPTIME)


def test_wall_clock_follows_virtual_time_and_can_be_set_independently() -> None:
    queue, clocks = make_clocks()
    assert clocks.wall() == WALL_CLOCK_START_NS
    queue.advance(SECOND)
    clocks.set_wall(-5 * SECOND)
    assert clocks.wall() == WALL_CLOCK_START_NS - 4 * SECOND
    assert clocks.monotonic() == UPTIME + SECOND


def test_drift_affects_both_clocks_from_the_time_it_is_set() -> None:
    queue, clocks = make_clocks()
    queue.advance(10 * SECOND)
    clocks.set_drift(BILLION // 2)
    queue.advance(20 * SECOND)
    assert clocks.monotonic() == UPTIME + 25 * SECOND
    assert clocks.wall() == WALL_CLOCK_START_NS + 25 * SECOND
    clocks.set_drift(0)
    queue.advance(30 * SECOND)
    assert clocks.monotonic() == UPTIME + 35 * SECOND
    assert clocks.virtual(clocks.monotonic()) == queue.now
    # Setting the clock discards the accumulated drift.
    clocks.set_wall(0)
    assert clocks.wall() == WALL_CLOCK_START_NS + queue.now


@pytest.mark.parametrize("rate", [-0.9, -0.3, -1e-9, 1e-4, 1 / 3, 9.0])
def test_virtual_returns_the_first_instant_at_which_the_deadline_is_reached(rate: float) -> None:
    queue, clocks = make_clocks()
    queue.advance(123_456_789)
    clocks.set_drift(drift(rate))
    before = clocks.monotonic()
    for deadline in (before + 1, before + 12_345, before + 7 * SECOND + 1):
        at = clocks.virtual(deadline)
        queue.advance(at - 1)
        assert clocks.monotonic() < deadline
        queue.advance(at)
        assert clocks.monotonic() >= deadline


def test_monotonic_clock_never_goes_backward() -> None:
    queue, clocks = make_clocks()
    readings = [clocks.monotonic()]
    for step, rate in enumerate([0.0, -0.9, 9.0, -0.5, 0.0, 1e-6], start=1):
        clocks.set_drift(drift(rate))
        for tick in range(1, 4):
            queue.advance(step * SECOND + tick)
            readings.append(clocks.monotonic())
        clocks.jump(-SECOND, monotonic=False)
        clocks.jump(SECOND // 2, monotonic=True)
        readings.append(clocks.monotonic())
    assert readings == sorted(readings)


def test_jump_is_relative_and_moves_the_monotonic_clock_only_on_request() -> None:
    queue, clocks = make_clocks()
    clocks.set_wall(SECOND)
    clocks.jump(-3 * SECOND, monotonic=False)
    assert clocks.wall() == WALL_CLOCK_START_NS - 2 * SECOND
    assert clocks.monotonic() == UPTIME
    clocks.jump(7 * SECOND, monotonic=True)
    assert clocks.wall() == WALL_CLOCK_START_NS + 5 * SECOND
    assert clocks.monotonic() == UPTIME + 7 * SECOND
    assert queue.now == 0


@pytest.mark.parametrize("rate", [-1.0, 9.1, float("nan"), "0", None, True])
def test_invalid_drift_rate_is_rejected(rate: Any) -> None:
    with pytest.raises(SimError, match="drift"):
        drift(rate)
