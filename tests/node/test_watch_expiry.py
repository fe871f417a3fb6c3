"""A watch reports expired entries as removals."""

from coterie.crdt import HybridClock, LWWMap, ORSet, Store
from coterie.node.data.subscriptions import (
    NO_ITEM,
    ElementAdded,
    ElementRemoved,
    EntryDeleted,
    EntryPut,
    Snapshot,
)
from coterie.node.data.watches import Watcher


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
    for key in list(store.newly_expired):
        store.drop_expired(key, include_unstable=True)
    assert [changes[2], watcher.poll()] == [NO_ITEM, NO_ITEM]
