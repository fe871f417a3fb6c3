"""The Django session engine behaves like Django's built-in engines."""

import asyncio
from datetime import timedelta

import pytest

from coterie import BlockingNode
from coterie.adapters.shared_node import _Shared
from tests.node.trio_nodes import config
from tests.waiting import until

pytestmark = pytest.mark.usefixtures("node", "site")


@pytest.fixture
def store(site):
    from coterie.adapters.django_sessions import SessionStore

    return SessionStore


def test_data_is_saved_and_loaded(store):
    session = store()
    session["cart"] = [1, "milk", {"count": 2}]
    session.save()
    assert session.exists(session.session_key)
    again = store(session.session_key)
    assert dict(again.items()) == {"cart": [1, "milk", {"count": 2}]}
    again["cart"].append(2)
    again.save()
    assert len(store(session.session_key)["cart"]) == 4


def test_unknown_session_key_is_replaced_and_existing_key_is_not_reused(store):
    session = store("made-up-by-a-visitor")
    assert not session.exists("made-up-by-a-visitor")
    assert not session.exists(None)
    assert session.get("a") is None
    assert session.session_key is None
    session["a"] = 1
    session.save()
    assert session.session_key != "made-up-by-a-visitor"
    from django.contrib.sessions.backends.base import CreateError

    with pytest.raises(CreateError):
        store(session.session_key).save(must_create=True)
    assert store(session.session_key)["a"] == 1


def test_deleted_session_cannot_be_saved(store):
    from django.contrib.sessions.backends.base import UpdateError

    session = store()
    session["a"] = 1
    session.save()
    other = store(session.session_key)
    assert other["a"] == 1
    session.flush()
    assert session.session_key is None
    other["a"] = 2
    with pytest.raises(UpdateError):
        other.save()
    assert store(other.session_key).load() == {}


def test_cycle_key_keeps_data_under_new_key(store):
    session = store()
    session["a"] = 1
    session.save()
    before = session.session_key
    session.cycle_key()
    assert session.session_key != before
    assert store(session.session_key)["a"] == 1
    assert not session.exists(before)


def test_sessions_expire_automatically(store, node):
    session = store()
    session["a"] = 1
    session.set_expiry(3600)
    session.save()
    end = node.map("django sessions").ends_at(session.session_key)
    assert 3500 < end - node.map("django sessions").clock.wall() / 1e9 <= 3600.2
    session.set_expiry(timedelta(seconds=-1))
    session.save()
    assert not session.exists(session.session_key)
    store.clear_expired()


def test_logout_during_partition_is_final(store, node, monkeypatch):
    """The other side keeps using the session and saves it after the logout."""
    with BlockingNode(config("b", join=[str(node.address)], fault_injection=True)) as other:
        until(lambda: node.converged() and other.converged())
        session = store()
        session["a"] = 1
        session.save()
        node.sync(acks="all", timeout=20)
        other.block([node.address])
        session.delete()
        monkeypatch.setattr(_Shared, "node", other)
        theirs = store(session.session_key)
        theirs["a"] = 2
        theirs.save()
        assert store(session.session_key)["a"] == 2
        other.block([])
        until(lambda: not theirs.exists(session.session_key))
        monkeypatch.undo()
        until(lambda: session.session_key in node.map("django sessions"))
        assert not session.exists(session.session_key)


def test_async_methods_match_sync_methods(store):
    async def main():
        session = store()
        await session.aset("a", 1)
        await session.asave()
        again = store(session.session_key)
        assert await again.aget("a") == 1
        await again.aflush()
        assert not await session.aexists(session.session_key)
        await store.aclear_expired()

    asyncio.run(main())


def test_site_keeps_separate_session_per_client(store):
    from django.test import Client

    ann, bob = Client(), Client()
    assert [ann.get("/").json()["visits"] for _ in range(3)] == [1, 2, 3]
    assert bob.get("/").json() == {"visits": 1}
    key = ann.cookies["sessionid"].value
    ann.get("/leave")
    assert not store().exists(key)
    assert ann.get("/").json() == {"visits": 1}


def test_add_stores_only_a_session_that_never_existed(store):
    assert not store.add("imported-key", {"a": 0}, 0)
    assert store.add("imported-key", {"a": 1}, timedelta(minutes=1))
    assert not store.add("imported-key", {"a": 2}, 60)
    assert store("imported-key")["a"] == 1
    store().delete("imported-key")
    assert not store.add("imported-key", {"a": 3}, 60)
    assert not store().exists("imported-key")


def test_scan_omits_a_deleted_session_that_another_member_has_saved(store, node):
    for key in ("scanned-kept", "scanned-gone"):
        store.add(key, {"key": key}, 60)
    saved = node.map("django sessions")["scanned-gone"]
    store().delete("scanned-gone")
    node.map("django sessions")["scanned-gone"] = saved
    found = [data for key, data in store.scan() if key.startswith("scanned-")]
    assert found == [{"key": "scanned-kept"}]
