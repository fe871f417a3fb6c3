"""A node evicts cached values to make room, spares what is in use, and never evicts sessions."""

import hashlib
import os
import pickle
import random
from collections import OrderedDict
from contextlib import ExitStack, suppress
from functools import partial
from importlib import import_module

import pytest

from coterie import BlockingNode, Config
from coterie.adapters import dispatch, shared_values
from coterie.adapters.cachelib import CoterieCache
from coterie.adapters.operations import OPERATIONS
from coterie.adapters.shared_node import _Shared
from coterie.crdt.core import values
from coterie.crdt.core.errors import StoreFull
from coterie.node import internal_api
from coterie.node.threaded.base import run_in_node_thread
from tests.node.sharded_cluster import cluster
from tests.node.threaded_nodes import change_settings
from tests.waiting import until

LIMIT = 400_000
PAGE = os.urandom(10_000)


@pytest.fixture
def serve(monkeypatch):
    """Make the adapters use a given node."""

    def serve(node):
        monkeypatch.setattr(_Shared, "agent", None)
        for attribute in ("node", "started", "ready"):
            monkeypatch.setattr(_Shared, attribute, node)
        return node

    return serve


@pytest.fixture
def start(serve):
    with ExitStack() as stack:
        yield lambda **settings: serve(
            stack.enter_context(BlockingNode(Config(bind="127.0.0.1:0", **settings)))
        )


def ask(node, function):
    return internal_api.call_locked(node, partial(function, node._node))


def statistics(node):
    return {each.name: each for each in ask(node, internal_api.cache_statistics)}


def used(node, kind="memory"):
    return ask(node, internal_api.usage)[kind]


def fill(cache, count, value=PAGE):
    for number in range(count):
        cache.set(f"page-{number}", value, 600)


def log_in(count, size=5000):
    for number in range(count):
        assert OPERATIONS["sessions.save"]("logins", f"{number}", bytes(size), 600, None)


def write_batches(node):
    for number in range(10):
        with node.batch():
            for part in range(4):
                node.map("own").put(f"{number} {part}", bytes(5000))


@pytest.mark.parametrize("sharded", [False, True])
@pytest.mark.parametrize(
    "write",
    [
        lambda _: log_in(40),
        lambda node: [node.map("own").put(f"{n}", bytes(5000)) for n in range(40)],
        lambda node: [node.sharded("own").put(f"{n}", bytes(5000)) for n in range(40)],
        write_batches,
    ],
    ids=["sessions", "map", "sharded map", "batch"],
)
def test_every_write_evicts_cached_values_instead_of_failing(start, write, sharded):
    node = start(memory_limit=LIMIT)
    cache = CoterieCache("pages", sharded=sharded)
    fill(cache, 100)
    write(node)
    until(lambda: used(node) <= LIMIT)
    assert 12 <= statistics(node)["cachelib pages"].entries <= 20
    assert cache.get("page-99") == PAGE


def test_largest_cache_is_evicted_first(start):
    node = start(memory_limit=LIMIT)
    fill(CoterieCache("small"), 5)
    fill(CoterieCache("large"), 100)
    log_in(30)
    assert statistics(node)["cachelib small"].entries == 5


@pytest.mark.parametrize("protect", ["wait", "wait in one worker", "undeclared"])
def test_protected_cache_is_never_evicted_and_a_full_node_rejects(start, protect):
    node = start(memory_limit=LIMIT)
    if protect == "undeclared":
        calls = [("put", f"page-{number}", pickle.dumps(PAGE), 600) for number in range(20)]
        OPERATIONS["cache"]("cachelib kept", 100, 3, False, "nothing", calls)
    else:
        fill(CoterieCache("kept", wait=True), 20)
    if protect == "wait in one worker":
        CoterieCache("kept").set("other", 1)
    fill(CoterieCache("pages"), 50)
    with pytest.raises(StoreFull):
        log_in(100)
    assert statistics(node)["cachelib pages"].entries == 0
    assert len(CoterieCache("kept")._values.keys("page*")) == 20


def hash_key(key, prefix, version):
    return hashlib.sha256(f"{prefix}{version}{key}".encode()).hexdigest()


