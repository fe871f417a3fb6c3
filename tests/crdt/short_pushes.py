"""A model of pushes with short contexts, among real stores that collect garbage at different times.

The stores share a map, whose deletes leave tombstones, and a set, whose removals do not. After
every step, an oracle checks the merge invariant: a store that has an update has none of the writes
to the same key that the update's writer had seen.
"""

from random import Random

from coterie.crdt import LWWMap, ORSet
from coterie.crdt.core.codec import encode
from coterie.crdt.core.fragment import dot_of
from coterie.crdt.store.formats import STORE
from coterie.gossip.replication.merge_buffer import MergeBuffer, Received
from tests.crdt.cluster import new_store, pull

SIZE = 4


def has_truncated_dots(sender, receiver):
    """Apply the sender's rule for a short context."""
    return receiver.context.covers(sender.stable)


class ShortPushModel:
    """Runs one random history."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.stores = [new_store(f"r{number}") for number in range(SIZE)]
        self.buffers = {store: MergeBuffer(store) for store in self.stores}
        self.in_flight = []
        self.updates = {}
        """The key of each update, and the dots that its writer had seen before."""
        # Truncating without waiting for a store may revive a deleted map entry, by design.
        self.uses_map = seed % 2

    def run(self, steps=80):
        actions = [self.write, self.delete, self.push, self.deliver, self.pull, self.truncate]
        for action in self.random.choices(actions, [4, 3, 5, 8, 3, 2], k=steps):
            action(self.random.choice(self.stores))
            self.check()
        self.converge()
        assert len({store.digest() for store in self.stores}) == 1

    def write(self, store):
        key = self.random.choice("aab")
        if self.uses_map:
            self.update(store, lambda: store.open("m", LWWMap).put(key, 1))
        else:
            self.update(store, lambda: store.open("s", ORSet).add(key))

    def delete(self, store):
        key = self.random.choice("aab")
        if self.uses_map:
            self.update(store, lambda: store.open("m", LWWMap).pop(key, None))
        else:
            self.update(store, lambda: store.open("s", ORSet).discard(key))

    def update(self, store, mutate):
        counter = store.context.last(store.replica) + 1
        mutate()
        if key := store.log.get(store.replica, {}).get(counter):
            self.updates[store.replica, counter] = key, store.context_of(key)

    def push(self, sender):
        for key, spans in sender.take_unsent().items():
            full = sender.fragment_of({key: spans})
            short = sender.short_contexts.shorten(full)
            for receiver in self.stores:
                is_short = short is not None and has_truncated_dots(sender, receiver)
                data = encode(STORE, short if is_short else full)
                received = Received(receiver.decode(data), 0, sender.replica if is_short else None)
                if receiver is not sender and self.random.random() > 0.2:
                    self.in_flight.append((receiver, received))

    def deliver(self, _):
        """Deliver a recent message, or rarely an old message, possibly for a second time."""
        candidates = self.in_flight[-6:] if self.random.random() < 0.8 else self.in_flight
        for receiver, received in self.random.sample(candidates, min(2, len(candidates))):
            self.buffers[receiver].merge(received)

    def pull(self, receiver):
        pull(self.random.choice(self.stores), receiver)

    def truncate(self, store):
        if self.uses_map:
            self.converge()
        while store.truncate_log(store.context.copy()):
            pass
        # The memory of collected keys is a cache, on which correctness must not depend.
        if self.random.random() < 0.5:
            store.short_contexts._collected.clear()

    def converge(self):
        hub, *others = self.stores
        for store in others:
            pull(store, hub)
        for store in others:
            pull(hub, store)

    def check(self):
        for store in self.stores:
            for dot, (key, seen) in self.updates.items():
                if dot in store.context:
                    for live in map(dot_of, store.entries.get(key, ())):
                        assert live == dot or live not in seen, f"{dot} has not replaced {live}"
