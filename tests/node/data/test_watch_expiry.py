"""A watch reports expired entries as removals, and resumes with a snapshot if it may miss some."""

from base64 import urlsafe_b64decode, urlsafe_b64encode

import pytest
import trio

from coterie.crdt import HybridClock, LWWMap, ORMap, ORSet, Store
from coterie.node.data import watch_expiry
from coterie.node.data.subscriptions import (
    NO_ITEM,
    ElementAdded,
    ElementRemoved,
    EntryDeleted,
    EntryPut,
    Snapshot,
)
from coterie.node.data.watches import Watcher, Watchers
from coterie.sim.app import SimulatedCluster
from tests.node.simulated import simulated


def test_expiry_is_reported_once_as_a_removal():
    wall = [10**18]
    store = Store("a", HybridClock(lambda: wall[0]))
    watcher = Watcher(store, "")
    store.on_change = watcher.notice
    assert watcher.poll() == Snapshot({})
    store.open("m", LWWMap).put("k", 1, ttl=1)
    store.open("s", ORSet).add("x", ttl=1)
    assert [watcher.poll() for _ in range(3)] == [
        EntryPut("m", "k", 1), ElementAdded("s", "x"), NO_ITEM,
    ]  # fmt: skip
    wall[0] += 10**9
    store.expiries.hide()
    changes = [watcher.poll() for _ in range(3)]
    assert sorted(changes[:2], key=repr) == [ElementRemoved("s", "x"), EntryDeleted("m", "k")]
    for key in list(store.queues.newly_expired):
        store.drop_expired(key, include_unstable=True)
    assert [changes[2], watcher.poll()] == [NO_ITEM, NO_ITEM]


async def watch_expiring_cart(cluster):
    """Return a watch at n1 that has read a cart, which expires in a second."""
    await trio.sleep(2)
    cluster["n0"].map("cart")["k"] = 1
    cluster["n0"].expire("cart", 2)
    await trio.sleep(1)
    watch = cluster["n1"].watch(prefix="cart")
    assert await anext(watch) == Snapshot({"cart": {"k": 1}})
    return watch


@simulated
async def test_expired_name_is_reported_once():
    async with SimulatedCluster(2) as cluster:
        watch = await watch_expiring_cart(cluster)
        assert await anext(watch) == EntryDeleted("cart", "k")
        await trio.sleep(20)
        assert watch.poll() is NO_ITEM
        cluster["n0"].map("cart")["k"] = 2
        assert await anext(watch) == EntryPut("cart", "k", 2)


@simulated
async def test_resumed_watch_reports_a_name_that_an_extension_has_revealed():
    async with SimulatedCluster(2) as cluster:
        watch = await watch_expiring_cart(cluster)
        cluster.partition(["n1"])
        cluster["n0"].expire("cart", 1000)
        assert await anext(watch) == EntryDeleted("cart", "k")
        position = watch.position
        cluster.heal()
        assert await anext(watch) == EntryPut("cart", "k", 1)
        assert cluster["n1"].watch(prefix="cart", since=position).poll() == EntryPut("cart", "k", 1)


@pytest.mark.parametrize("seconds", [1.1, 120], ids=["hidden", "removed"])
@simulated
async def test_expired_name_causes_a_snapshot_only_for_its_watchers(seconds):
    async with SimulatedCluster(2) as cluster:
        cart = await watch_expiring_cart(cluster)
        other = cluster["n1"].watch("car", exact=True)
        other.poll()
        assert cluster["n1"].watch(prefix="cart", since=cart.position).poll() is NO_ITEM
        await trio.sleep(seconds)
        for node in (cluster["n0"], cluster["n1"]):
            assert node.watch(prefix="cart", since=cart.position).poll() == Snapshot({})
            assert node.watch("car", exact=True, since=other.position).poll() is NO_ITEM


