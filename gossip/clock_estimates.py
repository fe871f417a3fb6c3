"""Records what a member knows about its own wall clock and those of the other members.

Every clock is stored as an *offset* from the local uptime, which nobody can set. An offset thus
stays constant until its clock jumps, which is called a *step*.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import NamedTuple

from .timing import SECOND

MIN_CLOCK_STEP_NS = SECOND
"""The smallest significant difference between two clocks, and the smallest detectable step."""

SUFFICIENT_CLOCKS = 8
"""Number of other clocks to sample as long as they all agree, unless a majority takes more. If any
clock differs, all members are sampled, so a member with a wrong clock finds the true median.
"""


class Clock(NamedTuple):
    """An estimate of a member's wall clock."""

    offset: int
    """The wall-clock time minus the local uptime."""
    stable_since: int
    """The local uptime at the clock's last step."""


class Confirmation(NamedTuple):
    """A time that a majority of the clocks have reached."""

    offset: int
    clocks: int
    """The number of clocks that have reached the time."""


class SavedClock(NamedTuple):
    """What a process knew about the time. The names of the fields are part of the stored format."""

    uptime: int
    time: int
    """The cluster time at `uptime`."""
    suspended_for: int
    """How much of its uptime the host had been suspended when the process started."""
    agreed_for: int
    """How long cluster time had had no step."""
    is_unbroken: int
    """Whether cluster time had had no step since the first write on the disk."""
    confirmed_time: int
    """A time that a majority of the clocks had reached, or 0."""
    confirmed_by: int


@dataclass(slots=True)
class LocalClock:
    """This member's wall clock, which is either *stable* since some time, or *outvoted*.

    Running without a step does not make a clock right. A clock that has been an hour ahead for a
    week would win against two correct clocks that have just started. A clock that a majority
    contradicts is therefore outvoted, until it steps or all known clocks match it.
    """

    offset: int
    stable_since: int | None
    """The uptime at which the clock became stable, or None while it is outvoted."""
    may_have_missed_suspend: bool = False
    """Whether the latest step went forward from a time that was known to be right. Either the clock
    is wrong now, or the uptime missed some time because a virtual machine was suspended.
    """

    def on_step(self, offset: int, uptime: int, *, may_have_missed_suspend: bool) -> None:
        """Begin a new stable period at `offset`."""
        self.offset = offset
        self.stable_since = uptime
        self.may_have_missed_suspend = may_have_missed_suspend

    def on_vote(self, others: list[int], differing: list[int], voters: int, uptime: int) -> None:
        """Become outvoted if most of the `voters` agree on another time, or else try to recover.

        `others` has the sorted offsets of the other clocks. Those in `differing` show another time.
        """
        # If a majority agrees on another time, it includes the median of the other clocks.
        opposing = [offset for offset in differing if is_close(offset, others[len(others) // 2])]
        if 2 * len(opposing) > voters:
            self.stable_since = None
        elif self.stable_since is None and others and not differing:
            self.stable_since = uptime


@dataclass(slots=True)
class ClockSample:
    """The clocks of the other members that have been read since the latest local step, by name."""

    clocks: dict[str, Clock] = field(default_factory=dict)
    next_request_at: dict[str, int] = field(default_factory=dict)
    is_sufficient: bool = False
    """Whether there are at least `SUFFICIENT_CLOCKS` clocks, and all match the local clock."""

    def add(self, name: str, clock: Clock, next_request_at: int) -> None:
        self.clocks[name] = clock
        self.next_request_at[name] = next_request_at

    def request_again(self, name: str) -> None:
        self.next_request_at.pop(name, None)

    def remove(self, name: str) -> None:
        del self.clocks[name]
        self.next_request_at.pop(name, None)
        self.is_sufficient &= len(self.clocks) >= SUFFICIENT_CLOCKS

    def on_compared(self, *, all_match: bool) -> None:
        """Record whether all clocks match the local clock."""
        self.is_sufficient = all_match and len(self.clocks) >= SUFFICIENT_CLOCKS


def is_close(offset: int, other: int) -> bool:
    return abs(offset - other) <= MIN_CLOCK_STEP_NS


def without_outliers(clocks: list[Clock], voters: int) -> list[Clock]:
    """Return the clocks that agree with the median if they are a majority of `voters`.

    Otherwise return all clocks. The filter is needed because a reading is used for ten minutes, and
    can show a clock as stable that has been outvoted since.
    """
    median = sorted(clocks)[len(clocks) // 2].offset
    agreeing = [clock for clock in clocks if is_close(clock.offset, median)]
    return agreeing if 2 * len(agreeing) > voters else clocks
