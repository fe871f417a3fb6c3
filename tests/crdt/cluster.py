"""Real stores that write, push and pull over a network that drops, duplicates and reorders.

Each store holds one small set. An oracle records which writes every update replaced, so it knows
the live dots that all stores must have after they converge.
"""

from collections import defaultdict
from collections.abc import Iterator
from random import Random
from typing import Any

from hypothesis import strategies as st

from coterie.crdt import HybridClock, ORSet, Store
from coterie.crdt.core.context import CausalContext, Dot, Span
from coterie.crdt.core.paths import section
from coterie.crdt.core.values import element_to_key
from coterie.crdt.store.formats import decode_fragment
from tests.crdt.messages import message

SIZE = 4
KEYS = ["k0", "k1", "k2", "k3"]

Step = tuple[Any, ...]

replicas = st.integers(0, SIZE - 1)
keys = st.sampled_from(KEYS)
seeds = st.integers(0, 2**16)

steps = st.one_of(
    st.tuples(st.just("write"), replicas, keys),
    st.tuples(st.just("remove"), replicas, keys),
    st.tuples(st.just("push"), replicas, replicas, seeds),
    st.tuples(st.just("pull"), replicas, replicas, seeds),
    st.tuples(st.just("pull"), replicas, replicas, seeds),
    st.tuples(st.just("redeliver"), replicas, seeds),
)

steps_with_truncation = st.one_of(
    steps,
    st.tuples(st.just("cut"), replicas),
    st.tuples(st.just("cut"), replicas),
    st.tuples(st.just("force_cut"), replicas),
    st.tuples(st.just("range_sync"), replicas, replicas, seeds),
)
"""Steps that also truncate logs, and run a range sync where needed."""


def leaf_key(name: str) -> bytes:
    """Return the store key of the element `name` in the set "s"."""
    return section(b"", "s", ORSet) + element_to_key(name)


def new_store(name: str) -> Store:
    return Store(name, HybridClock(lambda: 1000))


def live_dots(store: Store) -> dict[bytes, set[Dot]]:
    """Return the live dots of `store`, by key."""
    return {
        key: {(replica, counter) for _, replica, counter, _ in entry}
        for key, entry in store.entries.items()
    }


def pull(sender: Store, receiver: Store) -> None:
    """Send `receiver` all missing updates, in as many messages as necessary."""
    has_more = True
    while has_more:
        if sender.needs_range_sync(receiver.context):
            range_sync(sender, receiver)
            continue
        keys, has_more = sender.missing_updates(receiver.context)
        receiver.join(decode_fragment(message(sender, keys)))
    receiver.prune()
    receiver.check()


BOUNDS = [b"", *(leaf_key(key) for key in KEYS[1:]), None]


def range_sync(sender: Store, receiver: Store, *range_indexes: int, resume: bool = False) -> None:
    """Sync the key ranges with the given indexes from `sender` to `receiver`. Defaults to all."""
    if not resume:
        receiver.range_merger.begin()
        if len(receiver.entries) % 2:
            # Half of the time, take the code path of a replica with many keys.
            receiver.range_merger.newcomer_keys = None
    for number in range_indexes or range(len(BOUNDS) - 1):
        low, high = BOUNDS[number : number + 2]
        data = message(sender, dict.fromkeys(sender.hashes.range_keys(low, high), ()))
        receiver.range_merger.join_range((low, high), decode_fragment(data))
        if receiver.range_merger.progress is None:
            return


