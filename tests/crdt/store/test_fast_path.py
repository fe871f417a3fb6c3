"""The fast path of `Store.write` has the same effect as a write through a `Change`."""

from contextlib import suppress
from unittest.mock import Mock

from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import HybridClock, LWWMap, ORSet, PNCounter, Store
from coterie.crdt.core.errors import OverLimit, StoreFull
from coterie.crdt.core.paths import section
from coterie.crdt.store.formats import INTERNAL
from coterie.crdt.store.write_limits import WriteLimits

SECOND = 10**9


class SlowStore(Store):
    def write(self, key, payload, stamp=0):
        return self._write_slowly(key, payload, stamp)


class Replicas:
    """A store and its peer, with the operations that the test combines."""

    def __init__(self, store_class):
        self.now, self.full_reason, self.calls = 1000 * SECOND, "", []
        self.store = store_class("a", HybridClock(lambda: self.now))
        self.peer = Store("b", HybridClock(lambda: self.now))
        self.map = self.store.open("map", LWWMap)
        self.store.set_callbacks(
            on_write=lambda: self.calls.append("write"), on_change=self.calls.append
        )
        self.store.track((section(b"", "map", LWWMap),), self._on_tracked_change)
        self.store.set_limits(
            WriteLimits(value=100, full=lambda: self.full_reason, make_room=self._make_room)
        )

    def _on_tracked_change(self, key):
        store = self.store
        self.calls.append((key, store.entries.get(key), store.expiries.deadlines.get(key)))

    def _make_room(self, size, keys):
        self.calls.append((size, [*keys]))
        return size % 2 == 0

    def put(self, key, ttl):
        self.map.put(key, 2, ttl=ttl)

    def put_too_large(self, key, ttl):
        self.map.put(key, bytes(200), ttl=ttl)

    def put_internal(self, key, ttl):
        self.store.open(f"{INTERNAL}map", LWWMap).put(key, 3, ttl=ttl)

    def add_element(self, key, ttl):
        self.store.open("set", ORSet).add(key, ttl=ttl)

    def delete(self, key, ttl):
        self.map.pop(key, None)

    def increment(self, key, ttl):
        self.store.open(key, PNCounter).increment()

    def write_batch(self, key, ttl):
        with self.store.batch():
            self.put(key, ttl)
            self.increment(key, ttl)
            self.calls.append((dict(self.map), dict(self.store.expiries.deadlines)))

    def roll_back(self, key, ttl):
        with suppress(ZeroDivisionError), self.store.batch():
            self.put(key, ttl)
            raise ZeroDivisionError

    def merge(self, key, ttl):
        self.peer.open("map", LWWMap).put(key, 1, ttl=ttl)
        for _, message in self.peer.encode_messages(self.peer.take_unsent(), 1000):
            self.store.join(self.store.decode(message))

    def advance_clock(self, key, ttl):
        self.now += (ttl or -30) * SECOND

    def toggle_full(self, key, ttl):
        self.full_reason = "" if self.full_reason else "full"


OPERATIONS = [name for name in vars(Replicas) if not name.startswith("_")]


def effects(store_class, steps):
    """Yield all that the node can observe after each step."""
    replicas = Replicas(store_class)
    store, expiries = replicas.store, replicas.store.expiries
    for operation, key, ttl, is_read in steps:
        try:
            yield getattr(replicas, operation)(key, ttl)
        except (OverLimit, StoreFull) as error:
            yield repr(error)
        yield vars(store.queues)
        yield store.entries, store.context, store.log, store.version
        yield expiries.deadlines, expiries.hidden, expiries._unskippable, expiries._queue._chunks
        yield replicas.calls
        # A read hides the expired writes, so some writes must follow an expiry without a read.
        if is_read:
            yield store.digest(), [*store.keys()], dict(replicas.map), store.short_contexts.replaced
            yield store.take_unsent(), store.take_records()


STEPS = st.tuples(
    st.sampled_from(["put", "put", *OPERATIONS]),
    st.sampled_from("xy"),
    st.sampled_from([None, 1, 20, 60]),
    st.booleans(),
)


@given(st.lists(STEPS, min_size=15))
def test_both_paths_have_the_same_effects(steps):
    for fast, slow in zip(effects(Store, steps), effects(SlowStore, steps), strict=True):
        assert fast == slow


def test_write_with_ttl_takes_the_fast_path():
    replicas = Replicas(Store)
    replicas.put("first", None)
    replicas.store._write_slowly = slow_path = Mock()
    for ttl in (20, 60, 1, None):
        replicas.put("x", ttl)
    slow_path.assert_not_called()


def test_only_write_with_ttl_expires_although_a_batch_made_it():
    """The end of a batch rolls its writes back, which cancels their deadlines, and repeats them."""
    replicas = Replicas(Store)
    replicas.write_batch("x", 1)
    assert [*replicas.map] == ["x"]
    replicas.advance_clock("x", 2)
    assert [*replicas.map] == []
