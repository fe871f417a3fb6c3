"""The adapters can discard data on a full node."""

from contextlib import contextmanager

import pytest

from coterie.adapters.cachelib import CoterieCache
from coterie.adapters.limits import CoterieStorage
from coterie.crdt.core.errors import StoreFull
from tests.node.threaded_nodes import change_settings


@contextmanager
def full(node):
    node.register("kept").set("data")
    change_settings(node, memory_limit=1)
    try:
        yield
        with pytest.raises(StoreFull):
            node.register("new").set("data")
    finally:
        change_settings(node, memory_limit=None)


def test_logout_ends_the_session(node, site):
    from coterie.adapters.django_sessions import DELETED, SessionStore

    session = SessionStore()
    session["user"] = "ann"
    session.save()
    key = session.session_key
    with full(node):
        session.flush()
    assert not session.exists(key)
    assert key in node.map(DELETED)


@pytest.mark.parametrize("sharded", [False, True])
def test_cache_entries_can_be_deleted(node, sharded):
    # With `wait`, the full node does not evict the entries itself.
    cache = CoterieCache(f"{sharded}", sharded=sharded, wait=True, default_timeout=0)
    for key in "abc":
        cache.inc(key)
    with full(node):
        assert cache.delete("a")
        cache.set("b", 0, timeout=-1)
        assert cache.get_many(*"abc") == [None, None, 1]
        cache.clear()
    assert not cache.has("c")


def test_limits_can_be_reset(node):
    storage = CoterieStorage()
    storage.incr("key", 3600)
    with full(node):
        storage.reset()
    assert storage.get("key") == 0