@pytest.mark.parametrize(
    "params",
    [
        {"KEY_PREFIX": "shop", "VERSION": 7},
        {"KEY_FUNCTION": hash_key},
        {"KEY_FUNCTION": hash_key, "OPTIONS": {"SHARDED": True}},
    ],
)
def test_django_sessions_outlast_the_values_of_their_cache(site, start, params):
    from coterie.adapters.django import CoterieCache as DjangoCache

    node = start(memory_limit=LIMIT)
    cache = DjangoCache("", params)
    prefix = import_module("django.contrib.sessions.backends.cache").KEY_PREFIX
    keys = [f"{prefix}{number:032}" for number in range(10)]
    for key in keys:
        cache.set(key, {"user": key}, 600)
    fill(cache, 150, {"page": PAGE})
    assert statistics(node)["django cache"].evictions > 100
    assert cache.get("page-149") == {"page": PAGE}
    assert [cache.get(key) for key in keys] == [{"user": key} for key in keys]


@pytest.mark.parametrize("sharded", [False, True])
def test_first_write_after_a_restart_evicts_the_oldest_values(start, tmp_path, sharded):
    node = start(data_dir=tmp_path)
    fill(CoterieCache("pages", sharded=sharded, threshold=500), 40)
    before = statistics(node)
    node.close()
    node = start(data_dir=tmp_path, memory_limit=LIMIT + 80_000)
    assert statistics(node) == before
    log_in(20)
    cache = CoterieCache("pages", sharded=sharded)
    until(lambda: not cache.has("page-0"))
    assert cache.has("page-39")


def test_members_that_only_replicate_a_cache_share_its_eviction(serve):
    with cluster("abc") as nodes:
        serve(nodes[0])
        fill(CoterieCache("pages", wait=False), 80)
        until(lambda: all(len(node.map("cachelib pages")) == 80 for node in nodes))
        for node in nodes[1:]:
            change_settings(node, memory_limit=LIMIT)
        serve(nodes[1])
        log_in(10)
        until(lambda: all(used(node) <= LIMIT for node in nodes))
        assert len(nodes[0].map("cachelib pages")) >= 28


