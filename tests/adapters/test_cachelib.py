"""The cachelib backend behaves like the built-in backends and works with Flask-Session."""

from datetime import timedelta
from functools import partial
from threading import Thread

import pytest
from cachelib.simple import SimpleCache
from flask import Flask, session
from flask_session import Session

from coterie import BlockingNode
from coterie.adapters import use
from coterie.adapters.cachelib import CoterieCache
from coterie.node.caches import replicated_cache
from tests.node.trio_nodes import config

pytestmark = pytest.mark.usefixtures("node")


@pytest.fixture(params=[CoterieCache, SimpleCache, "in the agent", "in the agent, signed"])
def cache(request):
    """Yield each coterie backend and cachelib's own, which serves as the reference."""
    make = request.param
    if isinstance(make, str):
        agent = request.getfixturevalue("running").http
        make = partial(CoterieCache, agent=agent, secret="shh" if "signed" in make else None)
    made = make(default_timeout=60)
    yield made
    made.clear()


def test_values_are_set_added_and_deleted(cache):
    assert cache.get("a") is None
    assert cache.set("a", {"b": [1, (2, 3)]})
    assert cache.get("a") == {"b": [1, (2, 3)]}
    assert not cache.add("a", 1)
    assert cache.add("b", None)
    assert cache.has("b")
    assert cache.delete("a")
    assert not cache.delete("a")
    assert not cache.has("a")
    assert cache.clear()
    assert not cache.has("b")


def test_bulk_operations(cache):
    mapping = {"a": 1, "b": "two", "c": None}
    assert cache.set_many(mapping, timeout=timedelta(minutes=1)) == ["a", "b", "c"]
    assert cache.get_many("a", "b", "absent") == [1, "two", None]
    assert cache.get_dict("a", "b") == {"a": 1, "b": "two"}
    assert cache.delete_many("a", "absent") == ["a", "absent"]
    assert not cache.has("a")


def test_bulk_operations_use_the_methods_of_a_subclass():
    class TenantCache(CoterieCache):
        def set(self, key, value, timeout=None):
            return super().set(f"ann:{key}", value, timeout)

        def get(self, key):
            return super().get(f"ann:{key}")

        def delete(self, key):
            return super().delete(f"ann:{key}")

    tenant, plain = TenantCache(), CoterieCache()
    assert tenant.set_many({"a": 1, "b": 2}) == ["a", "b"]
    assert tenant.delete_many("b") == ["b"]
    assert tenant.get_dict("a", "b") == {"a": 1, "b": None}
    assert plain.get_many("a", "ann:a", "ann:b") == [None, 1, None]


def test_bulk_operations_skip_the_methods_that_a_subclass_has_only_inherited(monkeypatch):
    cache = type("Subclass", (CoterieCache,), {})()
    for method in ("get", "put", "delete"):
        monkeypatch.setattr(cache._values, method, None)
    cache.set_many({"a": 1, "b": 2})
    cache.delete_many("b")
    assert cache.get_many("a", "b") == [1, None]


def test_counters_start_at_zero(cache):
    assert cache.inc("n") == 1
    assert cache.inc("n", 10) == 11
    assert cache.dec("n", 5) == cache.get("n") == 6
    assert cache.dec("m") == -1


def test_increments_from_threads_are_not_lost(cache):
    threads = [Thread(target=lambda: [cache.inc("n") for _ in range(50)]) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert cache.get("n") == 200


def test_timeouts_names_and_threshold_are_honored(node):
    one, two = CoterieCache("one", default_timeout=0), CoterieCache("two", threshold=3)
    ends = node.map("cachelib one")
    one.set("ever", 1)
    one.set("a while", 2, timeout=30)
    one.set("over", 3, timeout=-1)
    for short in (0.5, timedelta(seconds=0.5)):
        one.set("short", 4, timeout=short)
        assert 0 < ends.ends_at("short") - ends.clock.time() / 1e9 <= 0.6
    assert ends.ends_at("ever") is None
    assert 29 < ends.ends_at("a while") - ends.clock.time() / 1e9 <= 30.1
    assert not one.has("over")
    assert not two.has("ever")
    two.set_many(dict.fromkeys("abcd", 1))
    assert [key for key in "abcd" if two.has(key)] == ["b", "c", "d"]


@pytest.mark.parametrize("method", ["set", "add", "inc", "dec"])
def test_every_way_to_create_an_entry_obeys_the_threshold(node, method):
    cache = CoterieCache(method, threshold=10)
    for number in range(50):
        getattr(cache, method)(f"{number}", 1)
    assert 7 <= len(node.map(f"cachelib {method}")) <= 10
    assert len(node.map(f"cachelib {method} (added)")) <= 10


def test_large_cache_evicts_a_few_of_the_oldest_entries_at_a_time(node):
    cache, entries = CoterieCache("large", threshold=1500), node.map("cachelib large")
    for number in range(3500):
        cache.set(f"{number}", "data")
        if number % 1000 == 400:
            cache.set("0", "rewritten")
        assert min(number, 1450) < len(entries) <= 1500
    assert sorted(map(int, entries)) == [0, *range(3501 - len(entries), 3500)]


def test_cache_that_another_process_filled_evicts_old_entries_without_a_scan(node):
    entries = node.map("cachelib filled")
    entries.update({f"{number:04}": b"" for number in reversed(range(5000))})
    CoterieCache("filled", threshold=5000).set("new", "data")
    evicted = [number for number in range(5000) if f"{number:04}" not in entries]
    assert evicted == [*range(4990, 5000)]


def test_writes_wait_for_replication_only_when_configured(monkeypatch):
    passed = []
    monkeypatch.setattr(
        "coterie.node.internal_api.block_for_acks",
        lambda _node, dots, *_, commit: passed.extend([commit] if dots else []),
    )
    for cache, each in ((CoterieCache("waits", wait=True), 1), (CoterieCache("does not"), 0)):
        for write, *arguments in (
            ("set", "a", 1), ("add", "b", 1), ("inc", "a"), ("dec", "new"), ("delete", "a"),
            ("clear",),
        ):  # fmt: skip
            passed.clear()
            getattr(cache, write)(*arguments)
            assert passed == [True] * each


def test_flask_session_stores_sessions_in_cache():
    app = Flask(__name__)
    app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=CoterieCache("sessions"))
    Session(app)

    @app.get("/")
    def visit():
        session["visits"] = session.get("visits", 0) + 1
        return {"visits": session["visits"]}

    @app.get("/leave")
    def leave():
        session.clear()
        return {}

    ann, bob = app.test_client(), app.test_client()
    assert [ann.get("/").json["visits"] for _ in range(3)] == [1, 2, 3]
    assert bob.get("/").json == {"visits": 1}
    ann.get("/leave")
    assert ann.get("/").json == {"visits": 1}