class Cluster:
    """The stores, all messages sent, and an oracle that records every write and replacement."""

    def __init__(self) -> None:
        self.stores = [new_store(f"r{i}") for i in range(SIZE)]
        self.sets = [store.open("s", ORSet) for store in self.stores]
        self.sent_messages: list[bytes] = []
        self.sync_peers: dict[int, int] = {}
        """The peer of each store's current range sync."""
        self.writes: dict[Dot, str] = {}
        self.replaced: set[Dot] = set()
        self.seen: dict[tuple[int, int], CausalContext] = {}
        """The context that store `i` believes store `j` has, by `(i, j)`."""

    def run(self, history: list[Step]) -> Cluster:
        for kind, *arguments in history:
            getattr(self, kind)(*arguments)
            for store in self.stores:
                store.check()
        return self

    # Local updates.

    def write(self, i: int, key: str) -> None:
        self._record_replaced(i, key)
        self.sets[i].add(key)
        store = self.stores[i]
        self.writes[store.replica, store.context.last(store.replica)] = key

    def remove(self, i: int, key: str) -> None:
        self._record_replaced(i, key)
        self.sets[i].discard(key)

    def _record_replaced(self, i: int, key: str) -> None:
        self.replaced |= live_dots(self.stores[i]).get(leaf_key(key), set())

    # The network.

    def push(self, i: int, j: int, seed: int) -> None:
        """Send the unsent updates of store `i` to store `j`. Messages may be lost."""
        if i != j:
            self._send(i, j, self.stores[i].take_unsent(), Random(seed))

    def pull(self, i: int, j: int, seed: int, *, lossless: bool = False) -> None:
        """Send store `j` its missing updates from store `i`, with loss and reordering."""
        if i != j:
            if lossless and self.stores[j].range_merger.progress is not None:
                range_sync(self.stores[i], self.stores[j])
            self.seen[i, j] = self.stores[j].context.copy()
            if self.stores[i].needs_range_sync(self.stores[j].context):
                if lossless:
                    pull(self.stores[i], self.stores[j])
                return
            missing = self.stores[i].missing_updates(self.stores[j].context)
            self._send(i, j, missing.keys, None if lossless else Random(seed))

    def cut(self, i: int) -> None:
        """Truncate the log of store `i` at the updates known to be on all its peers."""
        store = self.stores[i]
        stable = store.context.copy()
        for context in [self.seen.get((i, j)) for j in range(SIZE) if j != i]:
            if context is None or not store.context.covers(context):
                return
            stable = stable.common(context)
        while store.truncate_log(stable):
            pass

    def force_cut(self, i: int) -> None:
        """Truncate the entire log of store `i` without waiting for its peers."""
        store = self.stores[i]
        while store.truncate_log(store.context.copy()):
            pass

    def range_sync(self, i: int, j: int, seed: int) -> None:
        """Sync one key range from store `i` to store `j`."""
        if i != j and (
            self.stores[j].range_merger.progress
            or self.stores[i].needs_range_sync(self.stores[j].context)
        ):
            number = seed % (len(BOUNDS) - 1)
            resume = (
                self.stores[j].range_merger.progress is not None and self.sync_peers.get(j) == i
            )
            range_sync(self.stores[i], self.stores[j], number, resume=resume)
            self.sync_peers[j] = i

    def redeliver(self, j: int, seed: int) -> None:
        """Deliver an arbitrary old message to store `j`."""
        if self.sent_messages:
            self._receive(j, self.sent_messages[seed % len(self.sent_messages)])

    def _send(
        self, i: int, j: int, keys: dict[bytes, tuple[Span, ...]], random: Random | None
    ) -> None:
        datagrams = list(self._datagrams(self.stores[i], list(keys.items()), random))
        self.sent_messages += datagrams
        if random is not None:
            random.shuffle(datagrams)
        for datagram in datagrams:
            if random is None or random.random() > 0.3:
                self._receive(j, datagram)
        self.stores[j].prune()

    def _datagrams(
        self, store: Store, keys: list[tuple[bytes, tuple[Span, ...]]], random: Random | None
    ) -> Iterator[bytes]:
        """Yield messages with at most two keys each."""
        if random is not None:
            random.shuffle(keys)
        for offset in range(0, len(keys), 2):
            yield message(store, dict(keys[offset : offset + 2]))

    def _receive(self, j: int, datagram: bytes) -> None:
        self.stores[j].join(decode_fragment(datagram))

    # Convergence and verification.

    def converge(self, first: int = 0) -> None:
        """Pull between all pairs without faults. Stores before index `first` count as lost."""
        for _ in range(SIZE):
            for i in range(first, SIZE):
                for j in range(first, SIZE):
                    self.pull(i, j, 0, lossless=True)

    def expected_dots(self) -> dict[bytes, set[Dot]]:
        """Return the expected live dots: the writes that no update has replaced."""
        live: dict[bytes, set[Dot]] = defaultdict(set)
        for dot, key in self.writes.items():
            if dot not in self.replaced:
                live[leaf_key(key)].add(dot)
        return live

    def verify(self) -> None:
        """Assert that all stores have the expected live dots, equal contexts and no leftovers."""
        expected_dots = self.expected_dots()
        first = self.stores[0]
        for store in self.stores:
            store.check()
            assert live_dots(store) == expected_dots
            assert store.context == first.context
            assert not store.extra_contexts
            assert store.range_merger.progress is None
            if not (store.update_log.truncated or first.update_log.truncated):
                assert store.log == first.log
            assert store.digest() == first.digest()
