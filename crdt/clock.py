"""A hybrid logical clock: time stamps that follow both the wall clock and causality.

A stamp (Kulkarni et al., 2014) is one integer of nanoseconds: the wall clock when that has moved
ahead, else the last stamp plus one. Two rules bound the damage of a wrong clock:

* A write that replaces one from the far future gets a later stamp, because it must win; but this
  clock does not jump ahead, so the writes to other keys keep sane stamps.
* A replica that has seen a value can always overwrite it, so no key stays locked after a wrong
  clock was put right.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from time import time_ns

from .errors import OutOfRange

MAX_TIMESTAMP = 2**63 - 1
"""The greatest stamp, in nanoseconds since 1970: the year 2262. It fits a signed 64-bit integer."""

MAX_WALL = MAX_TIMESTAMP - 2**56
"""The greatest reading of the wall clock that is accepted; it leaves room for 2**56 later stamps.
"""

MAX_DRIFT_NS = 60 * 1_000_000_000
"""The greatest lead over the wall clock with which a received stamp still moves this clock: a
minute, far more than the clocks of healthy machines differ.
"""


class HybridClock:
    """A strictly monotonic source of time stamps (integer nanoseconds) for one replica.

    `now` reads the wall clock in nanoseconds, which may jump either way. `drifted` counts the
    received stamps that were more than `max_drift_ns` ahead of it.
    """

    __slots__ = ("_last", "_now", "common", "drifted", "max_drift_ns")

    def __init__(self, now: Callable[[], int] = time_ns, max_drift_ns: int = MAX_DRIFT_NS) -> None:
        if max_drift_ns < 0:
            raise ValueError(f"max_drift_ns must not be negative, it is {max_drift_ns}")
        self._now = now
        self._last = 0
        self.max_drift_ns = max_drift_ns
        self.drifted = 0
        self.common: Callable[[], int] | None = None
        """The time by which writes end, where a node knows it better than its wall clock."""

    def tick(self, after: int = 0) -> int:
        """A stamp later than `after` (the stamp of the value to be replaced) and than every stamp
        that moved this clock. An `after` from the far future does not move it.

        `MAX_TIMESTAMP` is followed by itself, and still locks nothing: a write replaces what its
        replica has seen whatever the stamps are, which only order concurrent writes. `OutOfRange`,
        and the clock does not move, when the wall clock is beyond `MAX_WALL`, because then other
        replicas could not make later stamps.
        """
        wall = self._now()
        if wall > MAX_WALL:
            raise OutOfRange(
                f"a time stamp of {wall} ns could not be followed: set this machine's clock"
            )
        if type(wall) is not int:
            raise TypeError(f"a clock gives an int of nanoseconds, not {type(wall).__name__}")
        stamp = self._last + 1
        stamp = max(stamp, wall)
        if after < stamp:
            self._last = stamp
            return stamp
        if after <= self._bound(wall):
            self._last = after + 1
        return min(after + 1, MAX_TIMESTAMP)

    def ticks(self, afters: Sequence[int]) -> list[int]:
        """Stamps for several writes made at once, each later than its one of `afters`."""
        first = self.tick()
        if max(afters, default=0) < first:
            self._last = first + max(0, len(afters) - 1)
            return list(range(first, first + len(afters)))
        return [self.tick(after) for after in afters]

    def wall(self) -> int:
        """The wall clock, which may be wrong."""
        return self._now()

    def present(self) -> int:
        """The time by which writes end: that of the wall clock, or `common`."""
        return self._now() if self.common is None else self.common()

    def time(self) -> int:
        """The time from which a new write lives. Without a `common` one, it is that of the wall
        clock, or of the latest stamp that was seen, if that is ahead of it, but by no more than
        `max_drift_ns`. So a slow clock follows those of others.
        """
        if self.common is not None:
            return self.common()
        wall = self._now()
        return max(wall, min(self._last, wall + self.max_drift_ns))

    def observe(self, stamps: Collection[int]) -> None:
        """Move this clock up to received stamps, as far as `max_drift_ns` allows, so that the next
        ticks are later.
        """
        if not stamps or (latest := max(stamps)) <= self._last:
            return
        bound = self._bound(self._now())
        for stamp in stamps if latest > bound else (latest,):
            if stamp > bound:
                self.drifted += 1
            elif stamp > self._last:
                self._last = stamp

    def _bound(self, wall: int) -> int:
        """The greatest stamp that moves this clock."""
        return min(wall + self.max_drift_ns, MAX_WALL)
