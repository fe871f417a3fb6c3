"""The Django cache backend behaves like Django's built-in backends."""

import asyncio
import pickle
import time
import warnings
from datetime import date
from threading import Thread

import pytest

from coterie import BlockingNode
from coterie.adapters import use
from coterie.adapters.shared_values import SharedValues
from coterie.crdt.core import expiry
from tests.node.trio_nodes import config
from tests.waiting import until

pytestmark = pytest.mark.usefixtures("node", "site")


@pytest.fixture
def make(node, site):
    """Return a factory that builds a cache from `CACHES`-style settings."""

    def make(location="", **settings):
        from coterie.adapters.django import CoterieCache

        return CoterieCache(location, settings)

    yield make
    make().clear()


@pytest.fixture
def here(make):
    return make()


@pytest.fixture(params=["here", "in the agent"])
def cache(request, make):
    """Yield an in-process cache and an agent cache, which must behave identically."""
    if request.param == "here":
        yield make()
    else:
        made = make(OPTIONS={"AGENT": request.getfixturevalue("running").http})
        yield made
        made.clear()


@pytest.fixture
def clock(node, monkeypatch):
    """Return a one-element list that holds the offset of the node's wall clock in seconds."""
    ahead, wall = [0.0], time.time_ns
    peer = node._runtime.peer
    monkeypatch.setattr(
        peer.store.clock, "_now", lambda: wall() + round(ahead[0] * 10**9), raising=False
    )
    return ahead


def test_site_uses_backend_as_default_cache(here):
    from django.core.cache import cache as default
    from django.core.cache import caches

    default.set("a", 1)
    assert type(caches["default"]) is type(here)
    assert here.get("a") == 1


@pytest.mark.parametrize("prefix", ["", "a"], ids=["sync", "async"])
def test_bulk_methods_use_the_methods_of_a_subclass(here, prefix):
    class TenantCache(type(here)):
        def set(self, key, *args, **kwargs):
            super().set(f"ann:{key}", *args, **kwargs)

        def get(self, key, *args, **kwargs):
            return super().get(f"ann:{key}", *args, **kwargs)

        def delete(self, key, *args, **kwargs):
            return super().delete(f"ann:{key}", *args, **kwargs)

    def call(method, argument):
        result = getattr(TenantCache("", {}), prefix + method)(argument, version=3)
        return asyncio.run(result) if prefix else result

    assert call("set_many", {"a": None, "b": 2}) == []
    call("delete_many", ["b"])
    assert call("get_many", ["a", "b"]) == {"a": None}
    assert here.get_many(["a", "ann:a", "ann:b"], version=3) == {"ann:a": None}


def test_subclass_that_also_overrides_a_bulk_method_changes_each_key_once(here):
    class TenantCache(type(here)):
        def get(self, key):
            return self.get_many([key]).get(f"ann:{key}")

        def get_many(self, keys):
            return super().get_many([f"ann:{key}" for key in keys])

    here.set("ann:a", 1)
    assert TenantCache("", {}).get("a") == 1


def test_bulk_methods_skip_the_methods_that_a_subclass_has_only_inherited(here, monkeypatch):
    cache = type("Subclass", (type(here),), {})("", {})
    for method in ("get", "put", "delete"):
        monkeypatch.setattr(cache._values, method, None)
    cache.set_many({"a": 1, "b": 2})
    cache.delete_many(["b"])
    assert cache.get_many(["a", "b"]) == {"a": 1}


def test_get_returns_equal_copies(cache):
    stuff = {
        "text": "text", "list": [1, 2, {"a": (3, 4)}], "date": date(2030, 1, 1), "none": None,
        "true": True, "float": 0.5, "big": 2**100, "bytes": b"\x80 not text", "é": "ünicode",
    }  # fmt: skip
    for key, value in stuff.items():
        cache.set("stuff", value)
        assert cache.get("stuff") == value, key
        assert type(cache.get("stuff")) is type(value)
    cache.set_many(stuff)
    assert cache.get_many([*stuff, "absent"]) == stuff
    assert cache.get("list") is not cache.get("list")
    cache.delete_many(["list", "absent"])
    assert "list" not in cache


