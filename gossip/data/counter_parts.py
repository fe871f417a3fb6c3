"""Counters stay small, however many boots have changed them.

A counter has a part for each replica that changed it, and each boot of a node is a replica. So one
member now and then goes through all counters, and takes over the parts of replicas whose processes
have ended. `coterie.crdt.counter` says why no change is lost or counted twice by that. What was
taken over is removed when all members have seen it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import islice

from coterie.crdt import PNCounter, Store
from coterie.gossip.member import LEFT, replica_name
from coterie.gossip.shared import Shared
from coterie.gossip.timing import MILLISECOND

BOOTS = 8
"""The new replicas after which the counters are looked at again: half of the parts that a counter
may keep."""

LOOKED_AT = 64
"""The most values that are looked at in one step: a millisecond."""

PAUSE = 10 * MILLISECOND


class CounterParts:
    """Takes over what ended replicas have counted."""

    def __init__(self, shared: Shared, store: Store, all_count: Callable[[], bool]) -> None:
        """`all_count` tells whether no member that is away was given up."""
        self._membership = shared.membership
        self._timers = shared.timers.scope(CounterParts)
        self._store = store
        self._all_count = all_count
        self._known = 0
        """The replicas that there were when all counters were looked at."""
        self._walk: Iterator[PNCounter | None] | None = None
        self._taken: list[PNCounter] = []
        """The counters with parts that were taken over."""

    def look(self, now: int) -> None:
        """The log was cut: remove what all have seen, and look for more if there were new boots."""
        store, me = self._store, self._membership.me.name
        if store.frozen or "parts" in self._timers:
            return
        if any(other.name < me for other in self._membership.others()):
            return  # one member is enough
        if self._taken:
            some, self._taken = self._taken[:LOOKED_AT], self._taken[LOOKED_AT:]
            self._taken += [counter for counter in some if self._is_left(counter)]
        if store.context.replicas >= self._known + BOOTS:
            self._known, self._walk = store.context.replicas, store.every(PNCounter)
            self._timers.set("parts", now + PAUSE, self._step)

    def _is_left(self, counter: PNCounter) -> bool:
        return not self._all_count() or counter.drop_taken(self._store.stable)

    def _step(self, now: int) -> None:
        store = self._store
        if store.frozen or self._walk is None:
            return
        if store.in_batch:  # of a program that waits within it
            self._timers.set("parts", now + PAUSE, self._step)
            return
        if not store.order.advance():  # sorting all keys at once would take too long
            running = {
                replica_name(claim.more)
                for claim in self._membership.claims()
                if claim.state is not LEFT
            }
            seen = list(islice(self._walk, LOOKED_AT))
            for counter in seen:
                if counter is not None:
                    counter.take_over(lambda replica: replica.rstrip("+") not in running)
                    if self._is_left(counter):
                        self._taken.append(counter)
            if len(seen) < LOOKED_AT:
                self._walk = None
                return
        self._timers.set("parts", now + PAUSE, self._step)
