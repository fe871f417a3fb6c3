"""Calls to a replicated cache that follow each other in time, but have not replicated yet."""

from itertools import count

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import HybridClock, LWWMap, Store
from coterie.crdt.core.paths import section
from coterie.gossip.caches.entries import CACHE_PREFIXES, CacheEntries

SECOND = 10**9


class Replicas:
    """Three caches with a common clock, whose writes arrive only when `deliver` is called."""

    def __init__(self):
        self.now = 1_800_000_000 * SECOND
        self.stores = [Store(name, HybridClock(self._tick)) for name in "abc"]
        self.caches = [CacheEntries(store, "django cache") for store in self.stores]
        self._tokens = count()

    def _tick(self):
        self.now += 10_000
        return self.now

    def deliver(self, source, target):
        sender, receiver = self.stores[source], self.stores[target]
        keys, _ = sender.missing_updates(receiver.context)
        for _, message in sender.encode_messages(keys, 10**6):
            receiver.join(receiver.decode(message))

    def add(self, index, value, ttl=None):
        cache = self.caches[index]
        if cache.get("k") is None:
            stored = [value, next(self._tokens).to_bytes(8)] if type(value) is int else value
            cache.add("k", stored, ttl, cache.next_add_stamp("k"))

    def converged_value(self, key="k", after=0):
        """Deliver everything, let `after` seconds pass, and return the value that all agree on."""
        for seconds in (after, 0):
            for pair in ((0, 1), (1, 2), (2, 0), (2, 1)):
                self.deliver(*pair)
            self.now += seconds * SECOND
            for store in self.stores:
                store.expiries.hide()
                for expired in list(store.queues.newly_expired):
                    CacheEntries.repair(store, expired)
                    store.expiries.hide()
                    store.drop_expired(expired, include_unstable=True)
                store.check()
        (value,) = {cache.get(key) for cache in self.caches}
        return value


def histories(*calls):
    replica = st.integers(0, 2)
    return st.lists(st.tuples(st.sampled_from([*calls, "deliver"]), replica, replica), max_size=25)


@given(histories("set", "delete", "add", "touch"))
def test_latest_set_or_delete_decides_the_value(history):
    replicas = Replicas()
    latest, later_adds = None, []
    for number, (call, index, other) in enumerate(history):
        cache, value = replicas.caches[index], bytes([number])
        if call == "set":
            cache.put("k", value, 100)
            latest, later_adds = value, []
        elif call == "delete":
            cache.delete("k")
            latest, later_adds = None, []
        elif call == "add" and cache.get("k") is None:
            replicas.add(index, value, 100)
            later_adds.append(value)
        elif call == "touch":
            cache.touch("k", 200)
        elif call == "deliver":
            replicas.deliver(index, other)
    assert replicas.converged_value() == (latest or next(iter(later_adds), None))


@given(histories("count", "touch"))
def test_no_increment_is_lost_to_an_add_or_a_touch(history):
    replicas, total = Replicas(), 0
    for call, index, other in [("count", 0, 0), *history]:
        if call == "count":
            replicas.add(index, 0, 100)
            replicas.caches[index].increase("k", 1)
            total += 1
        elif call == "touch":
            replicas.caches[index].touch("k", 200)
        else:
            replicas.deliver(index, other)
    assert replicas.converged_value() == total


def test_increment_that_a_touch_has_not_seen_outlives_the_old_deadline():
    replicas = Replicas()
    a, b, c = replicas.caches
    replicas.add(0, 0, 10)
    replicas.converged_value()
    b.increase("k", 1)
    replicas.converged_value()
    b.increase("k", 10)
    c.increase("k", 100)
    a.touch("k", 1000)
    assert replicas.converged_value(after=20) == 111
    assert replicas.converged_value(after=1000) is None
    assert not any(store.entries for store in replicas.stores)


def test_touched_value_does_not_return_when_a_newer_value_expires():
    replicas = Replicas()
    a, b, _ = replicas.caches
    a.put("k", b"old", 10)
    replicas.converged_value()
    a.put("k", b"new", 10)
    b.touch("k", None)
    assert replicas.converged_value() == b"new"
    assert replicas.converged_value(after=20) is None


def test_add_after_an_expired_add_does_not_undo_a_set():
    replicas = Replicas()
    replicas.caches[0].put("k", b"set", None)
    replicas.add(1, b"first", 1)
    replicas.now += 2 * SECOND
    replicas.add(1, b"second", 1)
    assert replicas.converged_value() == replicas.converged_value(after=5) == b"set"


def test_deleted_django_session_wins_against_a_later_concurrent_save():
    replicas, key = Replicas(), ":1:django.contrib.sessions.cacheabc"
    a, b, _ = replicas.caches
    a.delete(key)
    b.put(key, b"ann", 100)
    assert replicas.converged_value(key) is None


def test_add_after_a_delete_works_in_a_batch():
    replicas = Replicas()
    with replicas.stores[0].batch():
        replicas.caches[0].delete("k")
        replicas.add(0, b"value")
    assert replicas.converged_value() == b"value"


def test_add_in_a_batch_loses_to_an_earlier_put():
    replicas = Replicas()
    replicas.caches[0].put("k", b"put", None)
    with replicas.stores[1].batch():
        replicas.add(1, b"added")
        replicas.caches[1].put("other", b"later", None)
    assert replicas.converged_value() == b"put"


@pytest.mark.parametrize("name", ["settings", "cachelib_options", "django cache"])
def test_one_of_two_concurrent_batches_wins_whatever_the_name_of_the_map(name):
    replicas = Replicas()
    a, b, _ = replicas.stores
    first, second = a.open(name, LWWMap), b.open(name, LWWMap)
    with a.batch(), b.batch():
        first["x"], second["x"], second["y"], first["y"] = "abba"
    replicas.deliver(1, 0)
    assert dict(first) == {"x": "a", "y": "a"}


def test_map_is_a_cache_only_if_a_whole_word_of_its_name_matches():
    names = ["cachelib", "cachelib pages", "cachelib_options", "django caches", "agent cachelib 1"]
    caches = [name for name in names if section(b"", name, LWWMap).startswith(CACHE_PREFIXES)]
    assert caches == ["cachelib", "cachelib pages", "agent cachelib 1"]