def test_missing_key_is_distinct_from_none(cache):
    assert cache.get("a") is None
    assert cache.get("a", "bang!") == "bang!"
    cache.set("a", None)
    assert cache.get("a", "bang!") is None
    assert cache.has_key("a")
    assert cache.get_or_set("a", "other") is None
    assert cache.get_or_set("b", lambda: 7) == 7


def test_add_touch_and_delete_report_whether_key_existed(cache):
    assert cache.add("a", 1) is True
    assert cache.add("a", 2) is False
    assert cache.get("a") == 1
    assert cache.touch("absent") is False
    assert cache.touch("a") is True
    assert cache.delete("a") is True
    assert cache.delete("a") is False


def test_incr_and_decr_update_numbers(cache):
    cache.set("a", 40)
    assert cache.incr("a") == 41
    assert cache.incr("a", 10) == 51
    assert cache.decr("a") == 50
    assert cache.incr("a", -5) == cache.get("a") == 45
    cache.set("a", 1.5)
    assert cache.incr("a") == cache.get("a") == 2.5
    cache.set("a", 1)
    assert cache.get("a") == 1
    for change in (cache.incr, cache.decr, cache.incr_version, cache.decr_version):
        with pytest.raises(ValueError, match="not found"):
            change("absent")


def test_wait_option_replicates_writes_before_returning(node, make, monkeypatch):
    with BlockingNode(config("b", join=[str(node.address)])) as other:
        until(lambda: node.converged() and other.converged() and len(other.members()) == 2)
        cache = make(OPTIONS={"WAIT": True})

        def elsewhere(key):
            use(other)
            try:
                return cache.get(key)
            finally:
                use(node)

        for number in range(5):
            cache.set("a", number)
            assert elsewhere("a") == number
            cache.incr("a")
            assert elsewhere("a") == number + 1
            cache.add("b", number)
            assert elsewhere("b") == number
            cache.touch("b", 0)
            assert elsewhere("b") is None
            cache.set_many({"a": 1, "b": 2})
            cache.delete("a")
            assert [elsewhere("a"), elsewhere("b")] == [None, 2]
            cache.clear()
            assert elsewhere("b") is None


def test_values_expire_after_their_timeout(here, clock):
    here.set("short", 1, 10)
    here.set("ever", 2, None)
    here.set("default", 3)
    here.set("over", 4, 0)
    here.set("long_over", 5, -5)
    here.set("touched", 6, 10)
    here.set("counted", 7, 10)
    here.touch("touched", 30)
    here.incr("counted")
    assert here.get_many(["short", "ever", "default", "over", "long_over"]) == {
        "short": 1, "ever": 2, "default": 3,
    }  # fmt: skip
    clock[0] += 11
    assert [key for key in ("short", "ever", "default", "touched", "counted") if key in here] == [
        "ever", "default", "touched",
    ]  # fmt: skip
    assert here.add("short", 7)
    clock[0] += 301
    assert [key for key in ("short", "ever", "default", "touched") if key in here] == ["ever"]
    here.set("a", 1)
    here.touch("a", 0)
    assert "a" not in here
    here.set("a", 1, expiry.MAX_TTL_SECONDS * 2)
    assert here.get("a") == 1


def test_versions_prefixes_and_locations_are_isolated(make):
    one, two, other = make(), make(VERSION=2), make(KEY_PREFIX="other")
    one.set("a", 1)
    two.set("a", 2)
    other.set("a", 3)
    assert [cache.get("a") for cache in (one, two, other, make("elsewhere"))] == [1, 2, 3, None]
    assert one.get("a", version=2) == 2
    assert one.incr_version("a", 5) == 6
    assert one.get("a") is None
    assert one.get("a", version=6) == 1
    assert one.decr_version("a", version=6) == 5
    make("elsewhere").set("a", 4)
    one.clear()
    assert [cache.get("a") for cache in (one, two, other, make("elsewhere"))] == [None] * 3 + [4]
    make("elsewhere").clear()


