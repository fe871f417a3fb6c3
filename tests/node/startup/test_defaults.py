"""A default that a member writes while it seeks its cluster loses against the cluster's value."""

from contextlib import nullcontext

import pytest

from coterie.crdt import HybridClock, LWWMap, Store
from tests.crdt.cluster import pull
from tests.node.sharded_cluster import member
from tests.ports import reserve_port


def store_of(replica, *, is_seeking):
    store = Store(replica, HybridClock())
    store.set_callbacks(is_seeking_cluster=lambda: is_seeking)
    return store


def site(store):
    return store.open("site", LWWMap)


@pytest.fixture
def old():
    return store_of("old", is_seeking=False)


@pytest.fixture
def new():
    return store_of("new", is_seeking=True)


@pytest.mark.parametrize("replica", ["a", "z"])
def test_first_of_two_starting_defaults_wins(replica, new):
    first = store_of(replica, is_seeking=True)
    site(first).setdefault("salt", "real")
    site(new).setdefault("salt", "default")
    pull(new, first)
    assert site(first)["salt"] == "real"


def test_batch_backdates_only_its_defaults(old, new):
    site(old).update(salt="old", theme="old", title="old")
    with new.batch():
        site(new).setdefault("salt", "default")
        site(new).setdefault("theme", "default")
        site(new).update(theme="new", title="new")
    pull(new, old)
    assert site(old) == {"salt": "old", "theme": "new", "title": "new"}


@pytest.mark.parametrize("context", [nullcontext, Store.batch])
def test_default_over_a_tombstone_loses_only_against_later_writes(old, new, context):
    site(old).update(salt="old", theme="old")
    site(old).clear()
    pull(old, new)
    site(old)["salt"] = "real"
    with context(new):
        site(new).setdefault("salt", "default")
        site(new).setdefault("theme", "default")
    pull(new, old)
    assert site(old) == {"salt": "real", "theme": "default"}


def maps_of(node):
    return [node.map("plain"), node.map("typed", type=str)]


@pytest.mark.parametrize("awaits", ["seed", "min_members"])
def test_node_backdates_defaults_until_it_has_found_its_cluster(awaits):
    settings = {"join": [f"127.0.0.1:{reserve_port()}"]} if awaits == "seed" else {"min_members": 2}
    with member("a") as seed, member("b", **settings) as node:
        for entries in maps_of(seed):
            entries["salt"] = "real"
        for entries in maps_of(node):
            assert entries.setdefault("salt", "default") == "default"
        node.join([str(seed.address)])
        node.wait_ready(timeout=30)
        assert [entries["salt"] for entries in maps_of(node)] == ["real", "real"]
        node.map("plain").setdefault("later", "default")
        assert node.map("plain").oldest(2) == ["salt", "later"]
