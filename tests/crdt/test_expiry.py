"""Writes with a time to live end at every replica by its own clock, and leave nothing behind."""

import math

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from coterie.crdt import Delta, HybridClock, LWWMap, LWWRegister, ORMap, ORSet, Store
from coterie.crdt.clock import MAX_DRIFT_NS
from coterie.crdt.expiry import TENTH, TTL_MAX
from coterie.crdt.store_format import decode_fragment
from coterie.crdt.values import ENDING
from tests.crdt.cluster import KEYS, SIZE, Cluster, cuts, keys, leaf_key, replicas
from tests.crdt.examples import at_least
from tests.crdt.test_interrupts import every_line

SECOND = 10**9
START = 1_893_456_000 * SECOND


class Time:
    """A time that a test moves, and clocks that differ from it."""

    def __init__(self):
        self.now = START

    def passes(self, seconds):
        self.now += round(seconds * SECOND)

    def clock(self, ahead=0.0):
        return HybridClock(lambda: self.now + round(ahead * SECOND))


@pytest.fixture
def time():
    return Time()


def test_an_entry_is_there_for_its_time_and_no_read_shows_it_afterwards(time):
    a = LWWMap("a", clock=time.clock())
    a.put("session", {"user": [1]}, ttl=30)
    a["theme"] = "dark"
    time.passes(29.9)
    assert a.value == {"session": {"user": [1]}, "theme": "dark"}
    assert a["session"] == {"user": [1]}
    time.passes(0.1)
    assert "session" not in a
    assert a.get("session") is None
    assert list(a.walk()) == list(a.items()) == [("theme", "dark")]
    assert (len(a), list(a)) == (1, ["theme"])
    with pytest.raises(KeyError):
        a.delete("session")


def test_an_entry_says_when_it_ends(time):
    a = LWWMap("a", clock=time.clock())
    a.put("session", 1, ttl=30)
    a["theme"] = "dark"
    assert a.ends_at("session") == START / SECOND + 30
    assert a.ends_at("theme") is None
    b = a.fork("b")
    a.put("session", 2, ttl=10)
    b.put("session", 3, ttl=50)  # at the same time
    a.merge(b)
    lives = 10 if a["session"] == 2 else 50
    assert a.ends_at("session") - START / SECOND == pytest.approx(lives, abs=0.11)
    time.passes(51)
    for absent in ("session", "other"):
        with pytest.raises(KeyError):
            a.ends_at(absent)
    a.delete("theme")
    with pytest.raises(KeyError):
        a.ends_at("theme")


def test_an_element_and_the_value_of_a_register_end_likewise(time):
    s, r = ORSet("a", clock=time.clock()), LWWRegister("a", clock=time.clock())
    s.add("x", ttl=1)
    s.add("y")
    r.set("on", ttl=1)
    assert (s.value, r.value) == ({"x", "y"}, "on")
    time.passes(1)
    assert "x" not in s
    assert (s.value, len(s), r.value) == ({"y"}, 1, None)
    with pytest.raises(KeyError):
        s.remove("x")
    assert not Delta.from_bytes(s.discard("x").to_bytes()).fragment().marks


def test_the_next_write_decides_when_and_whether_an_entry_ends(time):
    a = LWWMap("a", clock=time.clock())
    for _ in range(5):
        a.update({"prolonged": 1, "kept": 1, "shortened": 1}, ttl=2)
        time.passes(1.5)
        assert len(a) == 3
    a["kept"] = 2
    a.put("shortened", 2, ttl=0.1)
    time.passes(0.1)
    assert a.value == {"kept": 2, "prolonged": 1}
    time.passes(10)
    assert a.value == {"kept": 2}


@pytest.mark.parametrize("ttl", [0, -1, math.nan, math.inf, TTL_MAX + 1, 10**400, "30", True, [1]])
def test_what_is_no_time_to_live_is_refused_and_changes_nothing(time, ttl):
    a, s, r = LWWMap("a"), ORSet("a"), LWWRegister("a")
    for write in (
        lambda: a.put("k", 1, ttl=ttl),
        lambda: a.update({"k": 1}, ttl=ttl),
        lambda: s.add("k", ttl=ttl),
        lambda: r.set(1, ttl=ttl),
    ):
        with pytest.raises((TypeError, ValueError), match="ttl is"):
            write()
    assert (a, s, r) == (LWWMap("b"), ORSet("b"), LWWRegister("b"))


def test_of_concurrent_writes_each_ends_at_its_own_time(time):
    a, b = LWWMap("a", clock=time.clock()), LWWMap("b", clock=time.clock())
    a["k"] = "lasting"
    time.passes(1)
    b.put("k", "later", ttl=5)
    a.merge(b)
    assert a["k"] == "later"
    time.passes(5)
    assert a.value == {"k": "lasting"}


