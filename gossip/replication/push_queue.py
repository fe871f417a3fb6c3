"""The keys with local updates that have not been pushed yet.

A push sends the current state of its keys, so the queue holds no values, only each key and its
unsent dots. The keys of a batch leave the queue together, because readers must see them atomically.
"""

from collections import OrderedDict

from coterie.crdt import Store
from coterie.crdt.core.codec import pack_small
from coterie.crdt.core.context import Span
from coterie.crdt.store.pull_plan import DotsByKey


class PushQueue:
    """A queue in which a key keeps its place if it is written again, and is sent only once."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.unsent: OrderedDict[bytes, tuple[Span, ...]] = OrderedDict()
        """The unsent dots of each key in ascending order. The keys are ordered by first dot."""
        self.last_counter = 0
        """The counter of the latest local update that has entered the queue."""

    @property
    def sent_through(self) -> int:
        """The counter up to which all local updates have left the queue."""
        if not self.unsent:
            return self.last_counter
        oldest_spans = next(iter(self.unsent.values()))
        _, first, _ = oldest_spans[0]
        return first - 1

    def collect(self) -> DotsByKey:
        """Move the store's latest updates to the queue, and return them."""
        updates = self._store.take_unsent()
        unsent = self.unsent
        if unsent:
            for key, spans in updates.items():
                unsent[key] = unsent.get(key, ()) + spans
        else:
            unsent.update(updates)
        self.last_counter = self._store.context.last(self._store.replica)
        return updates

    def take_oldest(self, max_bytes: int) -> DotsByKey:
        """Remove and return at least one key, and as many more as fit in about `max_bytes`."""
        entries = self._store.entries
        keys: list[bytes] = []
        for key in self.unsent:
            max_bytes -= len(pack_small((key, entries.get(key))))
            if max_bytes < 0 and keys:
                break
            keys.append(key)
        return self.take(keys)

    def take(self, keys: list[bytes]) -> DotsByKey:
        """Remove and return `keys`, and all keys that unsent batches tie to them."""
        store = self._store
        unsent = self.unsent
        taken = dict(zip(keys, map(unsent.pop, keys), strict=True))
        unchecked = taken
        completed: set[Span] = set()
        while unchecked and unsent:
            batches = [batch for batch in store.batches_of(unchecked) if batch not in completed]
            completed.update(batches)
            log = store.log.get(store.replica, {})
            unchecked = {
                key: unsent.pop(key)
                for replica, first, last in batches
                if replica == store.replica
                for counter in range(first, last + 1)
                if (key := log.get(counter, b"")) in unsent
            }
            taken |= unchecked
        return taken
