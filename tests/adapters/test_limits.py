"""The `limits` storage behaves like the built-in storage, and works in Flask-Limiter and
slowapi.
"""

import time

import pytest
import trio
from fastapi import FastAPI, Request
from flask import Flask
from flask_limiter import Limiter as FlaskLimiter
from limits import (
    RateLimitItemPerDay,
    RateLimitItemPerHour,
    RateLimitItemPerSecond,
    RateLimitItemPerYear,
)
from limits.errors import ConfigurationError, StorageError
from limits.storage import storage_from_string
from limits.strategies import (
    FixedWindowRateLimiter,
    MovingWindowRateLimiter,
    SlidingWindowCounterRateLimiter,
)
from slowapi import Limiter, _rate_limit_exceeded_handler
from slowapi.errors import RateLimitExceeded

from coterie import AsyncioNode, BlockingNode
from coterie.adapters import use
from coterie.adapters.limits import EXACT, STORAGE, CoterieStorage, limit_of
from coterie.adapters.shared_node import _Shared
from coterie.node import NodeError
from tests.node.trio_nodes import config
from tests.waiting import until

pytestmark = pytest.mark.usefixtures("node")

TWO = RateLimitItemPerDay(2)
TEN = RateLimitItemPerDay(10)


@pytest.fixture(params=[STORAGE, "memory://"])
def storage(request):
    """Yield coterie's storage and the in-memory storage of `limits`, which is the reference."""
    made = storage_from_string(request.param)
    yield made
    made.reset()


@pytest.fixture(params=[FixedWindowRateLimiter, SlidingWindowCounterRateLimiter])
def limiter(request, storage):
    return request.param(storage)


def test_limit_is_enforced_until_cleared(limiter):
    assert [limiter.hit(TWO, "ann") for _ in range(2)] == [True, True]
    assert not limiter.test(TWO, "ann")
    assert not limiter.hit(TWO, "ann")
    assert limiter.hit(TWO, "bob")
    assert limiter.test(TWO, "bob")
    assert limiter.get_window_stats(TWO, "bob").remaining == 1
    limiter.clear(TWO, "ann")
    assert limiter.hit(TWO, "ann")


def test_hit_can_cost_more_than_one(limiter):
    assert not limiter.hit(TEN, "one", cost=11)
    assert limiter.hit(TEN, "two", cost=5)
    stats = limiter.get_window_stats(TEN, "two")
    assert stats.remaining == 5
    assert 0 < stats.reset_time - time.time() <= TEN.get_expiry()
    assert not limiter.hit(TEN, "two", cost=6)


@pytest.mark.parametrize("cost", [2**63 - 1, 10**20, 1e300, float("inf")])
def test_huge_cost_is_rejected_as_over_the_limit(limiter, node, cost):
    for _ in range(3):
        assert not limiter.hit(TEN, "eve", cost=cost)
        until(lambda: not node._runtime.peer.components.rate_counters._changed)
    assert limiter.hit(TEN, "ann")
    limiter.clear(TEN, "eve")
    assert limiter.hit(TEN, "eve")


def test_zero_cost_hit_consumes_no_quota(limiter):
    assert [limiter.hit(TWO, "ann", cost=cost) for cost in (0, 0, 0, 1, 0, 1, 1, 0)] == [
        True, True, True, True, True, True, False, limiter.test(TWO, "ann", cost=0),
    ]  # fmt: skip
    assert limiter.hit(RateLimitItemPerDay(0), "ann", cost=0)
    assert not limiter.hit(RateLimitItemPerDay(0), "ann")


@pytest.mark.parametrize("key", ["x" * 5000, "é" * 10**5, "\ud800", "a/b c\0"], ids=len)
def test_long_and_unusual_keys_are_accepted(limiter, key):
    assert [limiter.hit(TWO, key) for _ in range(3)] == [True, True, False]
    assert limiter.hit(TWO, f"{key}, another")
    assert limiter.get_window_stats(TWO, key).remaining == 0
    limiter.clear(TWO, key)
    assert limiter.hit(TWO, key)


