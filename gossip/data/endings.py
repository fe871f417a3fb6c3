"""Lets entries with a time to live end: each member does so by itself, without a datagram.

`coterie.crdt.expiry` has the rules, and `coterie.gossip.common_clock` the time. This is their
timer, and works in steps: a million entries that end at once stop the member for some milliseconds
at a time.

A clock may be wrong, so what has ended is hidden at once, and dropped when that is certain. Where
this member has written under a clock that turned out to be wrong, it writes the ends anew.
"""

from __future__ import annotations

from collections import deque

from coterie.crdt import CausalContext, Store
from coterie.crdt.context import Dot
from coterie.crdt.expiry import TENTH
from coterie.crdt.fragment import Payload
from coterie.crdt.values import END_BYTES, ENDING, Timed
from coterie.gossip.common_clock import CommonClock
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

    def plan(self, now: int) -> None:
        """Set the timer, if there is an earlier end than it is set for, or the clock was set."""
        ends = self._store.ends
        if now >= self._look_at:
            self._look_at = now + LOOK_EVERY
            self._clock()
        if ends.at or ends.hidden:
            if self._clock.changes is not self._changes:
                self._follow_clock(now)
            elif ends.at and ends.next != self._planned:
                self._set(now)

    def _follow_clock(self, now: int) -> None:
        """The clock was set, or this machine slept."""
        self._changes = self._clock.changes
        if any(change.slept for change in self._changes):
            self._earlier = self._store.context.copy()
        self._timers.set("ending", now + MILLISECOND, self._end)
        self._timers.set("wrong ends", now + CORRECT_AFTER, self._look_at_written)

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
        certain = 0 if "wrong ends" in self._timers else self._certain()
        for _ in range(min(ENDED_AT_ONCE, len(store.ended))):
            key, _ = store.ended.popitem()
            self._drop(key, certain, now, at_once=False)
        for _ in range(ENDED_AT_ONCE):
            if not self._kept or self._kept[0][0] > now:
                break
            self._drop(self._kept.popleft()[1], certain, now, at_once=True)
        self._set(now)

    def is_over(self, end: int, write: Dot) -> bool:
        """Whether it is certain that the end has passed which this write gives to something."""
        return end <= self._certain() and write not in self._earlier

    def _certain(self) -> int:
        """The time that it is at least. What is from `_earlier` may end later all the same."""
        if self._earlier and self._clock.is_sure:
            self._earlier = CausalContext()
        return self._clock.certain()

    def _drop(self, key: bytes, certain: int, now: int, *, at_once: bool) -> None:
        doubted = self._earlier
        if not self._store.drop_ended(key, at_once=at_once, certain=certain, doubted=doubted):
            self._kept.append((now + KEEP, key))

    # Writes of this member under a wrong clock.

    def _look_at_written(self, now: int) -> None:
        """The clock was set: begin to look at all writes that end."""
        self._written = list({**self._store.ends.at, **self._store.ends.hidden})
        self._correct(now)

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
                ahead = self._clock.correction(event) if replica == store.replica else 0
                if ahead and type(payload) in ENDING:
                    end = max(0, payload.end + ahead // TENTH)
                    store.will_end(key, end)
                    writes.append((key, Timed.of(end, payload.data[END_BYTES:]), stamp))
            del self._written[-ENDED_AT_ONCE:]
            if writes:
                limits, store.limits = store.limits, None
                try:
                    store.change(writes, ())
                finally:
                    store.limits = limits
        if self._written:
            self._timers.set("wrong ends", now + MILLISECOND, self._correct)


NOBODY = (0, "", 0, None)
"""The write of a key that has none."""
