"""Decides when to create a new baseline (`baselines.py`), and announces the baseline.

When contexts have grown long, one member creates a new baseline, and sends it to the others. They
adopt it as soon as they have seen all its dots. If they fetched it only on demand, some would keep
the old baseline, and a restarted member, which has saved only the new baseline, would have to fetch
the old one in full. If several members create a baseline, the largest wins.

A new baseline does not help with a writer that keeps writing, so the threshold allows for every
running member. In a large cluster, however, most members write once, for example a service record.
The first member therefore also creates a baseline when most writers in its context have gone quiet.
"""

from functools import partial
from math import isqrt

from coterie.crdt import CausalContext, Store
from coterie.crdt.store.store import MAX_CONTEXT_WIDTH
from coterie.gossip.peer_context import PeerContext
from coterie.gossip.timing import MILLISECOND, SECOND
from coterie.gossip.wire.messages import BaselineResponse

from .baselines import latest_baseline, response_for

MAX_QUIET_WRITERS = 32
"""The number of quiet writers that may stay outside the baseline. They add about 550 bytes."""

QUIET_AFTER_NS = 30 * SECOND
"""How long a writer must not have written. This is also the least time between such baselines."""

ANNOUNCED_BYTES_PER_SLICE = 128 * 1024
"""Approximate limit on the bytes that one step announces, which take about 10 ms to send."""

MAX_RECIPIENTS_PER_SLICE = 64

SLICE_INTERVAL_NS = 20 * MILLISECOND


class Rebasing:
    """Advances the baseline of the local store."""

    def __init__(self, shared: PeerContext, store: Store) -> None:
        self._membership = shared.membership
        self._timers = shared.timers.scope(Rebasing)
        self._outbox = shared.outbox
        self._store = store

    def maybe_rebase(self) -> None:
        """Adopt a larger baseline, or create a new baseline if contexts have grown long."""
        store = self._store
        latest = latest_baseline(store)
        if latest is not store.context.baseline:
            store.use_baseline(latest)
        others = self._membership.others()
        # The member with the lowest name has a lower threshold, so that normally no other member
        # creates a competing baseline.
        is_first = self._membership.is_first()
        threshold = MAX_CONTEXT_WIDTH
        if not is_first:
            # A partition must not take all members past their threshold at once.
            threshold += MAX_CONTEXT_WIDTH + len(self._membership.failed())
        if not is_first or not others:
            # A starting member considers itself the first until it has found the others.
            threshold += store.rebase_delay
        if store.context.width > threshold + len(others) + 1:
            self._rebase(announce=is_first and bool(store.context.baseline.vector))
        elif is_first and store.context.width > MAX_QUIET_WRITERS and "quiet" not in self._timers:
            # A comparison with an empty context would walk through the whole history.
            earlier = CausalContext(baseline=store.context.baseline)
            # The current time is not known here. A timer for a time in the past fires at once.
            self._timers.set("quiet", 0, partial(self._check_quiet_writers, earlier))

    def _check_quiet_writers(self, earlier: CausalContext, now: int) -> None:
        """Create a baseline if most writers have not written since the context was `earlier`."""
        context = self._store.context
        if context.width <= MAX_QUIET_WRITERS or not self._membership.is_first():
            return
        active = len({replica for replica, _, _ in context.beyond(earlier)})
        # A new baseline costs each member a walk through the history, so a long one allows more.
        allowed = max(MAX_QUIET_WRITERS, isqrt(len(context.baseline.vector)), active)
        if context.width - active > allowed:
            self._rebase(announce=True)
        elif active:
            check = partial(self._check_quiet_writers, context.copy())
            self._timers.set("quiet", now + QUIET_AFTER_NS, check)

    def _rebase(self, *, announce: bool) -> None:
        store = self._store
        store.abort_open_batch()
        previous = store.context.baseline
        store.use_baseline(store.context.as_baseline())
        if announce:
            response = response_for(store.context.baseline, previous if previous.vector else None)
            names = [member.name for member in self._membership.full_others()]
            # A member that misses an earlier announcement fetches that baseline on demand.
            if self._announce_slice(response, names):
                self._timers.set("announce", 0, partial(self._continue, response, names))

    def _continue(self, response: BaselineResponse, names: list[str], now: int) -> None:
        if self._announce_slice(response, names):
            resume = partial(self._continue, response, names)
            self._timers.set("announce", now + SLICE_INTERVAL_NS, resume)

    def _announce_slice(self, response: BaselineResponse, names: list[str]) -> bool:
        """Send `response` to the first of `names`, remove them, and return whether any are left."""
        count = min(1 + ANNOUNCED_BYTES_PER_SLICE // len(response.events), MAX_RECIPIENTS_PER_SLICE)
        for name in names[:count]:
            member = self._membership.get(name)
            if member is not None and member.state.running:
                self._outbox.send_message(member, response)
        del names[:count]
        return bool(names)