@pytest.mark.parametrize("years", [1, 2, 1000])
def test_long_windows_and_large_rates_are_accepted(limiter, years):
    item = RateLimitItemPerYear(2, years)
    assert [limiter.hit(item, "ann") for _ in range(3)] == [True, True, False]
    assert limiter.get_window_stats(item, "ann").remaining == 0
    assert limiter.hit(RateLimitItemPerYear(10**15, years), "ann")


def test_limit_resets_in_next_window(storage):
    limiter, item = FixedWindowRateLimiter(storage), RateLimitItemPerSecond(1)
    until(lambda: limiter.hit(item), 5)
    until(lambda: limiter.hit(item), 5)


def test_storage_increments_clears_and_resets_counts(storage):
    key = TWO.key_for("ann")
    assert storage.check()
    assert storage.get(key) == storage.get("unknown") == 0
    assert storage.get_expiry(key) == pytest.approx(time.time(), abs=60)
    assert storage.incr(key, TWO.get_expiry()) == 1
    assert storage.incr(key, TWO.get_expiry(), amount=10) == storage.get(key) == 11
    assert storage.incr("a key of its own", 3600) == storage.get("a key of its own") == 1
    storage.clear("a key of its own")
    storage.clear("unknown")
    assert storage.get("a key of its own") == 0
    storage.reset()
    assert storage.get(key) == 0


def test_sliding_window_weights_previous_window(node, monkeypatch):
    storage = storage_from_string(STORAGE)
    limiter, item = SlidingWindowCounterRateLimiter(storage), RateLimitItemPerHour(10)
    counts, hour = node._runtime.peer.components.rate_counters, 3600 * 10**9
    wall = time.time_ns() // hour * hour
    monkeypatch.setattr(counts, "_wall", lambda: wall)
    monkeypatch.setattr(node._runtime.peer.store.clock, "_now", lambda: wall)
    monkeypatch.setattr(time, "time", lambda: wall / 10**9)
    assert [limiter.hit(item) for _ in range(11)] == [True] * 10 + [False]
    # Advance to the middle of the next window, where half of the previous hits count.
    wall += hour * 3 // 2
    assert [limiter.hit(item) for _ in range(6)] == [True] * 5 + [False]
    assert limiter.get_window_stats(item).remaining == 0


def test_workers_share_counts_and_resets(node):
    with BlockingNode(config("b", join=[str(node.address)])) as other:
        mine = FixedWindowRateLimiter(storage_from_string(STORAGE))
        assert mine.hit(TWO, "ann")
        try:
            use(other)
            theirs = FixedWindowRateLimiter(storage_from_string(STORAGE))
            until(lambda: theirs.get_window_stats(TWO, "ann").remaining == 1)
            theirs.storage.reset()
        finally:
            use(node)
        until(lambda: mine.get_window_stats(TWO, "ann").remaining == 2)


def test_unsupported_configurations_and_operations_raise(node):
    storage = storage_from_string(STORAGE)
    with pytest.raises(NotImplementedError):
        MovingWindowRateLimiter(storage)
    with pytest.raises(ConfigurationError, match="needs the names of all members"):
        storage_from_string(EXACT)
    # An application may call `use` after creating the storage.
    _Shared.node = None
    exact = FixedWindowRateLimiter(storage_from_string(EXACT))
    use(node)
    with pytest.raises(ValueError, match="needs the names of all members"):
        exact.hit(TWO)
    with pytest.raises(ValueError, match="needs the key of a `limits` item"):
        exact.storage.incr("a key of its own", 60)
    for call in (exact.storage.reset, lambda: exact.clear(TWO)):
        with pytest.raises(NotImplementedError, match="cannot reset an exact limit"):
            call()
    try:
        use(AsyncioNode(config("b")))
        _Shared.ready = _Shared.node
        with pytest.raises(NodeError, match="cannot use an AsyncioNode"):
            exact.hit(TWO)
        with pytest.raises(ConfigurationError, match="cannot use an AsyncioNode"):
            storage_from_string(EXACT)
        wrapped = CoterieStorage(wrap_exceptions=True)
        with pytest.raises(StorageError):
            wrapped.incr("key", 60)
    finally:
        use(node)


