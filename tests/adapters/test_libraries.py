"""The django-redis extensions, starsessions, `limits.aio` and Flask-Caching, in every storage."""

import asyncio
from uuid import uuid4

import limits
import pytest
from flask import Flask
from flask_caching import Cache

import coterie.adapters.limits  # noqa: F401
from coterie import BlockingNode, Config
from coterie.adapters import HostAgent, cachelib, use
from coterie.adapters.shared_node import _Shared
from coterie.adapters.starsessions import CoterieStore
from coterie.agent import attach
from coterie.cli.applications import find_socket
from tests.node.workers import clean_up


@pytest.fixture(scope="module", params=["embedded", "host agent"], autouse=True)
def config(request):
    config = Config.local(f"test-{uuid4()}")
    node = BlockingNode(config)
    if request.param == "embedded":
        use(node.start())
        attach(node)
    else:
        use(HostAgent(config))
        CoterieStore()
    yield config
    use(node)
    node.close()
    _Shared.node = None
    clean_up(config.application)


@pytest.fixture(params=["replicated", "sharded", "http"])
def cache(request, config, site):
    from coterie.adapters.django import CoterieCache

    agent = find_socket(config.application)
    options = {"replicated": {}, "sharded": {"SHARDED": True}, "http": {"AGENT": agent}}
    return CoterieCache(str(uuid4()), {"KEY_PREFIX": "a:[b]", "OPTIONS": options[request.param]})


def test_keys_and_delete_pattern_match_like_redis(cache):
    cache.set_many(dict.fromkeys(["page:1", "page:2", "page:*", "page:10", "user"], "x"))
    cache.set("page:3", "x", version=2)
    assert cache.keys("page:?") == ["page:*", "page:1", "page:2"]
    assert cache.keys("page:[^1*]") == ["page:2"]
    assert cache.keys("page:[!1]") == ["page:1"]
    assert cache.keys("page:[1-3]") == ["page:1", "page:2"]
    assert cache.keys(r"page:[1\-3]") == ["page:1"]
    assert cache.keys(r"page:\*") == ["page:*"]
    assert cache.delete_pattern("page:*", prefix="other") == 0
    assert cache.delete_pattern("page:*", itersize=10) == 4
    assert cache.keys("*") == ["user"]
    assert cache.keys("*", version=2) == ["page:3"]


def test_ttl_reports_missing_and_permanent_keys_like_django_redis(cache):
    cache.set("expiring", 1, 1000)
    cache.set("permanent", None, None)
    assert 970 < cache.ttl("expiring") <= 1000
    assert cache.ttl("permanent") is None
    assert cache.ttl("missing") == 0


def test_bulk_methods_tell_a_stored_none_from_a_missing_key(cache):
    assert cache.set_many({"a": None, "b": 2**70, 3: [3]}) == []
    assert cache.get_many(iter(["a", "b", 3, "missing"])) == {"a": None, "b": 2**70, 3: [3]}
    cache.delete_many(["a", 3, "missing"])
    assert cache.get_many(["a", "b", 3]) == {"b": 2**70}


@pytest.mark.parametrize("strategy", ["fixed-window", "sliding-window-counter"])
def test_async_limits_admit_exactly_the_rate_of_a_burst(strategy):
    storage = limits.storage.storage_from_string("async+coterie://")
    limiter, rate = limits.aio.strategies.STRATEGIES[strategy](storage), limits.parse("5/year")

    async def main():
        assert await storage.check()
        assert sum(await asyncio.gather(*[limiter.hit(rate, "ann") for _ in range(20)])) == 5
        assert (await limiter.get_window_stats(rate, "ann")).remaining == 0
        await limiter.clear(rate, "ann")
        assert await limiter.hit(rate, "ann", cost=5)
        await storage.reset()
        assert await limiter.test(rate, "ann")

    asyncio.run(main())


def test_starsessions_save_does_not_undo_a_logout():
    async def main():
        store = CoterieStore()
        assert await store.write("id", b"ann", lifetime=0, ttl=0) == "id"
        assert await store.read("id", 0) == b"ann"
        await store.remove("id")
        new_id = await store.write("id", b"ann", lifetime=60, ttl=60)
        assert new_id != "id"
        assert await store.read("id", 60) == await store.read(new_id, 60) == b""

    asyncio.run(main())


def test_starsessions_replaces_an_oversized_id_from_a_cookie():
    async def main():
        store, oversized = CoterieStore(), "x" * 5000
        assert await store.read(oversized, 60) == b""
        await store.remove(oversized)
        assert await store.read(await store.write(oversized, b"ann", 60, 60), 60) == b"ann"

    asyncio.run(main())


def test_inc_replaces_a_value_that_a_retired_secret_has_signed(config):
    agent = find_socket(config.application)
    cachelib.CoterieCache("signed", agent=agent, secret="old").set("hits", 1.5)
    assert cachelib.CoterieCache("signed", agent=agent, secret="new").inc("hits") == 1


def test_flask_caching_memoizes_and_invalidates():
    app, calls = Flask(__name__), []
    cache = Cache(app, config={"CACHE_TYPE": "coterie.adapters.flask_caching.CoterieCache"})

    @cache.memoize(60)
    def price(item):
        calls.append(item)
        return len(calls)

    assert [price("tea"), price("tea")] == [1, 1]
    cache.delete_memoized(price)
    assert price("tea") == 2
