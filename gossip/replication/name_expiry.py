"""Lets whole names end: at the time that was set, one member drops everything under them.

The times are replicated like any data. The first running member does it, and any other one some
seconds later if it has not. A drop is an ordinary change, so what no member has seen survives it.
It waits until the time is certain: see `coterie.gossip.cluster_clock`.
"""

from __future__ import annotations

from contextlib import suppress

from coterie.crdt import CrdtError, LWWMap, Store
from coterie.crdt.context import Dot
from coterie.crdt.keys import encode_key
from coterie.crdt.store import INTERNAL
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import MILLISECOND, SECOND

from .expiry import OVERDUE, OVERDUE_GRACE, Endings

TIMES = INTERNAL + "ends"
"""The name of the map with the times, in milliseconds since 1970."""

GRACE = 5 * SECOND
"""How long the others leave it to the first member."""

PAUSE = 10 * MILLISECOND
"""Time for others between two steps in which keys are sorted."""

LOOK = 10 * SECOND
"""The longest wait for the next end: the wall clock may be set meanwhile."""


class NameEndings:
    """Drops the names whose time has come."""

    def __init__(self, shared: Shared, store: Store, endings: Endings) -> None:
        self._endings = endings
        endings.on_clock_change = self.look
        self._not_before: dict[Dot, int] = {}
        """For each expiry, the earliest time at which this member acts on it."""
        self._membership = shared.membership
        self._timers = shared.timers.scope(NameEndings)
        self._store = store

    def set(self, name: str, after: int | None) -> None:
        """Let a name end after so many nanoseconds, or not at all. `KeyError` when there is nothing
        under it.
        """
        times = self._store.open(TIMES, LWWMap)
        there = next(self._store.types(name), ("",))[0] == name
        if not there and (after is not None or name not in times):
            raise KeyError(name)
        if after is not None:
            times[name] = (self._store.clock.present() + after) // MILLISECOND
        elif name in times:
            del times[name]

    def forget(self, name: str) -> None:
        """A name was dropped: what is written under it from now on does not end."""
        times = self._store.open(TIMES, LWWMap)
        if name in times:
            del times[name]

    def look(self, now: int) -> None:
        """Drop what has ended, and set the timer for the next end."""
        store, me = self._store, self._membership.me.name
        if store.order.advance():  # to find the names, all keys have to be sorted
            self._timers.set("name ending", now + PAUSE, self.look)
            return
        times = store.open(TIMES, LWWMap)
        if store.frozen or not len(times):
            self._not_before = {}
            return
        if store.in_batch:
            self._timers.set("name ending", now + PAUSE, self.look)
            return
        self.correct_writes()
        first = all(me < other.name for other in self._membership.others())
        grace = 0 if first else GRACE
        present, wait = store.clock.present(), LOOK
        known, self._not_before = self._not_before, {}
        for name, end in times.value.items():
            at = int(str(end)) * MILLISECOND if str(end).isdecimal() else 0
            write = times._entry(encode_key(name))[0][1:3]
            # An expiry that arrives overdue may come from a writer whose clock is behind.
            is_overdue = at < present - OVERDUE and write[0] != store.replica
            not_before = self._not_before[write] = known.get(
                write, now + OVERDUE_GRACE * is_overdue
            )
            left = max(at + grace - present, not_before - now)
            if left > 0 or not self._endings.is_over(at + grace, write):
                wait = min(wait, left if left > 0 else SECOND)
                continue
            with store.unlimited():
                with suppress(KeyError, CrdtError):
                    store.drop(str(name))
                del times[name]
        self._timers.set("name ending", now + wait, self.look)

    def correct_writes(self) -> None:
        """Correct the expiry times that this process set before a clock step."""
        store = self._store
        if store.in_batch or not self._not_before:  # `set` is always followed by `look`
            return
        times = store.open(TIMES, LWWMap)
        for name, end in times.value.items():
            stamp, replica, number, _ = times._entry(encode_key(name))[0]
            ahead = self._endings.correction((replica, number))
            if ahead and isinstance(end, int):
                # The timestamp stays, so that a later change by another member still wins.
                write = times._prefix + encode_key(name), max(0, end + ahead // MILLISECOND), stamp
                with store.unlimited():
                    store.change([write], ())