@pytest.mark.parametrize("ahead", [-3, 3])
def test_each_replica_goes_by_its_own_clock_and_passes_on_the_whole_write(time, ahead):
    a, other = LWWMap("a", clock=time.clock()), LWWMap("other", clock=time.clock(ahead))
    a.put("k", 1, ttl=10)
    other.merge(a)
    time.passes(10 - ahead - 0.1)
    assert other.value == {"k": 1}
    time.passes(0.1)
    assert other.value == {}
    again = LWWMap("again", clock=time.clock(-3))
    again.merge(other)  # in memory, and not as bytes
    assert again.value == ({} if ahead < 0 else {"k": 1})
    assert again == other


def test_a_slow_clock_follows_others_when_it_gives_an_end(time):
    slow, there = LWWMap("slow", clock=time.clock(-50)), LWWMap("there", clock=time.clock())
    slow.merge(there.put("k", 1))
    there.merge(slow.put("session", 1, ttl=10))
    time.passes(9.9)
    assert "session" in there


def test_no_clock_makes_others_give_an_end_that_is_more_than_the_drift_too_late(time):
    wall = [START + 10**17]
    a = LWWMap("a", clock=HybridClock(lambda: wall[0]))
    a["k"] = 1
    wall[0] = START  # the clock was set
    a.put("session", 1, ttl=1)
    wall[0] += MAX_DRIFT_NS + SECOND
    assert "session" not in a


def test_collect_drops_what_has_ended(time):
    a = LWWMap("a", clock=time.clock())
    a.put("k", "x" * 1000, ttl=1)
    b = a.fork("b")
    time.passes(1)
    assert a.residue == 1
    assert a.collect(a.context) == b.collect(a.context) == 1
    assert a == b
    assert len(a.to_bytes()) < 40


def test_bytes_go_round_with_the_end(time):
    a = ORMap("a", clock=time.clock())
    a.map("m").set("s").add("x", ttl=5)
    a.register("r").set([1, {"b": 2}], ttl=3)
    b = ORMap.from_bytes(a.to_bytes(), "b", clock=time.clock())
    assert b.value == a.value == {"m": {"s": {"x"}}, "r": [1, {"b": 2}]}
    time.passes(3)
    assert b.value == {"m": {"s": {"x"}}}
    time.passes(2)
    assert (b.value, len(b), list(b)) == ({}, 0, [])


def test_a_read_that_is_interrupted_while_it_hides_entries_is_made_good_by_the_next(time):
    for stop in every_line():
        a = LWWMap("a", clock=time.clock())
        a.update({"long": 1, "lasting": 1}, ttl=5)
        a.update({"x": 1, "y": 1}, ttl=1)
        a["lasting"] = 2
        assert len(a) == 4
        time.passes(1.1)
        stop.during(lambda a=a: len(a))
        assert (len(a), list(a)) == (2, ["lasting", "long"])
        time.passes(4)
        assert (len(a), a.value) == (1, {"lasting": 2})


def test_a_write_that_is_interrupted_ends_all_the_same(time):
    for stop in every_line():
        a = LWWMap("a", clock=time.clock())
        a.put("k", 1, ttl=5)
        len(a)
        stop.during(lambda a=a: a.put("k", 2, ttl=1))
        time.passes(1.1)
        assert len(a) == ("k" in a)
        time.passes(4)
        assert (len(a), list(a)) == (0, [])


# In a store.


def stores(time, *ahead):
    return [Store(f"r{number}", time.clock(each)) for number, each in enumerate(ahead)]


def tell(giver, taker, *, all_of=False):
    keys = (
        giver.take_unsent() if not all_of else dict.fromkeys(giver.hashes.range_keys(b"", None), ())
    )
    for _, data in giver.fragments(keys, 1000):
        taker.join(decode_fragment(data))


def end(store, *, at_once=True):
    """What a member does at the end of a write."""
    store.ends.hide()
    for key in list(store.ended):
        if store.drop_ended(key, at_once=at_once):
            del store.ended[key]


def test_nothing_is_left_of_a_million_sessions(time):
    (store,) = stores(time, 0)
    sessions = store.open("sessions", LWWMap)
    for number in range(50):
        sessions.update({f"{number} {each}": each for each in range(20)}, ttl=1)
        sessions.delete(f"{number} 1")
        store.take_records()
        store.take_unsent()
        time.passes(1)
        while store.cut(store.context.copy()):
            pass
        end(store, at_once=False)
    held = (store.entries, store.log, store.ended, store.ends.at)
    assert [len(each) for each in held] == [0] * 4
    assert len(store.hashes.changed) <= 50  # those that were deleted
    assert len(store.ends._planned) <= 64


