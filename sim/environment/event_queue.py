"""Virtual time: the event queue, ordered by (time, sequence).

An event gets its sequence number when it is put into the queue. So two events at the same
nanosecond happen in the order in which they were caused, and events are compared by integers alone.
Time is an integer number of nanoseconds and moves only here.
"""

from __future__ import annotations

from collections.abc import Callable
from heapq import heappop, heappush
from itertools import count
from math import isfinite
from typing import Any

from coterie.sim.errors import SimError

SECOND = 1_000_000_000
"""One virtual second in nanoseconds."""

Entry = tuple[int, int, Callable[..., object], tuple[object, ...]]
"""(time, sequence, action, its arguments)."""


class EventQueue:
    """The events that are still to happen, and the virtual time `now`."""

    def __init__(self) -> None:
        self.now = 0
        self._entries: list[Entry] = []
        self._sequence = count()

    def put(self, at: int, action: Callable[..., object], *arguments: object) -> None:
        """Call `action(*arguments)` at `at`, which is not in the past. Costs O(log n)."""
        assert at >= self.now, f"{at} is before {self.now}"
        heappush(self._entries, (at, next(self._sequence), action, arguments))

    def advance(self, until: int) -> None:
        """Run every event up to and at `until`, in order, and set `now` to `until`."""
        entries = self._entries
        while entries and entries[0][0] <= until:
            self.now, _, action, arguments = heappop(entries)
            action(*arguments)
        self.now = until


def nanoseconds(seconds: object, what: str) -> int:
    """A user's seconds as our integer; `SimError` for anything else."""
    value = finite(seconds, f"{what} is a number of seconds")
    if value < 0:
        raise SimError(f"{what} is a number of seconds from 0, not {seconds!r}")
    return round(value * SECOND)


SECONDS_MAX = 1e9
"""The longest time that means anything here: thirty years."""


def finite(value: Any, words: str) -> float:
    """`value`, if it is a number within reason; otherwise a `SimError` that says so in `words`."""
    number = isinstance(value, int | float) and not isinstance(value, bool)
    if not number or not isfinite(value) or abs(value) > SECONDS_MAX:
        raise SimError(f"{words}, not {value!r}")
    return float(value)