class Member:
    """A store with watchers and a manual clock."""

    def __init__(self):
        self.now = 10**18
        self.start("first", {})

    def start(self, replica, disk):
        self.store = Store(replica, HybridClock(lambda: self.now))
        self.store.load({key: value for key, value in disk.items() if value is not None})
        self.watchers = Watchers()
        self.store.on_change = self.watchers.notice

    def put(self, name, key, ttl=None):
        self.store.open(name, LWWMap).put(key, 1, ttl=ttl)

    def watch(self, since=None, prefix="m"):
        watcher = Watcher(self.store, prefix, since)
        self.watchers.add(watcher)
        return watcher

    def pass_time(self, seconds):
        self.now += seconds * 10**9
        self.store.expiries.hide()
        for key in list(self.store.queues.newly_expired):
            self.store.drop_expired(key, include_unstable=True)


def read(watcher):
    return list(iter(watcher.poll, NO_ITEM))


def last_position(watcher):
    read(watcher)
    return watcher.position


EXPIRING_WRITES = {
    "map": lambda store: store.open("m", LWWMap).put("k", 1, ttl=5),
    "set": lambda store: store.open("m", ORSet).add("k", ttl=5),
    "nested": lambda store: store.open("m", ORMap).set("inner").add("k", ttl=5),
}


@pytest.mark.parametrize("kind", EXPIRING_WRITES)
@pytest.mark.parametrize("source", ["snapshot", "change", "resumption"])
def test_dropped_entry_causes_a_snapshot_after_a_restart(kind, source):
    member = Member()
    watcher = member.watch()
    since = last_position(watcher)
    EXPIRING_WRITES[kind](member.store)
    if source != "change":
        watcher = member.watch(since if source == "resumption" else None)
    since = last_position(watcher)
    member.pass_time(4)
    assert read(member.watch(since)) == []
    member.pass_time(1)
    member.start("second", dict(member.store.take_records()))
    assert read(member.watch(since)) == [Snapshot({})]


@pytest.mark.parametrize(("prefix", "other"), [("m", "other"), ("", "\0coterie other")])
def test_unrelated_reported_and_renewed_expiries_cause_no_snapshot(prefix, other):
    member = Member()
    member.put(other, "k", ttl=3)
    member.put("m", "reported", ttl=0.5)
    member.put("m", "renewed", ttl=2)
    watcher = member.watch(prefix=prefix)
    read(watcher)
    member.pass_time(1)
    assert read(member.watch(watcher.position, prefix)) == [Snapshot({"m": {"renewed": 1}})]
    read(watcher)
    member.put("m", "renewed", ttl=1000)
    since = last_position(watcher)
    member.pass_time(10)
    member.put("m", "new")
    assert read(member.watch(since, prefix)) == [EntryPut("m", "new", 1)]


def test_watch_of_too_many_keys_to_scan_notices_an_expiry(monkeypatch):
    monkeypatch.setattr(watch_expiry, "MAX_SCANNED_KEYS", 2)
    member = Member()
    for key, ttl in {"a": 9, "b": 9, "c": 0.5}.items():
        member.put("m", key, ttl)
    since = last_position(member.watch())
    assert read(member.watch(since)) == []
    member.pass_time(1)
    assert read(member.watch(since)) == [Snapshot({"m": {"a": 1, "b": 1}})]


@pytest.mark.parametrize("has_disk", [False, True])
def test_lost_write_causes_a_snapshot(has_disk):
    member = Member()
    member.put("m", "saved")
    disk = dict(member.store.take_records()) if has_disk else {}
    member.put("m", "lost")
    since = last_position(member.watch())
    member.start("second", disk)
    # The snapshot stays due until the subscriber has read it.
    for position in (since, member.watch(since).position):
        assert read(member.watch(position)) == [Snapshot({"m": {"saved": 1}} if has_disk else {})]


def test_positions_are_compatible_with_those_without_an_expiry_time():
    member = Member()
    member.put("m", "k", ttl=1)
    context = member.store.position(member.store.context)
    assert urlsafe_b64decode(last_position(member.watch())) == context
    member.pass_time(1)
    assert read(member.watch(urlsafe_b64encode(context).decode())) == [Snapshot({})]