def test_full_cache_evicts_oldest_values(make):
    cache = make("small", OPTIONS={"MAX_ENTRIES": 30, "CULL_FREQUENCY": 3})
    for number in range(30):
        cache.set(f"key{number}", number)
    # Overwriting a key does not evict anything.
    cache.set("key0", "new")
    assert len(cache.keys("*")) == 30
    cache.set("one-more", 1)
    left = [number for number in range(30) if f"key{number}" in cache]
    assert left == [0, *range(11, 30)]
    all_at_once = make("small", OPTIONS={"MAX_ENTRIES": 21, "CULL_FREQUENCY": 0})
    all_at_once.set("last", 1)
    assert all_at_once.get_many(["last", "one-more", "key0"]) == {"last": 1}
    cache.clear()


def test_keys_invalid_for_memcached_warn_but_work(cache):
    for key in ("with space", "x" * 251):
        with pytest.warns(RuntimeWarning, match="memcached"):
            cache.set(key, 1)
        with warnings.catch_warnings(action="ignore"):
            assert cache.get(key) == 1


def test_unpicklable_value_leaves_cache_unchanged(cache):
    cache.set("a", 1)
    # The type and the wording of the error depend on the Python version.
    with pytest.raises((AttributeError, pickle.PicklingError), match=r"local object.*lambda"):
        cache.set("a", lambda: 1)
    assert cache.get("a") == 1


def test_strings_written_by_clients_are_never_unpickled(here, node):
    """The HTTP API can write strings, but not bytes."""
    node.map("django cache")[":1:a"] = "cos\nsystem\n(S'false'\ntR."
    assert here.get("a") == "cos\nsystem\n(S'false'\ntR."


def test_async_methods_match_sync_methods(cache):
    async def main():
        await cache.aset("a", 1)
        assert await cache.aincr("a") == 2
        assert await cache.aget_many(["a", "b"]) == {"a": 2}
        assert await cache.adelete("a")
        assert not await cache.ahas_key("a")

    asyncio.run(main())


def test_increments_from_threads_are_not_lost(cache):
    cache.set("hits", 0)
    threads = [Thread(target=lambda: [cache.incr("hits") for _ in range(50)]) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert cache.get("hits") == 200


def test_concurrent_increments_from_members_are_not_lost(node):
    with BlockingNode(config("b", join=[str(node.address)])) as other:
        until(lambda: node.converged() and other.converged())
        mine, theirs = (SharedValues("cachelib counts") for _ in range(2))
        mine.put("hits", 5, 60)
        node.sync(acks="all", timeout=20)
        for values, at in ((mine, node), (theirs, other)):
            use(at)
            for _ in range(10):
                values.increase("hits", 1)
        use(node)
        until(lambda: mine.get("hits") == 25)
        mine.put("hits", 1, 60)
        assert mine.get("hits") == 1
        assert not len(node.map("cachelib counts (added)"))


def test_concurrent_async_increments_all_count_and_keep_the_expiry(cache):
    async def main():
        await cache.aset("views", 0, None)
        # An increment that applied the default timeout would delete the key.
        cache.default_timeout = 0
        await asyncio.gather(*[cache.aincr("views", 2) for _ in range(20)], cache.adecr("views"))
        with pytest.raises(ValueError, match="not found"):
            await cache.aincr("missing")
        return await cache.aget("views")

    assert asyncio.run(main()) == 39


@pytest.mark.filterwarnings("ignore:Cache key will cause errors")
@pytest.mark.parametrize("sharded", [False, True])
def test_key_above_the_limit_is_a_miss(make, sharded):
    cache, key = make("long keys", OPTIONS={"SHARDED": sharded}), "k" * 5000
    assert cache.get(key, "missing") == "missing"
    assert not cache.has_key(key)
    assert not cache.touch(key)
    assert not cache.delete(key)