@pytest.mark.parametrize("uri", ["coterie://shop", "coterie+exact://localhost:7847"])
def test_storage_uri_with_address_is_rejected(uri):
    with pytest.raises(ConfigurationError, match=r"takes no address, got '.+'; try: use coterie"):
        storage_from_string(uri)


def test_limit_of_parses_rate_and_window_from_key():
    assert limit_of(RateLimitItemPerSecond(5, 3).key_for("a/b", 7)) == (5, 3)
    assert limit_of(TWO.key_for()) == (2, 86400)
    for key in ("", "a/b/c/day", "a/1/c/day", "LIMITER/1/1/week"):
        assert limit_of(key) is None


def test_exact_storage_enforces_limit(node):
    with BlockingNode(config("only", expected=["only"])) as alone:
        try:
            use(alone)
            item = RateLimitItemPerSecond(5)
            limiter = FixedWindowRateLimiter(storage_from_string(EXACT))
            assert limiter.storage.check()
            until(lambda: limiter.test(item))
            until(lambda: sum(limiter.hit(item) for _ in range(20)) == 5)
            stats = limiter.get_window_stats(item)
            assert stats.reset_time <= time.time() + 1
            until(lambda: limiter.hit(item, "x" * 10**5))
            assert limiter.hit(item, "another", cost=0)
            assert not limiter.hit(RateLimitItemPerSecond(0), "ann")
            for odd in (RateLimitItemPerSecond(10**15), RateLimitItemPerYear(1, 1000)):
                assert limiter.hit(odd, "ann") in (True, False)
        finally:
            use(node)


def test_flask_limiter_limits_a_view():
    app = Flask(__name__)
    limiter = FlaskLimiter(lambda: "ann", app=app, storage_uri=STORAGE, headers_enabled=True)

    @app.get("/")
    @limiter.limit("2 per day")
    def index():
        return "welcome"

    visitor = app.test_client()
    responses = [visitor.get("/") for _ in range(3)]
    assert [response.status_code for response in responses] == [200, 200, 429]
    assert [response.headers["X-RateLimit-Remaining"] for response in responses] == ["1", "0", "0"]
    limiter.reset()
    assert visitor.get("/").status_code == 200


@pytest.mark.filterwarnings("ignore:'asyncio.iscoroutinefunction':DeprecationWarning:slowapi")
async def test_slowapi_limits_a_route():
    app = FastAPI()
    app.state.limiter = limiter = Limiter(lambda: "ann", storage_uri=STORAGE)
    app.add_exception_handler(RateLimitExceeded, _rate_limit_exceeded_handler)

    @app.get("/")
    @limiter.limit("2/day")
    async def index(request: Request):
        return "welcome"

    assert [await get(app, "/") for _ in range(3)] == [200, 200, 429]


async def get(app, path):
    """Send a GET request to an ASGI application and return the response status."""
    sent = []
    scope = {
        "type": "http", "method": "GET", "path": path, "raw_path": path.encode(), "headers": [],
        "query_string": b"", "client": ("10.0.0.1", 80), "server": ("10.0.0.2", 80),
        "scheme": "http", "root_path": "", "http_version": "1.1",
    }  # fmt: skip

    async def receive():
        return {"type": "http.request", "body": b"", "more_body": False}

    async def send(message):
        sent.append(message)

    with trio.fail_after(30):
        await app(scope, receive, send)
    return sent[0]["status"]
