"""Writes with a time to live: when they end, and what becomes of them.

Such a write carries the time of its end, so every replica drops it by itself, without an event. Its
dot stays in the causal context, and so it cannot come back.

A write ends in two steps, because clocks differ, and may be wrong:

1. When the replica's clock has reached the end, no reader sees the write any more: its payload
   becomes `Ended`. That has the same bytes, so others still get the whole write, and go by their
   own clocks. If the clock goes back, the write is there again.
2. When all replicas have seen the write, none needs it from here. Then a store drops it
   (`Store.drop_ended`). A value that is used alone does so in `collect`.

If the write went at the first step, a replica whose clock is ahead would pass on its event without
it, and the receivers would take it for removed.

Ends are whole tenths of a second. So writes that end at about the same time do so together.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, MutableMapping
from heapq import heappop, heappush
from itertools import chain
from operator import itemgetter

from .clock import HybridClock
from .fragment import Entry, Payload
from .values import DELETED, ENDING, Ended, Timed

TENTH = 100_000_000
"""The unit of ends, in nanoseconds."""

TTL_MAX = 10 * 366 * 24 * 3600
"""The longest time to live, in seconds: ten years. What is longer is a mistake in the
unit."""

BACK = 10 * TENTH
"""How far a clock goes back at least before all hidden writes are looked at again."""

EVERY = 2**62
"""More keys than there are."""


def end_of(ttl: float, clock: HybridClock) -> int:
    """The end of a write that lives for `ttl` seconds from now: never earlier, and up to a tenth of
    a second later. `TypeError` or `ValueError` for what is not a time to live.
    """
    if type(ttl) not in (int, float):
        raise TypeError(f"ttl is a number of seconds, not {type(ttl).__name__}")
    if not 0 < ttl <= TTL_MAX:  # so NaN is refused too
        raise ValueError(f"ttl is more than 0 and at most {TTL_MAX} seconds, not {ttl}")
    return -((clock.time() + round(ttl * 10 * TENTH)) // -TENTH)


def is_over(payload: Payload, clock: HybridClock) -> bool:
    """Whether a write with this payload has ended by now."""
    return type(payload) in ENDING and payload.end * TENTH <= clock.present()


def latest(entry: Entry, clock: HybridClock) -> Payload:
    """The payload of the greatest write that has not ended; `DELETED` when there is none."""
    for _, _, _, payload in entry:
        if type(payload) not in ENDING:
            return payload
        if payload.end * TENTH > clock.present():
            return payload.value
    return DELETED


def lasting(entry: Entry) -> Entry:
    """The writes without an end. Clocks differ, so hashes that are compared count only these."""
    for write in entry:
        if type(write[3]) in ENDING:
            return tuple(write for write in entry if type(write[3]) not in ENDING)
    return entry


class Ends:
    """The ends of all writes in a kernel that have one.

    A write that has ended is hidden by the next read that counts or sorts keys, or by a driver that
    calls `hide` at the `next` end. A read of a single leaf looks at the clock (`latest`).
    """

    __slots__ = ("_clock", "_entries", "_hidden", "_latest", "_planned", "at", "hidden")

    def __init__(
        self,
        entries: MutableMapping[bytes, Entry],
        clock: HybridClock,
        hidden: Callable[[bytes], None],
    ) -> None:
        """`hidden` is called with each key of which readers see less from now on, or more again."""
        self._entries = entries
        self._clock = clock
        self._hidden = hidden
        self.at: dict[bytes, int] = {}
        """The next end of each key that has one."""
        self._planned: list[tuple[int, bytes]] = []
        """A heap with every end and key in `at`, and some that were in it."""
        self.hidden: dict[bytes, None] = {}
        """The keys with writes that are hidden, and some that had such."""
        self._latest = 0
        """The latest time by which writes were hidden."""

    def expect(self, key: bytes, end: int) -> None:
        """The next write of this key ends then."""
        if key not in self.at or end < self.at[key]:
            self._plan(key, end)

    def follow(self, leaves: Mapping[bytes, Entry], gone: Iterable[bytes]) -> None:
        """These keys have these writes now, or none."""
        entries, at, now = self._entries, self.at, 0
        payloads = map(itemgetter(3), chain.from_iterable(leaves.values()))
        if not at and ENDING.isdisjoint(map(type, payloads)):
            return
        for key in chain(leaves, gone):
            for write in entries.get(key, ()):
                if type(write[3]) in ENDING:
                    now = now or self._clock.present()
                    self._plan(key, self._mark(key, now, hide=False))
                    break
            else:
                if key in at:
                    self._plan(key, None)

    def hide(self, most: int = EVERY) -> None:
        """Hide the writes whose end has passed, of at most that many keys; and show those again
        whose end has not, if the clock has gone back.
        """
        if not (self.at or self.hidden):
            return
        now = self._clock.present()
        if now < self._latest - BACK:
            self._show(now)
            self._latest = now
        self._latest = max(self._latest, now)
        while self.at and most > 0 and (end := self.next) is not None and end <= now:
            _, key = self._planned[0]
            left = self._mark(key, now, hide=True)
            self._hidden(key)
            self._plan(key, left)  # last, so that an interrupted step is done again
            most -= 1

    def _show(self, now: int) -> None:
        """Show what has not ended after all."""
        for key in list(self.hidden):
            left = self._mark(key, now, hide=True)
            if left is not None:
                self._hidden(key)
            self._plan(key, left)
            if all(type(write[3]) is not Ended for write in self._entries.get(key, ())):
                self.hidden.pop(key, None)

    def _mark(self, key: bytes, now: int, *, hide: bool) -> int | None:
        """Mark the writes of a key by this replica's clock: a merge may have brought the marks of
        another replica. Returns the next end, which has passed unless these are to be hidden.
        """
        entries = self._entries
        entry = fresh = entries.get(key, ())
        ends: list[int] = []
        for place, (stamp, replica, counter, payload) in enumerate(entry):
            if type(payload) in ENDING:
                over = payload.end * TENTH <= now
                kind = Ended if over and (hide or type(payload) is Ended) else Timed
                if kind is Ended:
                    self.hidden[key] = None
                else:
                    ends.append(payload.end)
                if kind is not type(payload):
                    write = stamp, replica, counter, kind(*payload)
                    fresh = (*fresh[:place], write, *fresh[place + 1 :])
        if fresh is not entry and entries.get(key) is entry:  # else a write has replaced it
            entries[key] = fresh
        return min(ends, default=None)

    def _plan(self, key: bytes, end: int | None) -> None:
        """Look at a key when this end comes, and not at the one that was planned before."""
        if end is None:
            self.at.pop(key, None)
        elif end != self.at.get(key):
            heappush(self._planned, (end, key))
            self.at[key] = end
            if len(self._planned) > 64 + 4 * len(self.at):
                self._planned[:] = sorted((end, key) for key, end in self.at.items())

    @property
    def next(self) -> int | None:
        """The earliest end, in nanoseconds since 1970."""
        planned, at = self._planned, self.at
        while planned and at.get(planned[0][1]) != planned[0][0]:
            heappop(planned)
        return planned[0][0] * TENTH if planned else None
