"""Pickling and copying of values and deltas. No two live values may share a replica name."""

import copy
import pickle
import subprocess
import sys
from base64 import b64encode
from concurrent.futures import ThreadPoolExecutor

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import (
    BoundedCounter,
    HybridClock,
    InsufficientRights,
    LWWMap,
    ORMap,
    ORSet,
    PNCounter,
    Store,
)
from coterie.node import BlockingNode, Config
from tests.crdt.histories import ReplicaGroup, histories
from tests.crdt.laws import SUBJECTS, change


def reload(value, protocol=None):
    return pickle.loads(pickle.dumps(value, protocol))


both_ways = pytest.mark.parametrize("duplicate", [reload, copy.deepcopy])


class ManualTime:
    """A source of time that can be pickled."""

    def __init__(self):
        self.seconds = 1000

    def now(self):
        return self.seconds * 10**9


class Basket(ORSet):
    __slots__ = ("__dict__", "owner")

    def __init__(self, owner):
        super().__init__("basket")
        self.owner, self.notes = owner, []


@pytest.mark.parametrize("subject", SUBJECTS, ids=repr)
@given(data=st.data())
def test_copies_behave_like_forks_after_any_history(subject, data):
    """The history leaves gaps in the contexts, tombstones, nested values and writes with a TTL."""
    group = ReplicaGroup(subject).run(data.draw(histories(subject, 12)))
    protocol = data.draw(st.integers(0, pickle.HIGHEST_PROTOCOL))
    for delta, _ in group.deltas:
        assert reload(delta, protocol) == copy.deepcopy(delta) == delta

    original = group.values["a"]
    before, pickled = original.to_bytes(), pickle.dumps(original, protocol)
    copies = [pickle.loads(pickled), pickle.loads(pickled), copy.deepcopy(original)]
    assert len({value.replica for value in (original, *copies)}) == 4
    deltas = []
    for clone in copies:
        assert (type(clone), clone.to_bytes()) == (subject.type, before)
        call, fork = data.draw(subject.changes), original.fork(clone.replica)
        delta = change(clone, call)
        assert (delta is None) == (change(fork, call) is None)
        assert clone.context == fork.context
        deltas += [] if delta is None else [reload(delta, protocol)]
    assert original.to_bytes() == before

    change(original, data.draw(subject.changes))
    from_deltas = original.fork(original.replica)
    for delta in deltas:
        from_deltas.merge(delta)
    for clone in copies:
        original.merge(clone)
    original._kernel.check()
    assert subject.read(original) == subject.read(from_deltas)


def test_increments_of_one_pickle_in_two_processes_both_count():
    counter = PNCounter("a")
    counter.increment(5)
    program = (
        "import base64, pickle, sys; counter = pickle.loads(base64.b64decode(sys.argv[1]));"
        " pickle.dump(counter.increment(), sys.stdout.buffer)"
    )
    command = [sys.executable, "-c", program, b64encode(pickle.dumps(counter)).decode()]
    for _ in range(2):
        counter.increment()
        counter.merge(pickle.loads(subprocess.check_output(command)))
    assert counter.value == 9


@pytest.mark.parametrize("subject", SUBJECTS, ids=repr)
def test_shallow_copy_is_plain_data_or_a_new_replica(subject):
    value = subject.new("a")
    clone = copy.copy(value)
    if subject.type in (LWWMap, ORMap, ORSet):
        assert type(clone) in (dict, set)
    else:
        change(clone, subject.sample)
        assert clone.replica != "a"
        assert value == subject.new("a") != clone


def test_names_of_copies_of_copies_do_not_grow():
    first = reload(ORSet("a"))
    assert len(reload(first).replica) == len(first.replica)


@both_ways
def test_rights_are_not_duplicated(duplicate):
    seats = BoundedCounter("a")
    seats.increment(5)
    clone = duplicate(seats)
    with pytest.raises(InsufficientRights):
        clone.decrement()
    clone.merge(seats.transfer(2, clone.replica))
    assert (seats.rights, clone.rights, clone.value) == (3, 2, 5)


@both_ways
def test_nested_value_is_copied_with_its_map(duplicate):
    carts = ORMap("a")
    milk = carts.map("ann").counter("milk")
    milk.increment(2)
    milk_copy, carts_copy = duplicate([milk, carts])
    delta = milk_copy.increment()
    assert (milk.value, carts_copy.value) == (2, {"ann": {"milk": 3}})
    milk.increment()
    carts.merge(delta)
    carts.merge(copy.copy(milk).increment())
    assert milk.value == 5


@both_ways
def test_subclass_keeps_its_attributes(duplicate):
    basket = Basket("ann")
    basket.add("milk")
    clone = duplicate(basket)
    basket.notes.append("urgent")
    assert (type(clone), clone.value, clone.owner, clone.notes) == (Basket, {"milk"}, "ann", [])


def test_deep_copy_shares_the_clock_and_a_pickle_includes_it():
    time = ManualTime()
    sessions = LWWMap("a", clock=HybridClock(time.now))
    sessions.put("key", 1, ttl=60)
    deep, (loaded, loaded_time) = copy.deepcopy(sessions), reload((sessions, time))
    time.seconds += 61
    assert (deep.value, loaded.value) == ({}, {"key": 1})
    loaded_time.seconds += 61
    assert loaded.value == {}


def test_object_can_be_the_source_of_time_of_its_own_value():
    time = ManualTime()
    time.sessions = LWWMap("a", clock=HybridClock(time.now))
    time.sessions.put("key", 1, ttl=60)
    loaded = reload(time)
    assert loaded.sessions == {"key": 1}
    loaded.seconds += 61
    assert loaded.sessions == {}


def test_clock_that_cannot_be_pickled_continues_from_its_current_time():
    seconds = 1000
    sessions = LWWMap("a", clock=HybridClock(lambda: seconds * 10**9, max_drift_ns=7))
    sessions.put("short", 1, ttl=60)
    sessions.put("long", 2, ttl=86_400)
    seconds += 61
    loaded = reload(sessions)
    assert (loaded.value, loaded.clock.max_drift_ns) == ({"long": 2}, 7)


def test_pickling_waits_for_an_update_in_another_thread():
    elements = ORSet("a")
    with ThreadPoolExecutor(1) as pool:
        with elements._lock.critical_section:
            loaded = pool.submit(reload, elements)
            with pytest.raises(TimeoutError):
                loaded.result(0.05)
        assert loaded.result() == elements


@both_ways
def test_value_of_a_store_is_refused(duplicate):
    with pytest.raises(TypeError, match="PNCounter that belongs to a node or a store"):
        duplicate(Store("a", HybridClock()).open("visits", PNCounter))


@pytest.mark.needs_packages("pydantic")
@both_ways
def test_value_of_a_node_is_refused_but_its_forks_and_deltas_are_not(duplicate):
    with BlockingNode(Config(name="a", secret="s" * 40, bind="127.0.0.1:0")) as node:
        entries = node.map("m")
        delta = entries.put("key", 1, ttl=3600)
        for value in (entries, node.ormap("o").counter("c"), node.map("t", type=int)):
            with pytest.raises(TypeError, match=r"belongs to a node.*`fork\(replica\)`"):
                duplicate(value)
        assert duplicate(entries.fork("b")) == {"key": 1}
        assert duplicate(delta) == delta
        copy.copy(node.counter("c")).increment()
        assert node.counter("c").value == 1
