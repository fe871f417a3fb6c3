"""Tests for TTLs: writes expire by each replica's own clock, and leave nothing behind."""

import gc
import math

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from coterie.crdt import Delta, HybridClock, LWWMap, LWWRegister, ORMap, ORSet, Store
from coterie.crdt.core.clock import MAX_DRIFT_NS
from coterie.crdt.core.expiry import EXPIRY_UNIT_NS, MAX_TTL_SECONDS
from coterie.crdt.core.values import expiry_of, is_expiring
from coterie.crdt.store.formats import decode_fragment
from tests.crdt.cluster import KEYS, SIZE, Cluster, keys, leaf_key, replicas, steps_with_truncation
from tests.crdt.examples import at_least
from tests.crdt.fault_injection import every_line

SECOND = 10**9
START = 1_893_456_000 * SECOND


class FakeTime:
    """A manually advanced time source that provides skewed clocks."""

    def __init__(self):
        self.now = START

    def advance(self, seconds):
        self.now += round(seconds * SECOND)

    def clock(self, ahead=0.0):
        return HybridClock(lambda: self.now + round(ahead * SECOND))


@pytest.fixture
def time():
    return FakeTime()


def test_entry_is_visible_until_its_ttl_passes(time):
    a = LWWMap("a", clock=time.clock())
    a.put("session", {"user": [1]}, ttl=30)
    a["theme"] = "dark"
    time.advance(29.9)
    assert a.value == {"session": {"user": [1]}, "theme": "dark"}
    assert a["session"] == {"user": [1]}
    time.advance(0.1)
    assert "session" not in a
    assert a.get("session") is None
    assert list(a.walk()) == list(a.items()) == [("theme", "dark")]
    assert (len(a), list(a)) == (1, ["theme"])
    with pytest.raises(KeyError):
        a.delete("session")


def test_ends_at_returns_the_expiry_time(time):
    a = LWWMap("a", clock=time.clock())
    a.put("session", 1, ttl=30)
    a["theme"] = "dark"
    assert a.ends_at("session") == START / SECOND + 30
    assert a.ends_at("theme") is None
    b = a.fork("b")
    a.put("session", 2, ttl=10)
    b.put("session", 3, ttl=50)  # Concurrent with the write above.
    a.merge(b)
    ttl = 10 if a["session"] == 2 else 50
    assert a.ends_at("session") - START / SECOND == pytest.approx(ttl, abs=0.11)
    time.advance(51)
    for absent in ("session", "other"):
        with pytest.raises(KeyError):
            a.ends_at(absent)
    a.delete("theme")
    with pytest.raises(KeyError):
        a.ends_at("theme")


def test_set_elements_and_register_values_expire(time):
    s, r = ORSet("a", clock=time.clock()), LWWRegister("a", clock=time.clock())
    s.add("x", ttl=1)
    s.add("y")
    r.set("on", ttl=1)
    assert (s.value, r.value) == ({"x", "y"}, "on")
    time.advance(1)
    assert "x" not in s
    assert (s.value, len(s), r.value) == ({"y"}, 1, None)
    with pytest.raises(KeyError):
        s.remove("x")
    assert not Delta.from_bytes(s.discard("x").to_bytes()).fragment().key_contexts


def test_new_write_replaces_the_ttl(time):
    a = LWWMap("a", clock=time.clock())
    for _ in range(5):
        a.update({"prolonged": 1, "kept": 1, "shortened": 1}, ttl=2)
        time.advance(1.5)
        assert len(a) == 3
    a["kept"] = 2
    a.put("shortened", 2, ttl=0.1)
    time.advance(0.1)
    assert a.value == {"kept": 2, "prolonged": 1}
    time.advance(10)
    assert a.value == {"kept": 2}


