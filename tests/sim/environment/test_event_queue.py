"""Tests for event ordering and for the validation of durations."""

import math
from typing import Any

import pytest

from coterie.sim import SimError
from coterie.sim.environment.event_queue import SECOND, EventQueue, nanoseconds


def test_events_run_in_time_order_and_then_in_insertion_order() -> None:
    queue, order = EventQueue(), list[str]()
    for at, name in [(5, "c"), (3, "a"), (5, "d"), (3, "b"), (9, "late")]:
        queue.put(at, order.append, name)
    queue.advance(5)
    assert order == ["a", "b", "c", "d"]
    assert queue.now == 5


def test_event_runs_at_its_scheduled_time_and_can_schedule_more() -> None:
    queue, seen = EventQueue(), list[int]()

    def reschedule() -> None:
        seen.append(queue.now)
        if len(seen) < 4:
            queue.put(queue.now + 2, reschedule)

    queue.put(1, reschedule)
    queue.advance(6)
    assert seen == [1, 3, 5]
    queue.advance(7)
    assert seen == [1, 3, 5, 7]


def test_event_cannot_be_scheduled_in_the_past() -> None:
    queue = EventQueue()
    queue.advance(10)
    with pytest.raises(AssertionError):
        queue.put(9, print)


def test_seconds_convert_to_integer_nanoseconds() -> None:
    assert nanoseconds(0.1, "t") == SECOND // 10
    assert nanoseconds(0, "t") == 0
    assert sum(nanoseconds(0.1, "t") for _ in range(10)) == nanoseconds(1.0, "t")


@pytest.mark.parametrize("seconds", [-1, -1e-9, math.inf, math.nan, "1", None, True])
def test_invalid_duration_is_rejected(seconds: Any) -> None:
    with pytest.raises(SimError, match="pause must be a"):
        nanoseconds(seconds, "pause")
