"""Recognizes a call to `expire` that has lost a race against the previous deadline of its name.

`Node.expire` normally raises `KeyError` if nothing is stored under the name.

An application writes to a name, and calls `expire` if `ttl` returns None. If the node runs in its
own thread, the name can expire between the write and `ttl`. The write has then expired with the
previous deadline, so `expire` has nothing to do, and must not fail the application's request.

Local updates are identified here by the counters of their dots.
"""

from collections import OrderedDict
from itertools import chain

from coterie.crdt import Store
from coterie.gossip.support.timers import Timers
from coterie.gossip.timing import SECOND

from .deadlines import data_prefix

RACE_WINDOW_NS = 2 * SECOND
"""How long an expired name is remembered."""

MAX_RACING_UPDATES = 1000
"""Number of local updates before an expiry that are searched for a write to the name."""


class ExpiryRaces:
    """Remembers the names that have just expired."""

    def __init__(self, timers: Timers, store: Store) -> None:
        self._timers = timers.scope(ExpiryRaces)
        self._store = store
        self._watched: dict[str, int] = {}
        """For each name with an upcoming deadline, the local counter when that deadline arrived."""
        self._expired: OrderedDict[str, tuple[int, range]] = OrderedDict()
        """When to forget each name, and the counters of the local updates under its deadline."""
        self.unscheduled: dict[str, range] = {}
        """The expiries that `run_pending` has yet to move to `_expired`. An application's read can
        notice an expiry outside the protocol's processing, so `on_expired` sets no timer.
        """
        self._queried: set[str] = set()
        """The remembered names for which `ttl` has returned None."""

    def watch(self, name: str, local_counter: int) -> None:
        """Record that `name` has received a deadline after the local update `local_counter`."""
        self._watched[name] = local_counter

    def unwatch(self, name: str) -> None:
        self._watched.pop(name, None)

    def is_watching(self, name: str) -> bool:
        return name in self._watched

    def on_expired(self, name: str) -> None:
        """Remember which local updates were made under the deadline of `name`, if it is watched."""
        if name in self._watched:
            last = self._store.committed_counter
            counters = range(self._watched.pop(name) + 1, last + 1)
            self.unscheduled[name] = counters[-MAX_RACING_UPDATES:]

    def run_pending(self, now: int) -> None:
        """Start the time for which the latest expiries are remembered."""
        for name, counters in self.unscheduled.items():
            self._expired[name] = now + RACE_WINDOW_NS, counters
            self._expired.move_to_end(name)
        self.unscheduled = {}
        if "forget" not in self._timers:
            self._forget(now)

    def on_no_deadline(self, name: str) -> None:
        """Record that `ttl` has returned None for `name`."""
        if name in self._expired or name in self.unscheduled:
            self._queried.add(name)

    def is_race(self, name: str) -> bool:
        """Return whether `name` has just expired between a local write and a call to `ttl`."""
        if name not in self._queried:
            return False
        store = self._store
        prefix = data_prefix(name)
        counters = self.unscheduled[name] if name in self.unscheduled else self._expired[name][1]
        log = store.log.get(store.replica, {})
        logged = (log[counter] for counter in counters if counter in log)
        truncated = (
            key
            for replica, counter, key in store.update_log.history
            if replica == store.replica and counter in counters
        )
        return any(key.startswith(prefix) for key in chain(logged, truncated))

    def _forget(self, now: int) -> None:
        while self._expired:
            name, (forget_at, _) = next(iter(self._expired.items()))
            if forget_at > now:
                self._timers.set("forget", forget_at, self._forget)
                return
            self._queried.discard(name)
            del self._expired[name]
