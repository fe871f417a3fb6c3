"""Lets entries with a time to live end: each member does so by itself, without a datagram.

`coterie.crdt.expiry` has the rules, and `coterie.gossip.cluster_clock` the time. This is their
timer, and works in steps: a million entries that end at once stop the member for some milliseconds
at a time.

A clock may be wrong, so what has ended is hidden at once, and dropped when that is certain. Where
this member has written under a clock that turned out to be wrong, it writes the ends anew.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from coterie.crdt import CausalContext, Store
from coterie.crdt.clock import MAX_TIMESTAMP
from coterie.crdt.context import Dot
from coterie.crdt.expiry import TENTH
from coterie.crdt.fragment import Payload
from coterie.crdt.values import END_BYTES, ENDING, Timed
from coterie.gossip.cluster_clock import STEP, CommonClock
from coterie.gossip.timers import Timers
from coterie.gossip.timing import MILLISECOND, SECOND

ENDED_AT_ONCE = 500
"""The most keys of one step, which takes some milliseconds."""

KEEP = 60 * SECOND
"""How long a write that has ended is kept for members that may lack it: the same as the greatest
drift of a clock that others follow. After that, its event is passed on without it. It is also the
time between two looks whether the end of a write is certain."""

LOOK_EVERY = SECOND
"""How often the clocks are looked at: a long time without a look counts as a sleep."""

CORRECT_AFTER = 3 * SECOND
"""How long a new time has to hold before ends are written anew: others may know better."""

OVERDUE = 2 * STEP
"""An entry that arrives expired by more than this may come from a writer whose clock is behind."""

OVERDUE_GRACE = 10 * SECOND
"""How long such a writer has to compare its clock and to correct the entry."""


class Endings:
    """Hides and drops what has ended in one member's store."""

    def __init__(self, timers: Timers, store: Store, clock: CommonClock) -> None:
        self._timers = timers.scope(Endings)
        self._store = store
        self._clock = clock
        self._changes = clock.changes
        """The times at which the clock was set that are known here."""
        self._look_at = 0
        self._planned: int | None = None
        """The end that the timer is set for."""
        self._kept: deque[tuple[int, bytes]] = deque()
        """The keys with writes that ended and are not dropped yet, with the time of the next
        look."""
        self._earlier = store.context.copy()
        """What is from before a start or a sleep, until our clock is sure: it may have been set
        meanwhile."""
        self._written: list[bytes] = []
        """The keys whose ends may have to be written anew."""
        self._slept_after = 0
        """The last update of this process before its host slept. The uptime may be wrong since."""
        self._grace_until = 0
        self._needs_confirmation = False
        """Whether some expiry has to be moved earlier once a majority confirms the time."""
        self._announced = clock.changes
        self.on_clock_change: Callable[[int], None] = lambda _: None

    def plan(self, now: int) -> None:
        """Set the timer, if there is an earlier end than it is set for, or the clock was set."""
        ends = self._store.ends
        if now >= self._look_at:
            self._look_at = now + LOOK_EVERY
            self._clock()
            if self._needs_confirmation and self._clock.is_confirmed:
                self._timers.set("wrong ends", now, self.correct_writes)
                self._announced = ()
            if self._clock.changes is not self._announced:
                self._announced = self._clock.changes
                self.on_clock_change(now)
        if ends.at or ends.hidden:
            if self._clock.changes is not self._changes:
                self._follow_clock(now)
            elif ends.at and ends.next != self._planned:
                if (ends.next or 0) < min(self._clock() - OVERDUE, self._planned or MAX_TIMESTAMP):
                    self._grace_until = now + OVERDUE_GRACE
                self._set(now)

    def _follow_clock(self, now: int) -> None:
        """The clock was set, or this machine slept."""
        self._changes = self._clock.changes
        if any(change.slept for change in self._changes):
            self._earlier = self._store.context.copy()
            self._slept_after = self._earlier.last(self._store.replica)
        self._timers.set("ending", now + MILLISECOND, self._end)
        self._timers.set("wrong ends", now + CORRECT_AFTER, self.correct_writes)

    def _set(self, now: int) -> None:
        ends = self._store.ends
        end = self._planned = ends.next
        waits = [0] if self._store.ended else []
        waits += [end - self._clock()] if end is not None else []
        waits += [self._kept[0][0] - now] if self._kept else []
        if waits:  # a millisecond at least: others come first
            self._timers.set("ending", now + max(MILLISECOND, min(waits)), self._end)

    def _end(self, now: int) -> None:
        self._clock()
        if self._clock.changes is not self._changes:  # after a sleep, this comes first
            self._follow_clock(now)
            return
        store = self._store
        store.ends.hide(ENDED_AT_ONCE)
        # Until the writer of an entry had time to put its end right, nothing is dropped.
        times = (0, 0) if "wrong ends" in self._timers else self._lower_bounds()
        for _ in range(min(ENDED_AT_ONCE, len(store.ended))):
            key, _ = store.ended.popitem()
            self._drop(key, (0, 0) if now < self._grace_until else times, now, at_once=False)
        for _ in range(ENDED_AT_ONCE):
            if not self._kept or self._kept[0][0] > now:
                break
            self._drop(self._kept.popleft()[1], times, now, at_once=True)
        self._set(now)

    def is_over(self, end: int, write: Dot) -> bool:
        """Whether it is certain that the end has passed which this write gives to something."""
        own, foreign = self._lower_bounds()
        return end <= (own if self._is_own(write) else foreign) and write not in self._earlier

    def _is_own(self, write: Dot) -> bool:
        return write[0] == self._store.replica and write[1] > self._slept_after

    def _lower_bounds(self) -> tuple[int, int]:
        """Return the times up to which the writes of this process, and other writes, have expired.

        This process keeps its own writes consistent with its time, even if that time is wrong. The
        writes in `_earlier` may expire later than either result says.
        """
        if self._earlier and self._clock.is_sure:
            self._earlier = CausalContext()
        return self._clock.certain(), self._clock.confirmed()

    def _drop(self, key: bytes, times: tuple[int, int], now: int, *, at_once: bool) -> None:
        store = self._store
        is_own = all(self._is_own(write[1:3]) for write in store.entries.get(key, ()))
        certain = times[0] if is_own else times[1]
        if not store.drop_ended(key, at_once=at_once, certain=certain, doubted=self._earlier):
            self._kept.append((now + KEEP, key))

    # Writes of this member under a wrong clock.

    def correct_writes(self, now: int) -> None:
        """Begin to correct the expiry of the writes that this process made before a clock step."""
        self._needs_confirmation = False
        if self._clock.changes:
            self._written = list({**self._store.ends.at, **self._store.ends.hidden})
            self._correct(now)

    def correction(self, write: Dot) -> int:
        """Return how far to move the expiry that a write has set, in nanoseconds.

        A later expiry is always safe. An earlier one destroys the entry if the new time is wrong,
        so it waits until a majority confirms that time.
        """
        ahead = self._clock.correction(write[1]) if write[0] == self._store.replica else 0
        if ahead < 0 and not self._clock.is_confirmed:
            self._needs_confirmation = True
            return 0
        return ahead

    def _correct(self, now: int) -> None:
        """Let writes live for as long as they were to. Only what a reader would see is written
        anew, with its former stamp: so a later write of another member still wins.
        """
        store = self._store
        if store.frozen:
            return
        if not store.in_batch:
            writes: list[tuple[bytes, Payload, int]] = []
            for key in self._written[-ENDED_AT_ONCE:]:
                stamp, replica, event, payload = (*store.entries.get(key, ()), NOBODY)[0]
                ahead = self.correction((replica, event))
                if ahead and type(payload) in ENDING:
                    end = max(0, payload.end + ahead // TENTH)
                    store.will_end(key, end)
                    writes.append((key, Timed.of(end, payload.data[END_BYTES:]), stamp))
            del self._written[-ENDED_AT_ONCE:]
            if writes:
                with store.unlimited():
                    store.change(writes, ())
        if self._written:
            self._timers.set("wrong ends", now + MILLISECOND, self._correct)
        elif not self._needs_confirmation:
            self._clock.corrected_at = self._clock.uptime


NOBODY = (0, "", 0, None)
"""The write of a key that has none."""