@pytest.mark.parametrize(
    "ttl", [0, -1, math.nan, math.inf, MAX_TTL_SECONDS + 1, 10**400, "30", True, [1]]
)
def test_invalid_ttl_is_rejected_and_changes_nothing(time, ttl):
    a, s, r = LWWMap("a"), ORSet("a"), LWWRegister("a")
    for write in (
        lambda: a.put("k", 1, ttl=ttl),
        lambda: a.update({"k": 1}, ttl=ttl),
        lambda: s.add("k", ttl=ttl),
        lambda: r.set(1, ttl=ttl),
    ):
        with pytest.raises((TypeError, ValueError), match="ttl must be"):
            write()
    assert (a, s, r) == (LWWMap("b"), ORSet("b"), LWWRegister("b"))


def test_concurrent_writes_expire_independently(time):
    a, b = LWWMap("a", clock=time.clock()), LWWMap("b", clock=time.clock())
    a["k"] = "lasting"
    time.advance(1)
    b.put("k", "later", ttl=5)
    a.merge(b)
    assert a["k"] == "later"
    time.advance(5)
    assert a.value == {"k": "lasting"}


@pytest.mark.parametrize("ahead", [-3, 3])
def test_replica_uses_its_own_clock_and_forwards_the_full_write(time, ahead):
    a, other = LWWMap("a", clock=time.clock()), LWWMap("other", clock=time.clock(ahead))
    a.put("k", 1, ttl=10)
    other.merge(a)
    time.advance(10 - ahead - 0.1)
    assert other.value == {"k": 1}
    time.advance(0.1)
    assert other.value == {}
    again = LWWMap("again", clock=time.clock(-3))
    # Merge the object instead of its bytes, so that the payload keeps its expired type.
    again.merge(other)
    assert again.value == ({} if ahead < 0 else {"k": 1})
    assert again == other


def test_slow_clock_follows_peers_when_computing_expiry(time):
    slow, there = LWWMap("slow", clock=time.clock(-50)), LWWMap("there", clock=time.clock())
    slow.merge(there.put("k", 1))
    there.merge(slow.put("session", 1, ttl=10))
    time.advance(9.9)
    assert "session" in there


def test_wrong_clock_delays_expiry_by_at_most_the_drift_limit(time):
    wall = [START + 10**17]
    a = LWWMap("a", clock=HybridClock(lambda: wall[0]))
    a["k"] = 1
    wall[0] = START  # The clock is corrected.
    a.put("session", 1, ttl=1)
    wall[0] += MAX_DRIFT_NS + SECOND
    assert "session" not in a


def test_collect_drops_expired_writes(time):
    a = LWWMap("a", clock=time.clock())
    a.put("k", "x" * 1000, ttl=1)
    b = a.fork("b")
    time.advance(1)
    assert a.residue == 1
    assert a.collect(a.context) == b.collect(a.context) == 1
    assert a == b
    assert len(a.to_bytes()) < 40


def test_expiry_time_survives_serialization(time):
    a = ORMap("a", clock=time.clock())
    a.map("m").set("s").add("x", ttl=5)
    a.register("r").set([1, {"b": 2}], ttl=3)
    b = ORMap.from_bytes(a.to_bytes(), "b", clock=time.clock())
    assert b.value == a.value == {"m": {"s": {"x"}}, "r": [1, {"b": 2}]}
    time.advance(3)
    assert b.value == {"m": {"s": {"x"}}}
    time.advance(2)
    assert (b.value, len(b), list(b)) == ({}, 0, [])


def test_interrupted_expiry_is_completed_by_the_next_read(time):
    for injector in every_line():
        a = LWWMap("a", clock=time.clock())
        a.update({"long": 1, "lasting": 1}, ttl=5)
        a.update({"x": 1, "y": 1}, ttl=1)
        a["lasting"] = 2
        assert len(a) == 4
        time.advance(1.1)
        injector.during(lambda a=a: len(a))
        assert (len(a), list(a)) == (2, ["lasting", "long"])
        time.advance(4)
        assert (len(a), a.value) == (1, {"lasting": 2})


