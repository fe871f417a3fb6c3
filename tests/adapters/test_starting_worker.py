"""Sessions while a worker is still downloading the cluster's data."""

import asyncio
import os
import sys
import time
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import trio

from coterie.adapters import use
from coterie.adapters.cachelib import CoterieCache
from coterie.adapters.shared_node import _Shared, shared_node
from coterie.agent import attach
from coterie.agent.http import caches
from coterie.cli.applications import find_socket
from coterie.node import NodeError
from coterie.node.concurrency import initial_data
from coterie.node.operations import write_acks
from tests.node.sharded_cluster import member, on_peer, settle
from tests.node.stalled_start import join_source, limit_wait, stalled_downloads
from tests.node.workers import clean_up
from tests.waiting import until

STARTING = "cannot tell whether.*still starting"
STORAGES = ["embedded", "agent", "sharded"]


class Workers:
    """A running worker `old`, and a worker `new` that joins it but cannot download its data."""

    def __init__(self, stack, application):
        self._stack, self._application, self.stall = stack, application, ExitStack()
        self.old = self._start("old")
        self.old.wait_ready(timeout=30)
        # A response to a request for an ack carries some old data, which must not be a session.
        self.old.map("a filler").update({str(number): bytes(1000) for number in range(300)})
        use(self.old)

    def _start(self, name, **settings):
        application = self._application + name
        self._stack.callback(clean_up, application)
        node = member(name, application=application, cluster="site", **settings)
        attach(self._stack.enter_context(node))
        return node

    def start_new(self):
        self.stall.enter_context(stalled_downloads(self.old))
        self.new = self._start("new", min_members=2)
        self._stack.enter_context(self.stall)
        join_source(self.new, self.old)
        use(self.new)

    def options(self, storage, node):
        use(node)
        if storage == "agent":
            return {"agent": find_socket(node.config.application)}
        return {"sharded": storage == "sharded"}

    def cache(self, storage, node, *, wait=True):
        return CoterieCache("sessions", wait=wait, **self.options(storage, node))


@pytest.fixture
def workers(application, monkeypatch):
    for name in ("node", "started", "ready"):
        monkeypatch.setattr(_Shared, name, None)
    limit_wait(monkeypatch, 0)
    with ExitStack() as stack:
        yield Workers(stack, application)


@pytest.fixture
def store(workers, site):
    from coterie.adapters.django_sessions import SessionStore

    return SessionStore


@pytest.fixture
def unlimited_saves(monkeypatch):
    """Fail the test if a save runs into its timeout, which is raised to suit a busy host."""
    monkeypatch.setattr(sys.modules[use.__module__], "REPLICATION_TIMEOUT_SECONDS", 20)
    monkeypatch.setattr(caches, "REPLICATION_TIMEOUT_SECONDS", 20)
    expired, wait_for_acks = [], write_acks.wait_for_acks

    async def wait_without_timeout(runtime, dots, timeout, **options):
        with trio.move_on_after(timeout) as scope:
            await wait_for_acks(runtime, dots, 2 * timeout, **options)
        expired.append(scope.cancelled_caught)

    monkeypatch.setattr(write_acks, "wait_for_acks", wait_without_timeout)
    yield
    assert expired
    assert not any(expired)


def log_in(store):
    session = store()
    session["user"] = "ann"
    session.save()
    return session.session_key


def test_django_engine_raises_for_a_session_that_may_still_arrive(workers, store):
    key = log_in(store)
    workers.start_new()
    session = store(key)
    for call in (
        session.load, session.save, session.delete, session.flush, lambda: session.exists(key),
        lambda: session.save(must_create=True), lambda: asyncio.run(session.aload()),
        lambda: asyncio.run(session.aexists(key)),
    ):  # fmt: skip
        with pytest.raises(NodeError, match=STARTING) as caught:
            call()
        assert session.session_key == key
        assert key not in str(caught.value)
    workers.stall.close()
    workers.new.wait_ready(timeout=30)
    assert store(key)["user"] == "ann"
    assert not session.exists("made-up-by-a-visitor")


@pytest.mark.usefixtures("unlimited_saves")
def test_starting_worker_creates_and_serves_new_sessions(workers, store):
    workers.start_new()
    key = log_in(store)
    assert store(key)["user"] == "ann"
    use(workers.old)
    assert store(key)["user"] == "ann"


