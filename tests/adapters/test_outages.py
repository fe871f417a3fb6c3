"""A failure of the storage fails the request, and never logs the user out."""

import asyncio
import errno
import pickle
import warnings
from contextlib import contextmanager
from importlib import import_module
from unittest.mock import Mock

import httpx
import pytest
from limits import RateLimitItemPerDay
from limits.aio.strategies import FixedWindowRateLimiter as AsyncRateLimiter
from limits.errors import StorageError
from limits.storage import storage_from_string
from limits.strategies import FixedWindowRateLimiter

from coterie.adapters import dispatch
from coterie.adapters.http_cache import HttpCache
from coterie.adapters.limits import EXACT, STORAGE
from coterie.node.errors import CallTimeout, DiskError, NodeError, StartError

pytestmark = pytest.mark.usefixtures("node", "site")

ERRORS = [
    CallTimeout("stalled"),
    DiskError("full"),
    StartError("cannot start"),
    NodeError("exited"),
    OSError(errno.EMFILE, "too many open files"),
    ImportError("no module"),
]

CACHE_ENGINE = "django.contrib.sessions.backends.cache"


@pytest.fixture(params=ERRORS, ids=lambda error: type(error).__name__)
def error(request):
    return request.param


@contextmanager
def outage(error):
    def fail(*_):
        raise error

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dispatch, "_operations", fail)
        patch.setattr(HttpCache, "call", fail)
        yield


@pytest.fixture(params=["own engine", "cache", "cache in an agent"])
def django_site(request):
    from django.test import override_settings

    cache = {"BACKEND": "coterie.adapters.django.CoterieCache"}
    if request.param == "cache in an agent":
        cache["OPTIONS"] = {"AGENT": request.getfixturevalue("running").http}
    engine = "coterie.adapters.django_sessions" if request.param == "own engine" else CACHE_ENGINE
    with override_settings(SESSION_ENGINE=engine, CACHES={"default": cache}):
        yield import_module(engine).SessionStore


def log_in(store):
    session = store()
    session["user"] = "ann"
    session.save()
    return session


def test_django_keeps_the_cookie(django_site, error):
    from django.test import Client

    client = Client(raise_request_exception=False)
    assert client.get("/").json() == {"visits": 1}
    cookie = client.cookies["sessionid"].value
    with outage(error):
        assert [client.get(path).status_code for path in ("/", "/leave")] == [500, 500]
        session = django_site(cookie)
        with pytest.raises(type(error)):
            asyncio.run(session.aget("visits"))
        assert not session.is_empty()
    assert client.cookies["sessionid"].value == cookie
    assert client.get("/").json() == {"visits": 2}


def test_garbage_cookie_counts_as_no_session(django_site):
    with warnings.catch_warnings(action="ignore"):
        assert [django_site(key).get("user") for key in ("x" * 5000, "é \0" * 9)] == [None, None]


def test_session_with_a_removed_class_counts_as_missing(monkeypatch):
    def fail(_):
        raise ModuleNotFoundError("removed by a deployment")

    store = import_module(CACHE_ENGINE).SessionStore
    key = log_in(store).session_key
    monkeypatch.setattr(pickle, "loads", fail)
    assert store(key).get("user") is None


def test_save_whose_check_has_failed_does_not_undo_a_logout():
    session = log_in(import_module(CACHE_ENGINE).SessionStore)
    cache, key = session._cache, session.cache_key
    cache.delete(key)
    # These are the two steps of the engine's `save`.
    with outage(CallTimeout("stalled")):
        assert cache.get(key) is not None
    with pytest.raises(CallTimeout):
        cache.set(key, {"user": "ann"})
    assert cache.get(key) is None


def test_cached_db_falls_back_to_the_database(error, monkeypatch):
    from django.contrib.sessions.backends.cached_db import SessionStore

    def query(_):
        raise LookupError("asked the database")

    monkeypatch.setattr(SessionStore, "_get_session_from_db", query)
    with outage(error), pytest.raises(LookupError, match="asked the database"):
        SessionStore("k" * 32).load()


def test_flask_session_keeps_the_cookie(error):
    from flask import Flask, session
    from flask_session import Session

    from coterie.adapters.cachelib import CoterieCache

    app = Flask(__name__)
    app.config.update(SESSION_TYPE="cachelib", SESSION_CACHELIB=CoterieCache("outage", wait=True))
    Session(app)

    @app.get("/")
    def visit():
        session["visits"] = session.get("visits", 0) + 1
        return {"visits": session["visits"]}

    client = app.test_client()
    client.get("/")
    with outage(error):
        response = client.get("/")
    assert (response.status_code, response.headers.get("Set-Cookie")) == (500, None)
    assert client.get("/").json == {"visits": 2}


@pytest.mark.parametrize("is_handled", [False, True])
def test_starsessions_keeps_the_cookie(error, is_handled):
    from fastapi import FastAPI, Request, Response
    from starsessions import SessionMiddleware, load_session

    from coterie.adapters.starsessions import CoterieStore

    handlers = {type(error): lambda *_: Response(status_code=503)} if is_handled else {}
    app = FastAPI(exception_handlers=handlers)
    app.add_middleware(SessionMiddleware, store=CoterieStore(), cookie_https_only=False)

    @app.get("/")
    async def visit(request: Request):
        await load_session(request)
        request.session["visits"] = request.session.get("visits", 0) + 1
        return request.session["visits"]

    async def browse():
        transport = httpx.ASGITransport(app, raise_app_exceptions=False)
        async with httpx.AsyncClient(transport=transport, base_url="http://site.test") as client:
            await client.get("/")
            with outage(error):
                response = await client.get("/")
            assert (response.is_server_error, response.headers.get("Set-Cookie")) == (True, None)
            assert (await client.get("/")).json() == 2

    asyncio.run(browse())


def test_limits_storages_wrap_the_error(error):
    limit = RateLimitItemPerDay(1)
    blocking, non_blocking = (
        storage_from_string(uri, wrap_exceptions=True) for uri in (STORAGE, f"async+{STORAGE}")
    )
    with outage(error):
        with pytest.raises(StorageError):
            FixedWindowRateLimiter(blocking).hit(limit)
        with pytest.raises(StorageError):
            asyncio.run(AsyncRateLimiter(non_blocking).hit(limit))
        assert (blocking.check(), asyncio.run(non_blocking.check())) == (False, False)


def test_exact_storage_can_be_created_during_an_outage_of_the_agent(error, monkeypatch):
    monkeypatch.setattr("coterie.adapters.limits.given_agent", Mock)
    with outage(error):
        storage = storage_from_string(EXACT, wrap_exceptions=True)
        with pytest.raises(StorageError):
            FixedWindowRateLimiter(storage).hit(RateLimitItemPerDay(1))