def test_interrupted_write_still_expires(time):
    for injector in every_line():
        a = LWWMap("a", clock=time.clock())
        a.put("k", 1, ttl=5)
        len(a)
        injector.during(lambda a=a: a.put("k", 2, ttl=1))
        time.advance(1.1)
        assert len(a) == ("k" in a)
        time.advance(4)
        assert (len(a), list(a)) == (0, [])


# In a store.


def stores(time, *ahead):
    return [Store(f"r{number}", time.clock(each)) for number, each in enumerate(ahead)]


def send(sender, receiver, *, all_keys=False):
    keys = (
        sender.take_unsent()
        if not all_keys
        else dict.fromkeys(sender.hashes.range_keys(b"", None), ())
    )
    for _, data in sender.encode_messages(keys, 1000):
        receiver.join(decode_fragment(data))


def expire(store, *, at_once=True):
    """Hide and drop expired writes, as a member does when its expiry timer fires."""
    store.expiries.hide()
    for key in list(store.queues.newly_expired):
        if store.drop_expired(key, include_unstable=at_once):
            del store.queues.newly_expired[key]


def test_expired_sessions_leave_no_state_behind(time):
    (store,) = stores(time, 0)
    sessions = store.open("sessions", LWWMap)
    for number in range(50):
        sessions.update({f"{number} {each}": each for each in range(20)}, ttl=1)
        sessions.delete(f"{number} 1")
        store.take_records()
        store.take_unsent()
        time.advance(1)
        while store.truncate_log(store.context.copy()):
            pass
        expire(store, at_once=False)
    held = (store.entries, store.log, store.queues.newly_expired, store.expiries.deadlines)
    assert [len(each) for each in held] == [0] * 4
    assert len(store.hashes.changed) <= 50  # Only the deleted keys remain.
    assert len(store.expiries._queue) == 0


def test_expiring_entries_count_toward_size_until_dropped(time):
    (store,) = stores(time, 0)
    m, s, r = store.open("m", LWWMap), store.open("s", ORSet), store.open("r", LWWRegister)
    for write in (lambda ttl: m.put("k", "x" * 1000, ttl), lambda ttl: s.add("x" * 1000, ttl=ttl),
                  lambda ttl: r.set("x" * 1000, ttl)):  # fmt: skip
        before = store.hashes.measure()
        write(10)
        assert 1000 < store.hashes.measure() - before < 1100
    m["k"] = 1
    assert 2000 < store.hashes.measure() < 2200
    time.advance(10)
    store.expiries.hide()
    assert 2000 < store.hashes.measure() < 2200
    expire(store)
    assert 0 < store.hashes.measure() < 100
    assert not store.hashes._range_only


def test_expired_write_reappears_when_the_clock_moves_back(time):
    (store,) = stores(time, 0)
    s = store.open("s", ORSet)
    s.add("k", ttl=10)
    time.advance(20)
    assert (len(s), "k" in s) == (0, False)
    while store.truncate_log(store.context.copy()):
        pass
    time.advance(-15)
    assert ("k" in s, len(s), store.expiries.hidden) == (True, 1, {})
    time.advance(5)
    assert len(s) == 0
    assert (
        store.drop_expired(
            leaf_key("k"), include_unstable=True, confirmed_ns=store.clock.wall() - 1
        )
        is False
    )
    assert store.drop_expired(leaf_key("k"), include_unstable=True, exempt=store.context) is False
    assert store.drop_expired(leaf_key("k"), include_unstable=True)
    assert not store.entries


def test_dropping_expired_write_deletes_its_record(time):
    (store,) = stores(time, 0)
    store.open("s", ORSet).add("k", ttl=1)
    records = dict(store.take_records())
    time.advance(1)
    expire(store)
    changed = dict(store.take_records())
    assert changed[b"k" + leaf_key("k")] is None
    again = Store("again", time.clock())
    again.load({key: data for key, data in records.items() if data is not None})
    assert (list(again.types()), len(again.open("s", ORSet))) == ([], 0)