@pytest.mark.usefixtures("unlimited_saves")
@pytest.mark.parametrize("has_truncated_batch", [False, True])
def test_save_and_logout_reach_a_starting_worker_ahead_of_its_download(
    workers, store, has_truncated_batch
):
    if has_truncated_batch:
        with workers.old.batch():
            workers.old.map("pair").update({"a": 1, "b": 2})
        until(lambda: not on_peer(workers.old, lambda peer: peer.store.log), 60)
    key = log_in(store)
    workers.start_new()
    for text in ("small", os.urandom(20_000).hex()):
        use(workers.old)
        session = store(key)
        session["text"] = text
        session.save()
        use(workers.new)
        assert store(key)["text"] == text
    use(workers.old)
    store(key).flush()
    use(workers.new)
    assert store(key).load() == {}
    assert not workers.new.readiness.ready


def test_save_does_not_overwrite_a_concurrent_logout(workers, store, monkeypatch):
    """A starting worker could otherwise receive the session before its tombstone."""
    from django.contrib.sessions.backends.base import UpdateError

    key = log_in(store)
    session = store(key)
    monkeypatch.setattr(session, "get_expiry_age", lambda: store(key).flush() or 3600)
    with pytest.raises(UpdateError):
        session.save()
    assert key not in workers.old.map("django sessions")


@pytest.mark.usefixtures("site")
@pytest.mark.parametrize("storage", STORAGES)
def test_django_cache_engine_does_not_log_the_user_out(workers, storage):
    from django.contrib.sessions.backends.cache import SessionStore

    from coterie.adapters.django import CoterieCache

    def open_session(node, key=None):
        options = {name.upper(): value for name, value in workers.options(storage, node).items()}
        session = SessionStore(key)
        session._cache = CoterieCache("", {"OPTIONS": options, "KEY_FUNCTION": hash_key})
        return session

    def hash_key(key, *_):
        return str(hash(key))

    key = log_in(lambda: open_session(workers.old))
    workers.start_new()
    for call in (
        lambda session: session.get("user"), lambda session: "user" in session,
        lambda session: asyncio.run(session.aget("user")), lambda session: session.exists(key),
        lambda session: asyncio.run(session.aexists(key)),
        SessionStore.save, SessionStore.flush, lambda session: session.clear() or session.save(),
    ):  # fmt: skip
        session = open_session(workers.new, key)
        with pytest.raises(NodeError, match=STARTING):
            call(session)
        assert session.session_key == key


@pytest.mark.parametrize("storage", STORAGES)
def test_waiting_cache_raises_for_a_key_that_may_still_arrive(workers, storage):
    workers.cache(storage, workers.old).set("key", 1)
    workers.start_new()
    cache = workers.cache(storage, workers.new)
    for call in (
        cache.get, cache.has, cache.get_many, cache.delete, cache.inc, lambda key: cache.add(key, 2)
    ):  # fmt: skip
        with pytest.raises(NodeError, match=STARTING):
            call("key")
    if storage != "sharded":
        assert workers.cache(storage, workers.new, wait=False).get("key") is None


@pytest.mark.parametrize("storage", STORAGES)
def test_waiting_cache_waits_for_the_key_except_on_an_event_loop(workers, storage, monkeypatch):
    workers.cache(storage, workers.old).set("key", 1)
    workers.start_new()
    limit_wait(monkeypatch, 60)
    clock = SimpleNamespace(sleep=lambda seconds: workers.stall.close() or time.sleep(seconds))
    for module in (initial_data, sys.modules[use.__module__]):
        monkeypatch.setattr(module, "time", clock)
    cache = workers.cache(storage, workers.new)

    async def get_on_loop():
        assert shared_node() is workers.new
        cache.get("key")

    with pytest.raises(NodeError, match=STARTING):
        asyncio.run(get_on_loop())
    assert cache.get("key") == 1
    assert cache.get("missing") is None


@pytest.mark.usefixtures("unlimited_saves")
@pytest.mark.parametrize("storage", ["embedded", "agent"])
def test_cache_write_reaches_a_starting_worker_ahead_of_its_download(workers, storage):
    workers.start_new()
    for value in ("first", "second"):
        workers.cache(storage, workers.old).set("key", value)
        assert workers.cache(storage, workers.new).get("key") == value
    assert not workers.new.readiness.ready


def test_sharded_write_does_not_wait_for_a_starting_worker(workers):
    workers.cache("sharded", workers.old).set("key", 1)
    settle([workers.old])
    workers.start_new()
    cache = workers.cache("sharded", workers.old)
    for number in range(20):
        cache.set(str(number), number)
        assert cache.get(str(number)) == number
