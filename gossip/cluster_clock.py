"""The time by which entries end: the same at all members, although their clocks differ.

Members ask each other for their clocks, in `Position` messages that are piggybacked on probes and
acks. If the clocks differ by more than a second, all members follow the median; of two clocks, they
follow the one that has run evenly for longer. A clock that has done so for ten minutes is *sure*,
and outweighs those that have not. A clock that a majority contradicts does not count as running
evenly.

The wall clock can be set at any time, but the uptime cannot, so comparing them reveals a step. The
member then follows its wall clock, asks the others again, and follows them from the first response.

The time that a member follows only hides expired entries. Dropping one cannot be undone, so it
needs more: `certain` discounts recent steps, and `confirmed` is the time that the clocks of a
majority of the expected members have reached. If most clocks are right, one of those clocks is
right.

Nothing here reads a clock by itself: the driver hands in both.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

from .timing import MILLISECOND, SECOND

STEP = SECOND
"""The least difference that counts: that of two clocks, and of one before and after it was set."""

EVEN_FOR = 600 * SECOND
"""How long a clock runs evenly until it is sure. A clock that is wrong after a start or a sleep is
put right sooner."""

SLEPT = 30 * SECOND
"""The least time without a look at the clocks that counts as a sleep: a node looks more often."""

ASK_EVERY = EVEN_FOR
"""The time after which a member is asked again."""

ENOUGH = 8
"""The members whose clocks suffice, while they all show the same. Where one differs, all are asked:
so whoever is wrong learns what is right, and does not follow the next best."""

MAX_CHANGES = 64
"""The maximum number of remembered steps."""

DELAY_MAX = SECOND
"""The longest round trip of an answer that counts. It may be wrong by half of that."""


class Clock(NamedTuple):
    """A wall clock."""

    ahead: int
    """How far it is ahead of our uptime."""
    since: int
    """Since when it runs evenly, by our uptime."""


class Reading(NamedTuple):
    """What one member tells another of its clock, and asks it."""

    question: int = 0
    """A number to be repeated in the answer; 0 where there is no question."""
    answer: int = 0
    """The number of the question that this answers, or 0."""
    wall: int = 0
    """What the clock shows."""
    even: int = 0
    """For how long it has run evenly."""


class Change(NamedTuple):
    """The time was set."""

    at: int
    """By the uptime."""
    event: int
    """The first event of this replica after that."""
    before: int
    """How far the time was ahead of the uptime."""
    slept: bool
    """Whether the machine may have slept."""


class CommonClock:
    """The time of one member. Call it to read it."""

    def __init__(
        self,
        wall: Callable[[], int],
        uptime: Callable[[], int] | None,
        next_event: Callable[[], int],
        expected: Callable[[], int | None] = lambda: 1,
    ) -> None:
        """`uptime` is a clock that nobody sets, and that goes on while the machine sleeps; without
        one, a wall clock that is set is noticed only by the answers of others. `next_event` gives
        the number of the next event of this replica. `expected` gives the number of expected
        members, or None while that is unknown.
        """
        self._expected = expected
        self._wall = wall
        self._uptime = uptime or wall
        self._next_event = next_event
        self._began = self._looked = self._since = self._uptime()
        """When this process started, when the clocks were looked at last, and since when ours runs
        evenly."""
        self._own = wall() - self._looked
        """How far our wall clock is ahead of the uptime."""
        self._followed: int | None = None
        """How far the clock that we go by is ahead of our uptime; None when that is our own."""
        self._others: dict[str, Clock] = {}
        self._ask_at: dict[str, int] = {}
        self._agreed = False
        """Whether `ENOUGH` others show what ours shows."""
        self._outvoted = False
        """Whether a majority of the clocks agree with each other, and not with ours."""
        self._confirmed: int | None = None
        """How far the time is at least ahead of the uptime, according to a majority."""
        self.corrected_at = 0
        """The uptime at which all local writes had the right expiry."""
        self.changes: tuple[Change, ...] = ()
        """The steps of the last ten minutes, and earlier ones that still need corrections."""
        self._slept = False
        """Whether our clock was sure when it was set ahead. If we go by it, it was wrong before, or
        time has passed that the uptime lacks: the host of a virtual machine slept."""

    def __call__(self) -> int:
        """The time of day, in nanoseconds since 1970."""
        uptime, wall = self._uptime(), self._wall()
        if abs(wall - uptime - self._own) > STEP or uptime - self._looked > SLEPT:
            uptime, wall = self._look()
        self._looked, self._own = uptime, wall - uptime
        return wall if self._followed is None else uptime + self._followed

    def _look(self) -> tuple[int, int]:
        """Find out whether the wall clock was set; returns the uptime and that."""
        before, wall, uptime = self._uptime(), self._wall(), self._uptime()
        while uptime - before > STEP // 10:  # this process was stopped in between
            before, wall, uptime = self._uptime(), self._wall(), self._uptime()
        own, ahead, slept = self._own, wall - uptime, uptime - self._looked > SLEPT
        if slept or abs(ahead - own) > STEP:
            time, was_sure = self._ahead, self.is_sure
            self._own, self._looked, self._since, self._followed = ahead, uptime, uptime, None
            self._others, self._ask_at, self._agreed = {}, {}, False
            self._outvoted = False
            self._confirmed = None if slept else self._confirmed
            self._slept = was_sure and ahead > own + STEP
            self._note(time, slept=slept)
        return uptime, wall

    @property
    def _ahead(self) -> int:
        """How far the time is ahead of the uptime."""
        return self._own if self._followed is None else self._followed

    def _note(self, before: int, *, slept: bool = False) -> None:
        """Note that the time was set, if it was."""
        if slept or abs(self._ahead - before) > STEP:
            now = self._looked
            recent = [c for c in self.changes if now - c.at < EVEN_FOR or c.at > self.corrected_at]
            self.changes = (*recent[-MAX_CHANGES:], Change(now, self._next_event(), before, slept))

    # What follows for writes that end.

    @property
    def is_sure(self) -> bool:
        """Whether a clock that has run evenly for ten minutes shows the same."""
        return self._is_sure_by((self._own_clock, *self._others.values()))

    def _is_sure_by(self, clocks: Iterable[Clock]) -> bool:
        return any(
            abs(clock.ahead - self._ahead) <= STEP and self._looked - clock.since >= EVEN_FOR
            for clock in clocks
        )

    @property
    def _own_clock(self) -> Clock:
        return Clock(self._own, self._looked if self._outvoted else self._since)

    @property
    def uptime(self) -> int:
        """The uptime at the latest reading of the time."""
        return self._looked

    def certain(self) -> int:
        """Return the time without any step ahead of the last ten minutes, unless the sure clock of
        another member agrees with the step.
        """
        now, ahead = self(), self._ahead
        if not self.changes or self._is_sure_by(self._others.values()):
            return now
        recent = [each.before for each in self.changes if self._looked - each.at < EVEN_FOR]
        return now - max(0, ahead - min(recent, default=ahead))

    def confirmed(self) -> int:
        """Return a lower bound of the true time, provided that most members' clocks are right.

        The result is 0 until the clocks of a majority are known. After that, the uptime carries the
        bound through partitions.
        """
        certain = self.certain()
        self._confirm()
        if self._confirmed is None:
            return 0
        is_same = self._confirmed >= self._ahead - STEP
        return certain if is_same else min(certain, self._looked + self._confirmed)

    @property
    def is_confirmed(self) -> bool:
        """Whether most of the expected members agree with the time, or all have been asked."""
        expected = self._expected()
        if expected is None:
            return False
        clocks = [self._own, *(clock.ahead for clock in self._others.values())]
        agreeing = sum(abs(ahead - self._ahead) <= STEP for ahead in clocks)
        return self._agreed or 2 * agreeing > expected or len(clocks) >= expected

    def _confirm(self) -> None:
        """Update the time that a majority of the clocks have reached, if enough are known."""
        expected = self._expected()
        if expected is None:
            return
        clocks = sorted([self._own, *(c.ahead for c in self._others.values())], reverse=True)
        majority = len(clocks) if self._agreed else expected // 2 + 1
        if majority <= len(clocks):
            self._confirmed = clocks[majority - 1]

    def correction(self, event: int) -> int:
        """How far the time of now is ahead of that by which an event of this replica was made."""
        before = next((each.before for each in self.changes if event < each.event), self._ahead)
        ahead = self._ahead - before
        if ahead < 0 and any(each.slept and event < each.event for each in self.changes):
            return 0  # the uptime itself may have jumped
        slept = self._slept and self._followed is None and ahead > 0
        return 0 if slept or abs(ahead) <= STEP else ahead

    # The clocks of others.

    def ask(self, name: str) -> Reading | None:
        """The question to send with a probe of a member; None when its clock is known."""
        is_one_more = self._agreed and name not in self._others
        if is_one_more or self._looked < self._ask_at.get(name, 0):
            return None
        self()
        now = self._looked
        return Reading(now - self._began + 1, 0, now + self._own, now - self._own_clock.since)

    def answer(self, question: int) -> Reading:
        """The answer to a question."""
        self()
        return Reading(0, question, self._looked + self._own, self._looked - self._own_clock.since)

    def hear(self, name: str, reading: Reading) -> None:
        """Take in what a running member says of its clock."""
        self()
        now, known = self._looked, self._others.get(name)
        took = now - self._began + 1 - reading.answer
        if reading.question:
            if known is not None and now - reading.even > known.since + STEP:
                self._ask_at.pop(name, None)  # it was set since
        elif reading.answer and 0 <= took <= DELAY_MAX:  # an older answer was held up, or is a copy
            ahead = reading.wall - (now - took // 2)
            self._others[name] = Clock(ahead, now - reading.even)
            self._ask_at[name] = now + ASK_EVERY
            self._choose()
            self._confirm()
            if known is not None and now - reading.even < known.since - STEP:
                # Both of our clocks stood still, with the machine: what was written before has the
                # right end.
                self.changes = tuple(each._replace(before=self._ahead) for each in self.changes)

    def forget(self, name: str) -> None:
        """A member does not run any more."""
        self._ask_at.pop(name, None)
        self._confirm()
        # A minority keeps the time that it had: its own clocks may be the wrong ones.
        if self._others.pop(name, None) is not None:
            self._agreed &= len(self._others) >= ENOUGH
            if 2 * (len(self._others) + 1) > (self._expected() or 0):
                self._choose()

    def _choose(self) -> None:
        """Go by the middle one of the clocks."""
        before, own = self._ahead, self._own
        differ = any(abs(clock.ahead - own) > STEP for clock in self._others.values())
        self._agreed = len(self._others) >= ENOUGH and not differ
        others = sorted(clock.ahead for clock in self._others.values())
        median = others[len(others) // 2] if others else own
        against = sum(abs(ahead - median) <= STEP < abs(ahead - own) for ahead in others)
        if 2 * against > len(others) + 1:
            self._outvoted = True
        elif self._outvoted and others and not differ:
            self._outvoted, self._since = False, self._looked
        if self._followed is not None or differ:
            clocks = [self._own_clock, *self._others.values()]
            sure = [clock for clock in clocks if self._looked - clock.since >= EVEN_FOR]
            clocks = sorted(sure or clocks)
            low, high = clocks[(len(clocks) - 1) // 2], clocks[len(clocks) // 2]
            middle = high if high.since < low.since - 100 * MILLISECOND else low
            is_ours = abs(middle.ahead - own) <= STEP
            self._followed = None if is_ours else middle.ahead
            self._note(before)