def test_digest_excludes_expiring_writes(time):
    one, two = stores(time, 0, 30)
    one.open("s", ORSet).add("k", ttl=20)
    one.open("m", LWWMap)["k"] = 1
    send(one, two)
    expire(two)
    assert ("k" in one.open("s", ORSet), "k" in two.open("s", ORSet)) == (True, False)
    assert one.digest() == two.digest()
    hashes = [store.hashes.range_hashes(b"", [b""], 9) for store in (one, two)]
    assert hashes[0] != hashes[1], (
        "range hashes must include expiring writes, which a newcomer needs"
    )


def test_member_with_fast_clock_forwards_locally_expired_writes(time):
    one, fast, last = stores(time, 0, 3600, 0)
    one.open("s", ORSet).add("k", ttl=20)
    send(one, fast)
    expire(fast, at_once=False)
    assert "k" not in fast.open("s", ORSet)
    send(fast, last, all_keys=True)
    assert "k" in last.open("s", ORSet)


class ExpiringCluster(Cluster):
    """A cluster with skewed clocks and expiring writes."""

    def __init__(self):
        super().__init__()
        self.time = FakeTime()
        self.stores = stores(self.time, *(7 * number - 7 for number in range(SIZE)))
        self.sets = [store.open("s", ORSet) for store in self.stores]

    def write_with_ttl(self, i, key, ttl):
        self._record_replaced(i, key)
        self.sets[i].add(key, ttl=ttl)
        assert key in self.sets[i]

    def wait(self, seconds):
        self.time.advance(seconds)
        for store, there in zip(self.stores, self.sets, strict=True):
            for key in KEYS:
                live = [write[3] for write in store.entries.get(leaf_key(key), ())]
                ends = [
                    expiry_of(payload) * EXPIRY_UNIT_NS for payload in live if is_expiring(payload)
                ]
                shown = len(ends) < len(live) or max(ends, default=0) > store.clock.wall()
                assert (key in there) is shown
            assert len(there) == len(list(there)) == sum(key in there for key in KEYS)

    def expire(self, i, at_once):
        expire(self.stores[i], at_once=at_once)


steps_with_expiry = st.one_of(
    steps_with_truncation,
    st.tuples(st.just("write_with_ttl"), replicas, keys, st.sampled_from([0.1, 5, 20])),
    st.tuples(st.just("write_with_ttl"), replicas, keys, st.sampled_from([0.1, 5, 20])),
    st.tuples(st.just("wait"), st.sampled_from([0.1, 5, 20])),
    st.tuples(st.just("expire"), replicas, st.booleans()),
)


def assert_converges_after_expiry(history):
    """Assert that after all TTLs pass, every store has exactly the live writes without a TTL."""
    cluster = ExpiringCluster().run(history)
    cluster.converge()
    cluster.wait(100)
    for number in range(SIZE):
        cluster.expire(number, at_once=True)
    cluster.converge()
    cluster.verify()
    assert all(
        not store.expiries.deadlines and not store.queues.newly_expired for store in cluster.stores
    )


@pytest.mark.slow
@at_least(36)
@given(st.lists(steps_with_expiry, min_size=20, max_size=80))
@example(
    [("write_with_ttl", 0, "k0", 5), ("write", 1, "k0"), ("push", 0, 1, 1), ("expire", 1, True)]
)
def test_stores_with_skewed_clocks_converge(history):
    assert_converges_after_expiry(history)


def test_entries_with_a_ttl_add_no_objects_to_the_garbage_collector(request):
    # Ignoring the existing objects makes the collections fast.
    gc.freeze()
    request.addfinalizer(gc.unfreeze)

    def tracked_objects():
        # Each collection stops tracking one level of nested tuples.
        for _ in range(3):
            gc.collect()
        return len(gc.get_objects())

    writer, reader = LWWMap("a"), LWWMap("b")
    before = tracked_objects()
    for number in range(2000):
        writer.put(str(number), {"cart": [number]}, ttl=1000 + number)
    reader.merge(LWWMap.from_bytes(writer.to_bytes(), "c"))
    assert len(reader) == 2000
    assert tracked_objects() - before < 200
