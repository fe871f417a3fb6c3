"""A real clock advances within an operation, so a write can expire between two of its readings.

The simulator cannot find such bugs, because its clock stands still within a step.
"""

from itertools import count

import pytest

from coterie.crdt import HybridClock, LWWMap, ORMap, Store
from coterie.gossip.caches.entries import CacheEntries

SECOND = 10**9
START = 1_893_456_000 * SECOND
TTL = 30


def results_of(prepare):
    """Return the distinct results of a read, if the TTL ends after any of its clock readings.

    `prepare` fills a store, and returns the function that reads.
    """
    results = []
    for readings in count():
        times = [START]
        clock = HybridClock(lambda times=times: times.pop(0) if len(times) > 1 else times[0])
        read = prepare(Store("a", clock))
        times[:] = [START] * readings + [START + (TTL + 1) * SECOND]
        if (result := read()) not in results:
            results.append(result)
        if len(times) > 1:
            # The read has ended before the TTL.
            break
    return results


def test_search_of_the_values_finds_the_lasting_entry():
    def prepare(store):
        table = store.open("table", LWWMap)
        table.put("session", "short", ttl=TTL)
        table["theme"] = "dark"
        return lambda: "dark" in table.values()

    assert results_of(prepare) == [True]


@pytest.mark.parametrize(
    ("write", "value"),
    [
        (lambda tree: tree.register("key").set("text", ttl=TTL), "text"),
        (lambda tree: tree.set("key").add("element", ttl=TTL), {"element"}),
        (lambda tree: tree.map("key").register("inner").set(1, ttl=TTL), {"inner": 1}),
    ],
    ids=["register", "set", "map"],
)
def test_nested_value_is_whole_or_missing(write, value):
    def prepare(store):
        write(tree := store.open("tree", ORMap))
        return tree

    assert results_of(lambda store: prepare(store).__copy__) == [{}, {"key": value}]

    def prepare_lookup(store):
        tree = prepare(store)
        return lambda: tree.get("key", "missing")

    assert results_of(prepare_lookup) == ["missing", value]


def test_cached_integer_has_its_increments_or_is_missing():
    def prepare(store):
        cache = CacheEntries(store, "cache")
        cache.put("hits", [0, b"8 bytes."], TTL)
        cache.increase("hits", 57)
        return lambda: cache.get("hits")

    assert results_of(prepare) == [None, 57]


def test_cache_never_reports_a_negative_ttl():
    def prepare(store):
        cache = CacheEntries(store, "cache")
        cache.put("page", b"text", TTL)
        return lambda: cache.ttl("page")

    assert results_of(prepare) == [0, TTL]