def test_counters_created_concurrently_are_summed(node):
    """Each process creates the counter before it receives the other's write."""
    with BlockingNode(config("other", join=[str(node.address)])) as other:
        node.sync(acks=2, timeout=20)
        ours, theirs = CoterieCache("begun"), CoterieCache("begun")
        # The batch holds back replication until the end of the block.
        with other.batch():
            assert ours.inc("visits", 3) == 3
            use(other)
            assert theirs.inc("visits", 4) == 4
        node.sync(acks=2, timeout=20)
        other.sync(acks=2, timeout=20)
        assert theirs.get("visits") == 7
        use(node)
        assert ours.get("visits") == 7


def test_override_may_call_its_bulk_method():
    class Copies:
        def get(self, key):
            return self.get_many(key, f"copy {key}")

        def set(self, key, value, timeout=None):
            return super().set_many({key: value, f"copy {key}": value}, timeout)

    class Cache(Copies, CoterieCache):
        def delete(self, key):
            return super().delete_many(key, f"copy {key}")

    cache = Cache("copies")
    cache.set_many({"a": 1, "b": 2})
    cache.delete_many("b")
    assert cache.get_many("a", "b") == [[1, 1], [None, None]]
    assert sorted(cache.keys()) == ["a", "copy a"]


def test_bulk_call_inside_an_override_keeps_the_tenant():
    class Cache(CoterieCache):
        def set(self, key, value, timeout=None):
            if isinstance(value, dict):
                self.set_many({f"{key}/{name}": part for name, part in value.items()})
            return super().set(f"ann {key}", value, timeout)

    cache = Cache("parts")
    cache.set("a", {"b": {"c": 1}})
    assert sorted(cache.keys()) == ["ann a", "ann a/b", "ann a/b/c"]


def test_override_may_always_pass_other_keys_to_its_bulk_method():
    class Cache(CoterieCache):
        def get(self, key):
            return self.get_many(str(hash(key)))[0]

        def delete(self, key):
            super().delete(key)
            self.delete_many(f"tag {key}", f"{key} size")

    cache = Cache("derived")
    cache.set_many(dict.fromkeys(["a", "tag a", "a size", "tag tag a"], 1))
    cache.delete("a")
    assert cache.keys() == ["tag tag a"]
    cache.set(str(hash("b")), 2)
    assert cache.get("b") == 2


def test_override_deletes_a_tree_of_numbered_keys():
    class Cache(CoterieCache):
        def delete(self, key):
            self.delete_many(*self.get(key))
            return super().delete(key)

    cache = Cache("tree")
    keys = ["book" + "/1" * depth for depth in range(5)]
    cache.set_many({key: keys[depth + 1 : depth + 2] for depth, key in enumerate(keys)})
    cache.delete("book")
    assert cache.keys() == []


@pytest.mark.parametrize(("threshold", "is_kept"), [(None, True), (20, False)])
def test_sessions_are_evicted_only_for_an_explicit_threshold(monkeypatch, threshold, is_kept):
    monkeypatch.setattr(replicated_cache, "DEFAULT_MAX_ENTRIES", 20)
    cache = CoterieCache(f"sessions {threshold}", threshold=threshold)
    cache.set("session:ann", "logged in")
    for number in range(100):
        cache.set(f"session:{number}", "anonymous")
    for number in range(100):
        cache.set(f"page {number}", "text")
    assert cache.has("session:ann") is is_kept
    assert not cache.has("page 0")
