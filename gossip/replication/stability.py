"""Causal stability: which events every member has seen, so that the log can be cut there.

An event is *stable* when each member that counts has seen it, and this member has all that the
others wrote before they had seen it. Contexts tell both: a member's context has the events of its
own from before that moment, so it is enough that ours covers it.

The running members count. So do absent members that may return with writes: those that are
expected, and those whose data directory may hold unsent writes (`absences.py`). When a member is
away for longer than the horizon (`Timing`), or the log gets too long, it stops counting. If it
returns after that, it catches up by range sync (`comparisons.py`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from coterie.crdt import CausalContext, Store
from coterie.gossip.members.reconnect import Reconnect
from coterie.gossip.peer_context import Shared
from coterie.gossip.timing import MILLISECOND, SECOND

from .absences import Absences

ENDED_FOR = 600 * SECOND
"""How long a failed member without a data directory counts although its process seems to have
exited. A firewall that rejects datagrams looks the same, and the member behind it may still run."""

CUT_EVERY = 100 * MILLISECOND
"""The least time between two cuts. Events that pile up for longer are spread over more memory,
which Python does not give back."""

CUT_EVERY_MEMBER = 10 * MILLISECOND
"""That much more for each other member, whose context is looked at."""


class Stability:
    """Finds out what is stable, and cuts the log there."""

    def __init__(
        self,
        shared: Shared,
        store: Store,
        reconnect: Reconnect,
        expected: Callable[[], Collection[str]],
        absences: Absences,
        cut: Callable[[int], None],
    ) -> None:
        """`expected` gives the names of all members that may have what this one wrote; `cut` is
        called after each cut.
        """
        self._membership = shared.membership
        self._timing = shared.timing
        self._timers = shared.timers.scope(Stability)
        self._store = store
        self._expected = expected
        self._absences = absences
        self._reconnect = reconnect
        self._has_cut = cut
        self._seen: dict[str, CausalContext] = {}
        """The latest context of each member."""
        self._settling: dict[str, CausalContext] = {}
        """An earlier one, until ours covers it."""
        self._settled: dict[str, CausalContext] = {}
        """The latest one that ours covered."""
        self._away_since: dict[str, int] = {}
        """When each member that is away was first missed."""
        self._given_up: dict[str, None] = {}
        """The failed members that are waited for no longer."""

    def note(self, name: str, context: CausalContext, now: int) -> None:
        """A member has seen this."""
        self._seen[name] = context
        self.look_soon(now)

    def start(self, now: int) -> None:
        """Cut what the last boot left: a program that runs for moments never gets to it before."""
        if self._store.log or self._store.unlogged:
            self._timers.set("cut", now, self._cut)

    def look_soon(self, now: int) -> None:
        """Cut the log soon: there is news of what others have seen, or a write."""
        if (self._store.log or self._store.unlogged) and "cut" not in self._timers:
            wait = CUT_EVERY + CUT_EVERY_MEMBER * len(self._membership.others())
            self._timers.set("cut", now + wait, self._cut)

    def forget(self, name: str) -> None:
        """A member has left, or runs anew and may hold nothing."""
        for known in (self._seen, self._settling, self._settled):
            known.pop(name, None)

    def is_waiting(self, now: int) -> bool:
        """Return whether a member that counts is absent."""
        there = {claim.name for claim in (self._membership.me, *self._membership.others())}
        return bool(self._away(there, now) - self._given_up.keys() or self._absences.awaited())

    def has_heard_from_all(self, now: int) -> bool:
        """Return whether this process has what each member held at some time since they met."""
        running = self._membership.others()
        return not self.is_waiting(now) and all(self._settle(c.name) is not None for c in running)

    def _cut(self, now: int) -> None:
        stable = self._stable(now)
        if stable is not None and self._store.cut(stable):
            self._timers.set("cut", now + MILLISECOND, self._cut)  # others come first
        else:
            self._has_cut(now)

    def _stable(self, now: int) -> CausalContext | None:
        """The events that all members that count have seen; None when one has not told yet."""
        long = sum(map(len, self._store.log.values())) >= self._timing.horizon_events
        if not long and not self._reconnect.has_met_all:
            return None
        stable, before = self._store.context.copy(), None
        running = [claim.name for claim in self._membership.others()]
        for name in running:
            if name in self._given_up:
                del self._given_up[name]
                self._store.batches.doubt()
        away = self._away({*running, self._membership.me.name}, now)
        if long:
            self._given_up |= dict.fromkeys(sorted(away))
            self._absences.give_up()
        elif self._absences.awaited():
            return None
        for name in (*running, *sorted(away - self._given_up.keys())):
            seen = self._settle(name)
            if seen is None:
                return None
            if seen is not before:  # in a quiet cluster, all have the same
                stable, before = stable.common(seen), seen
        return stable

    def _away(self, there: Collection[str], now: int) -> set[str]:
        """The members that may still come back with what they wrote."""
        expected = {*self._expected()}.difference(there)
        failed = {claim.name for claim in self._membership.failed()}
        self._away_since = {
            name: self._away_since.get(name, now) for name in sorted(expected | failed)
        }
        away = set()
        for name, since in self._away_since.items():
            if now - since >= self._timing.horizon:
                self._given_up[name] = None
            if name in expected or now - since < ENDED_FOR:
                away.add(name)
        return away

    def _settle(self, name: str) -> CausalContext | None:
        """The latest context of a member that ours covers. While all write, the very latest one is
        always a little ahead.
        """
        latest = self._seen.get(name)
        settling = self._settling.get(name, latest)
        if settling is not None and latest is not None:
            if self._store.context.covers(settling):
                self._settled[name], settling = settling, latest
            self._settling[name] = settling
        return self._settled.get(name)