@pytest.mark.parametrize("size", [100, 10_000])
def test_full_disk_keeps_most_of_the_cache(start, tmp_path, size):
    node = start(data_dir=tmp_path, disk_limit=LIMIT)
    cache, fitting = CoterieCache("pages", threshold=0), LIMIT // (size + 200)
    for number in range(3 * fitting):
        cache.set(f"page-{number}", PAGE[:size], 600)
        if number % (fitting // 20) == 0:
            internal_api.block_for_commit(node)
    log_in(20, size=500)
    assert used(node, "disk") < 1.1 * LIMIT
    assert statistics(node)["cachelib pages"].entries > fitting / 2


def test_records_that_shrink_free_their_pages(start, tmp_path):
    """An evicted entry shrinks to a tombstone, which stays as long as a member is absent."""
    node = start(data_dir=tmp_path, disk_limit=2 * LIMIT)
    for value in (PAGE[:3000], b""):
        for number in range(100):
            node.map("own").put(f"{number}", value)
        internal_api.block_for_commit(node)
    assert used(node, "disk") < LIMIT / 4


def test_limit_in_bytes_evicts_and_refuses(start):
    node = start()
    cache = CoterieCache("pages", max_bytes=55_000)
    fill(cache, 20)
    with pytest.raises(ValueError, match="larger than 54985"):
        cache.set("page-19", bytes(60_000))
    with pytest.raises(ValueError, match="must not be larger"):
        cache.set("long key" * 50, bytes(54_900))
    assert sorted(node.map("cachelib pages")) == [f"page-{number}" for number in range(15, 20)]
    assert 50_000 < statistics(node)["cachelib pages"].bytes <= 55_000


@pytest.mark.parametrize(("max_bytes", "limit"), [(0, None), ("0", None), (5e6, 5_000_000)])
def test_limit_in_bytes_takes_the_same_numbers_as_the_limit_in_entries(start, max_bytes, limit):
    node = start()
    fill(CoterieCache("pages", max_bytes=max_bytes), 1)
    assert statistics(node)["cachelib pages"].max_bytes == limit


def test_oversized_value_is_refused_in_the_worker(start, monkeypatch):
    start()
    cache = CoterieCache("pages")
    monkeypatch.delattr(dispatch, "run")
    assert shared_values.MAX_VALUE_BYTES == values.MAX_VALUE_BYTES
    with pytest.raises(ValueError, match="must not be larger"):
        cache.set("export", bytes(values.MAX_VALUE_BYTES))


def test_value_beyond_the_memory_limit_evicts_nothing(start):
    node = start(memory_limit=LIMIT)
    cache = CoterieCache("pages")
    fill(cache, 10)
    with pytest.raises(StoreFull):
        cache.set("export", bytes(LIMIT + 1))
    assert len(node.map("cachelib pages")) == 10


@pytest.mark.parametrize("use", ["get", "has", "touch"])
def test_entry_in_use_is_not_evicted(start, use):
    start()
    cache = shared_values.SharedValues("cachelib pages", 30)
    cache.put("cart", "tea", 600)
    for number in range(100):
        cache.put(f"page-{number}", "text", 600)
        assert getattr(cache, use)("cart", *[600] * (use == "touch"))


def test_counter_in_use_is_not_evicted(start):
    start()
    cache = CoterieCache("pages", threshold=30)
    for number in range(1, 100):
        assert cache.inc("attempts") == number
        cache.set(f"page-{number}", "text")


def test_read_on_another_member_spares_an_entry_without_a_write_or_an_event(serve):
    with cluster("ab") as (a, b):
        serve(a)
        cache = CoterieCache("pages", threshold=30)
        fill(cache, 30, "text")
        until(lambda: len(b.map("cachelib pages")) == 30)
        usage = internal_api.runtime_of(a).cache_tracker.open("cachelib pages")
        oldest = partial(internal_api.call_locked, a, partial(usage.oldest, None, (), 1))
        first, dot = oldest(), internal_api.latest_local_dot(serve(b))
        assert cache.get("page-0") == "text"
        until(lambda: oldest() != first)
        assert internal_api.latest_local_dot(b) == dot
        assert ask(serve(a), internal_api.topics) == (set(), set())
        cache.set("new", "text")
        assert cache.get_many("page-0", "page-1") == ["text", None]


def test_reads_of_a_cache_that_is_far_from_its_limit_are_not_reported(serve, monkeypatch):
    with cluster("ab") as (a, _):
        reported = []
        reports = internal_api.runtime_of(serve(a)).cache_tracker._reports
        monkeypatch.setattr(reports, "add", reported.append)
        cache = CoterieCache("pages", threshold=100)
        for count, expected in (49, 0), (50, 1):
            fill(cache, count, "text")
            assert cache.get("page-0") == "text"
            assert len(reported) == expected


def test_hit_rate_is_close_to_that_of_an_exact_lru(start):
    start()
    size, exact, exact_hits, hits = 100, OrderedDict(), 0, 0
    cache = CoterieCache("pages", threshold=size)
    weights = [1 / rank for rank in range(1, 10 * size + 1)]
    for key in map(str, random.Random(1).choices(range(10 * size), weights, k=4000)):
        exact_hits += exact.pop(key, False)
        exact[key] = True
        if len(exact) > size:
            exact.popitem(last=False)
        if cache.get(key):
            hits += 1
        else:
            cache.set(key, "text")
    assert hits > exact_hits - 0.02 * 4000


@pytest.mark.parametrize("options", [{}, {"wait": True}, {"sharded": True}])
def test_statistics_count_reads_but_not_the_checks_of_writes(start, options):
    node = start()
    cache = CoterieCache("pages", **options)
    cache.set_many({"small": "a", "large": PAGE, "gone": PAGE * 2})
    cache.add("small", "b")
    cache.delete("gone")
    cache.get_many("small", "large", "gone")
    found = statistics(node)["cachelib pages"]
    assert (found.entries, found.hits, found.misses, found.evictions) == (2, 2, 1, 0)
    keys = run_in_node_thread(node, lambda: largest_keys(node))
    assert [key for key, _ in keys] == ["large", "small"]
    assert sum(size for _, size in keys) == found.bytes
    cache.clear()
    assert statistics(node)["cachelib pages"].bytes == 0


async def largest_keys(node):
    return await internal_api.largest_cache_keys(node._node, "cachelib pages", 5)


def test_rolled_back_batch_leaves_the_statistics_unchanged(start):
    node = start()
    cache = CoterieCache("pages", threshold=3)
    fill(cache, 3)
    with suppress(ZeroDivisionError), node.batch():
        cache.set("new", "text")
        raise ZeroDivisionError
    assert statistics(node)["cachelib pages"].entries == 3
    assert statistics(node)["cachelib pages"].bytes > 3 * len(PAGE)


def test_pages_never_evict_sessions_at_the_default_limit(site, start):
    from coterie.adapters.django import CoterieCache as DjangoCache

    start()
    cache = DjangoCache("", {})
    key = f"django.contrib.sessions.cache{0:032}"
    cache.set(key, {"user": "ann"}, 600)
    cache.set_many({f"page-{number}": "text" for number in range(12_000)}, 600)
    assert cache.get("page-0") is None
    assert cache.get(key) == {"user": "ann"}
