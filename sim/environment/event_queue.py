"""Virtual time, implemented as an event queue ordered by (time, sequence number).

Each event gets a sequence number when it is scheduled. Events in the same nanosecond therefore run
in the order in which they were scheduled, and the heap only ever compares integers. Time is an
integer number of nanoseconds, and only this module advances it.
"""

from collections.abc import Callable
from datetime import timedelta
from heapq import heappop, heappush
from itertools import count
from math import isfinite
from typing import Any

from coterie.sim.errors import SimError

SECOND = 1_000_000_000
"""One virtual second in nanoseconds."""

Entry = tuple[int, int, Callable[..., object], tuple[object, ...]]
"""A scheduled event: (time, sequence number, action, arguments)."""


class EventQueue:
    """The pending events and the current virtual time, `now`."""

    def __init__(self) -> None:
        self.now = 0
        self._entries: list[Entry] = []
        self._sequence = count()

    def put(self, at: int, action: Callable[..., object], *arguments: object) -> None:
        """Schedule `action(*arguments)` for time `at`, which must not be in the past. O(log n)."""
        assert at >= self.now, f"{at} is before {self.now}"
        heappush(self._entries, (at, next(self._sequence), action, arguments))

    def advance(self, until: int) -> None:
        """Run all events up to and including time `until` in order, then set `now` to `until`."""
        entries = self._entries
        while entries and entries[0][0] <= until:
            self.now, _, action, arguments = heappop(entries)
            action(*arguments)
        self.now = until


def nanoseconds(seconds: object, label: str) -> int:
    """Convert a duration to nanoseconds. Raise `SimError`, naming `label`, if it is invalid."""
    value = check_seconds(seconds, label)
    if value < 0:
        raise SimError(f"{label} must be a non-negative number of seconds, got {seconds!r}")
    return round(value * SECOND)


MAX_SECONDS = 1e9
"""The largest magnitude that `check_finite` accepts. As a duration, this is about thirty years."""


def check_seconds(duration: object, label: str) -> float:
    """Convert a number or a `timedelta`, which may be negative, to seconds, or raise `SimError`."""
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    return check_finite(seconds, f"{label} must be a number of seconds")


def check_finite(value: Any, requirement: str) -> float:
    """Return `value` if it is within ±`MAX_SECONDS`. Otherwise raise `SimError(requirement)`."""
    is_number = isinstance(value, int | float) and not isinstance(value, bool)
    if not is_number or not isfinite(value) or abs(value) > MAX_SECONDS:
        raise SimError(f"{requirement}, got {value!r}")
    return float(value)