def test_entries_with_an_end_count_for_the_size_until_they_are_dropped(time):
    (store,) = stores(time, 0)
    m, s, r = store.open("m", LWWMap), store.open("s", ORSet), store.open("r", LWWRegister)
    for write in (lambda ttl: m.put("k", "x" * 1000, ttl), lambda ttl: s.add("x" * 1000, ttl=ttl),
                  lambda ttl: r.set("x" * 1000, ttl)):  # fmt: skip
        before = store.hashes.measure()
        write(10)
        assert 1000 < store.hashes.measure() - before < 1100
    m["k"] = 1
    assert 2000 < store.hashes.measure() < 2200
    time.passes(10)
    store.ends.hide()
    assert 2000 < store.hashes.measure() < 2200
    end(store)
    assert 0 < store.hashes.measure() < 100
    assert not store.hashes._ending


def test_a_clock_that_goes_back_shows_again_what_has_ended(time):
    (store,) = stores(time, 0)
    s = store.open("s", ORSet)
    s.add("k", ttl=10)
    time.passes(20)
    assert (len(s), "k" in s) == (0, False)
    while store.cut(store.context.copy()):
        pass
    time.passes(-15)
    assert ("k" in s, len(s), store.ends.hidden) == (True, 1, {})
    time.passes(5)
    assert len(s) == 0
    assert store.drop_ended(leaf_key("k"), at_once=True, certain=store.clock.wall() - 1) is False
    assert store.drop_ended(leaf_key("k"), at_once=True, doubted=store.context) is False
    assert store.drop_ended(leaf_key("k"), at_once=True)
    assert not store.entries


def test_the_record_on_disk_goes_too(time):
    (store,) = stores(time, 0)
    store.open("s", ORSet).add("k", ttl=1)
    records = dict(store.take_records())
    time.passes(1)
    end(store)
    changed = dict(store.take_records())
    assert changed[b"k" + leaf_key("k")] is None
    again = Store("again", time.clock())
    again.load({key: data for key, data in records.items() if data is not None})
    assert (list(again.types()), len(again.open("s", ORSet))) == ([], 0)


def test_hashes_count_only_what_lasts_so_that_clocks_make_no_difference(time):
    one, two = stores(time, 0, 30)
    one.open("s", ORSet).add("k", ttl=20)
    one.open("m", LWWMap)["k"] = 1
    tell(one, two)
    end(two)
    assert ("k" in one.open("s", ORSet), "k" in two.open("s", ORSet)) == (True, False)
    assert one.digest() == two.digest()
    hashes = [store.hashes.range_hashes(b"", [b""], 9) for store in (one, two)]
    assert hashes[0] != hashes[1], "a newcomer lacks it"


def test_a_member_whose_clock_is_ahead_passes_on_what_has_ended_there(time):
    one, fast, last = stores(time, 0, 3600, 0)
    one.open("s", ORSet).add("k", ttl=20)
    tell(one, fast)
    end(fast, at_once=False)
    assert "k" not in fast.open("s", ORSet)
    tell(fast, last, all_of=True)
    assert "k" in last.open("s", ORSet)


class Ending(Cluster):
    """Stores whose clocks differ, and writes that end."""

    def __init__(self):
        super().__init__()
        self.time = Time()
        self.stores = stores(self.time, *(7 * number - 7 for number in range(SIZE)))
        self.sets = [store.open("s", ORSet) for store in self.stores]

    def write_for(self, i, key, ttl):
        self._happens(i, key)
        self.sets[i].add(key, ttl=ttl)
        assert key in self.sets[i]

    def wait(self, seconds):
        self.time.passes(seconds)
        for store, there in zip(self.stores, self.sets, strict=True):
            for key in KEYS:
                live = [write[3] for write in store.entries.get(leaf_key(key), ())]
                ends = [payload.end * TENTH for payload in live if type(payload) in ENDING]
                shown = len(ends) < len(live) or max(ends, default=0) > store.clock.wall()
                assert (key in there) is shown
            assert len(there) == len(list(there)) == sum(key in there for key in KEYS)

    def end(self, i, at_once):
        end(self.stores[i], at_once=at_once)


ending = st.one_of(
    cuts,
    st.tuples(st.just("write_for"), replicas, keys, st.sampled_from([0.1, 5, 20])),
    st.tuples(st.just("write_for"), replicas, keys, st.sampled_from([0.1, 5, 20])),
    st.tuples(st.just("wait"), st.sampled_from([0.1, 5, 20])),
    st.tuples(st.just("end"), replicas, st.booleans()),
)


def ends_everywhere(history):
    """When all has ended, every store has exactly the live writes that have no end."""
    cluster = Ending().play(history)
    cluster.settle()
    cluster.wait(100)
    for number in range(SIZE):
        cluster.end(number, at_once=True)
    cluster.settle()
    cluster.verify()
    assert all(not store.ends.at and not store.ended for store in cluster.stores)


@at_least(36)
@given(st.lists(ending, min_size=20, max_size=80))
@example([("write_for", 0, "k0", 5), ("write", 1, "k0"), ("push", 0, 1, 1), ("end", 1, True)])
def test_stores_whose_clocks_differ_end_in_the_same_state(history):
    ends_everywhere(history)
