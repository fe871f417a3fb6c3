"""Operations on a whole cache run in slices, between which other threads can use the node."""

import time
from types import SimpleNamespace

import pytest

from coterie.adapters import dispatch, shared_values
from coterie.adapters.operations import sharded_cache
from coterie.adapters.shared_values import SharedValues
from coterie.crdt.store.store import DROP_SLICE_LEAVES, MAX_ATOMIC_DROP_LEAVES
from coterie.node.caches import replicated_cache
from coterie.node.concurrency import node_lock

KEYS = [f"key {number:04}" for number in range(2_000)]


@pytest.fixture
def cache(node):
    values = SharedValues("cachelib large", size=0)
    values.put_many(dict.fromkeys(KEYS, 1), 600)
    yield values
    values.clear()


def record_pauses(monkeypatch, node, measure):
    """Return a list that gets the result of `measure` in each pause between two slices."""
    results = []

    def sleep(seconds):
        if seconds != node_lock.SLICE_PAUSE_SECONDS:
            time.sleep(seconds)
        elif not node._lock.held_by_caller:
            results.append(measure())

    monkeypatch.setattr(node_lock, "time", SimpleNamespace(sleep=sleep))
    return results


def test_clear_pauses_after_each_slice(node, cache, monkeypatch):
    sizes = record_pauses(monkeypatch, node, lambda: len(node.map("cachelib large")))
    cache.clear()
    assert sizes == [*range(MAX_ATOMIC_DROP_LEAVES, len(KEYS), DROP_SLICE_LEAVES)][::-1]
    assert not cache.keys("*")


@pytest.mark.parametrize(("pattern", "expected"), [("*", KEYS), ("*7", KEYS[7::10]), ("x", [])])
def test_keys_pauses_after_each_slice(node, cache, monkeypatch, pattern, expected):
    monkeypatch.setattr(replicated_cache, "KEYS_PER_SLICE", 300)
    node.map("cachelib large").put(b"key 0007", b"a key of another type")
    pauses = record_pauses(monkeypatch, node, lambda: None)
    assert cache.keys(pattern) == expected
    assert len(pauses) == len(KEYS) // 300


def test_keys_tolerates_deletes_between_slices(node, cache, monkeypatch):
    record_pauses(monkeypatch, node, lambda: cache.delete_many([KEYS[0], KEYS[1001]]))
    assert cache.keys("*") == KEYS[:1001] + KEYS[1002:]


def test_sharded_keys_are_sorted_in_slices(node, monkeypatch):
    values = SharedValues("cachelib large shards", sharded=True)
    values.put_many(dict.fromkeys(KEYS[:25], 1), 600)
    runs, merge = [], sharded_cache.merge
    monkeypatch.setattr(sharded_cache, "KEYS_PER_SLICE", 10)
    monkeypatch.setattr(sharded_cache, "merge", lambda *each: runs.extend(each) or merge(*each))
    assert values.keys("*") == KEYS[:25]
    assert [*map(len, runs)] == [10, 10, 5]


def test_long_list_of_deletes_is_split_into_requests(cache, monkeypatch):
    sizes, run = [], dispatch.run

    def record(*arguments, **options):
        sizes.append(len(arguments[-1]))
        return run(*arguments, **options)

    monkeypatch.setattr(dispatch, "run", record)
    assert cache.delete_many([*KEYS[1:], "missing", KEYS[1]]) == len(KEYS) - 1
    assert max(sizes) == shared_values.MAX_DELETES_PER_REQUEST
    assert cache.keys("*") == KEYS[:1]
