"""The fast path of `Store.write` has the same effect as a write through a `Change`."""

from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import HybridClock, LWWMap, PNCounter, Store
from coterie.crdt.store.formats import INTERNAL


class SlowStore(Store):
    def write(self, key, payload, stamp=0):
        return self._write_slowly(key, payload, stamp)


def put(store, peer, key):
    store.open("map", LWWMap).put(key, 1)


def put_with_ttl(store, peer, key):
    store.open("map", LWWMap).put(key, 2, ttl=60)


def put_internal(store, peer, key):
    store.open(f"{INTERNAL}map", LWWMap).put(key, 3)


def delete(store, peer, key):
    store.open("map", LWWMap).pop(key, None)


def increment(store, peer, key):
    store.open(key, PNCounter).increment()


def write_batch(store, peer, key):
    with store.batch():
        put(store, peer, key)
        increment(store, peer, key)


def merge(store, peer, key):
    put(peer, store, key)
    for _, message in peer.encode_messages(peer.take_unsent(), 1000):
        store.join(store.decode(message))


OPERATIONS = [put, put_with_ttl, put_internal, delete, increment, write_batch, merge]


def effects(store_class, steps):
    """Yield all that the node can observe after each step."""
    store, peer = store_class("a", HybridClock(lambda: 1000)), Store("b", HybridClock(lambda: 1000))
    calls = []
    store.set_callbacks(on_write=lambda: calls.append("write"), on_change=calls.append)
    for operation, key in steps:
        operation(store, peer, key)
        yield store.entries, store.context, store.log, store.version, vars(store.queues), calls
        yield store.digest(), [*store.keys()], store.short_contexts.replaced
        yield store.take_unsent(), store.take_records()


@given(st.lists(st.tuples(st.sampled_from(OPERATIONS), st.sampled_from("xy")), min_size=6))
def test_both_paths_have_the_same_effects(steps):
    for fast, slow in zip(effects(Store, steps), effects(SlowStore, steps), strict=True):
        assert fast == slow
