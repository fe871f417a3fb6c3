"""Tests for reads while more keys have expired than a read hides."""

from unittest.mock import patch

from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import HybridClock, LWWMap, ORMap, ORSet, Store
from coterie.crdt.core.expiry_queue import ExpiryQueue
from coterie.crdt.maintenance.rewrite import plan_rewrite

SECOND = 10**9

pairs = st.tuples(st.integers(0, 3), st.text("ab", max_size=3).map(str.encode))


@given(st.lists(st.tuples(st.booleans(), pairs), max_size=60), pairs)
def test_queue_behaves_like_a_sorted_set(calls, query):
    queue, model = ExpiryQueue(), set()
    with patch("coterie.crdt.core.expiry_queue.MAX_CHUNK_ITEMS", 2):
        for is_add, pair in calls:
            (queue.add if is_add else queue.discard)(*pair)
            (model.add if is_add else model.discard)(pair)
    now, prefix = query
    due = [key for time, key in sorted(model) if time <= now and key.startswith(prefix)]
    assert (len(queue), queue.first()) == (len(model), min(model, default=None))
    assert (queue.due_keys(prefix, now), queue.count_due(prefix, now)) == (due, len(due))
    assert queue.has_more_due(2, now) == (sum(time <= now for time, _ in model) > 2)


puts = st.tuples(
    st.booleans(), st.sampled_from("mn"), st.sampled_from("abcd"), st.sampled_from([1, 2, 5, None])
)


@given(st.lists(puts, max_size=20), st.sampled_from([0, 256]))
def test_reads_omit_exactly_the_expired_entries(calls, page_keys):
    now = 10**18
    store, other = (Store(name, HybridClock(lambda: now)) for name in "ab")
    for is_local, name, key, ttl in calls:
        (store if is_local else other).open(name, LWWMap).put(key, 1, ttl)
    store.join(other.fragment_of(other.take_unsent()))
    now += 3 * SECOND
    with (
        patch("coterie.crdt.core.expiry.MAX_KEYS_HIDDEN_BY_READ", 0),
        patch("coterie.crdt.core.key_index.WALK_PAGE_KEYS", page_keys),
    ):
        for name in "mn":
            table = store.open(name, LWWMap)
            live = [key for key in "abcd" if key in table]
            assert (len(table), list(table)) == (len(live), live)
            assert store.has_name(name) == (name in dict(store.types())) == bool(live)
            assert table._cache_visible_leaf() == bool(live)
        assert [*store.hashes.range_keys(b"", None)] == sorted(store.entries)


def test_entry_that_a_restore_rewrites_expires():
    now = 10**18
    saved, store = (Store(name, HybridClock(lambda: now)) for name in "ab")
    saved.open("m", LWWMap).put("key", 1, ttl=1)
    (key,) = saved.entries
    plan_rewrite(store, key, {}, saved.entries, undelete=True, overwrite=False).apply(store, key)
    assert len(store.open("m", LWWMap)) == 1
    now += 2 * SECOND
    assert len(store.open("m", LWWMap)) == 0


def test_calls_leave_a_mass_expiry_to_the_driver():
    now = 10**18
    store = Store("a", HybridClock(lambda: now))
    store.open("m", LWWMap).update(dict.fromkeys(map(str, range(2000))), ttl=1)
    now += 2 * SECOND
    table = store.open("m", LWWMap)
    table.put("new", 1, ttl=1)
    assert (len(table), list(table)) == (1, ["new"])
    assert not store.expiries.hidden


def test_opening_a_map_again_does_not_visit_its_overdue_keys():
    now = 10**18
    store = Store("a", HybridClock(lambda: now))
    table = store.open("m", LWWMap)
    table.update(dict.fromkeys(map(str, range(2000))), ttl=1)
    table.put("new", 1)
    now += 2 * SECOND
    with patch("coterie.crdt.core.expiry.ExpiryIndex.without_overdue", side_effect=AssertionError):
        assert table._cache_visible_leaf()


def test_length_of_an_ormap_leaves_a_mass_expiry_to_the_driver():
    now = 10**18
    store = Store("a", HybridClock(lambda: now))
    table = store.open("m", ORMap)
    for number in range(300):
        table.set(str(number)).add("old", ttl=1)
    now += 2 * SECOND
    assert len(table) == 0
    for key in ("1", "1\0\1a", "1\0\1b"):
        table.set(key).update("ab")
    assert len(table) == 3
    assert not store.expiries.hidden


def test_descending_keys_omit_overdue_keys():
    now = 10**18
    store = Store("a", HybridClock(lambda: now))
    table = store.open("m", LWWMap)
    table.update(dict.fromkeys(map(str, range(300))), ttl=1)
    table["1"] = "kept"
    now += 2 * SECOND
    assert len([*store.key_index.descending(b"")]) == 1
    assert table.popitem() == ("1", "kept")


def test_reads_leave_a_mass_expiry_of_concurrent_writes_to_the_driver():
    now = 10**18
    store, other = (Store(name, HybridClock(lambda: now)) for name in "ba")
    for writer in (store, other):
        now += SECOND
        for key in map(str, range(100)):
            writer.open("m", LWWMap).put(key, writer.replica, ttl=1.5)
            writer.open("s", ORSet).add(key, ttl=1.5)
    store.join(other.fragment_of(other.take_unsent()))
    for expected in (100, 0):
        now += SECOND
        assert len(store.open("m", LWWMap)) == len(store.open("s", ORSet)) == expected
        assert not store.expiries.hidden


def test_length_of_an_ormap_omits_a_few_overdue_keys_among_many_live_keys():
    now = 10**18
    table = Store("a", HybridClock(lambda: now)).open("m", ORMap)
    table.set("live").update(range(100))
    table.set("expired").add(1, ttl=1)
    now += 2 * SECOND
    with patch("coterie.crdt.core.expiry.MAX_KEYS_HIDDEN_BY_READ", 0):
        assert len(table) == 1
