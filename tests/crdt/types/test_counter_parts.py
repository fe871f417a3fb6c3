"""Tests for counters with many parts, which must stay exact and fast to read."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import BoundedCounter, GCounter, PNCounter
from coterie.crdt.types import counter as module
from coterie.crdt.types.counter import MAX_UNCACHED_PARTS
from tests.crdt.cluster import new_store, pull
from tests.crdt.counter_parts import TAKEN_OVER, write_parts

REPLICAS = 4
replica_indexes = st.integers(0, REPLICAS - 1)
steps = st.one_of(
    st.tuples(st.just("add"), replica_indexes, st.integers(-3, 5)),
    st.tuples(st.just("add"), replica_indexes, st.integers(1, 3)),
    st.tuples(st.just("merge"), replica_indexes, replica_indexes),
    st.tuples(st.just("merge"), replica_indexes, replica_indexes),
    st.tuples(st.just("reset"), replica_indexes, replica_indexes),
    st.tuples(st.just("restart"), replica_indexes, replica_indexes),
)


class CounterModel:
    """Counter replicas, and an oracle that tracks which updates each replica has seen."""

    def __init__(self):
        self.counters = [PNCounter(f"r{at}.0") for at in range(REPLICAS)]
        self.amounts = []
        self.seen = [set() for _ in range(REPLICAS)]
        self.reset = [set() for _ in range(REPLICAS)]
        self.restarts = [0] * REPLICAS

    def run(self, what, at, number):
        counter = self.counters[at]
        if what == "add":
            (counter.increment if number >= 0 else counter.decrement)(abs(number))
            self.seen[at].add(len(self.amounts))
            self.amounts.append(number)
        elif what == "merge":
            self.merge(at, number)
        elif what == "reset":
            counter.reset()
            self.reset[at] |= self.seen[at]
        else:
            self.restarts[at] += 1
            self.counters[at] = counter.fork(f"r{at}.{self.restarts[at]}")
        assert self.counters[at].value == self.expected(at), (what, at, number)

    def merge(self, at, other):
        self.counters[at].merge(self.counters[other])
        self.seen[at] |= self.seen[other]
        self.reset[at] |= self.reset[other]

    def expected(self, at):
        return sum(self.amounts[change] for change in self.seen[at] - self.reset[at])


@pytest.mark.parametrize("few_parts", [0, MAX_UNCACHED_PARTS], ids=["cached", "added up"])
@given(history=st.lists(steps, min_size=10, max_size=60))
def test_every_update_counts_once(few_parts, history):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, "MAX_UNCACHED_PARTS", few_parts)
        model = CounterModel()
        for step in history:
            model.run(*step)
        for _ in range(2):
            for at in range(REPLICAS):
                model.merge(0, at)
                model.merge(at, 0)
        assert {counter.value for counter in model.counters} == {model.expected(0)}


@pytest.mark.parametrize("others", [0, 3 * MAX_UNCACHED_PARTS])
def test_parts_taken_over_by_release_0_3_count_once(others):
    store = new_store("reader")
    counter = store.open("visits", PNCounter)
    write_parts(counter, {f"other {at}": (1, 0, 0, 0) for at in range(others)} | TAKEN_OVER)
    assert counter.value == others + 12
    # Apply a reset that had not seen the takeover mark.
    write_parts(counter, {"new": (14, 2, 14, 2)})
    assert counter.value == others + 5
    counter.reset()
    counter.increment(2)
    assert counter.value == 2


@pytest.mark.parametrize("kind", [GCounter, PNCounter, BoundedCounter])
def test_read_after_merge_visits_only_changed_parts(kind, monkeypatch):
    reader = new_store("reader")
    for boot in range(100):
        writer = new_store(f"boot {boot}")
        writer.open("visits", kind).increment(2)
        pull(writer, reader)
    counter = reader.open("visits", kind)
    assert counter.value == 200
    writer.open("visits", kind).increment(5)
    pull(writer, reader)
    visited, real = [], kind._terms

    def terms(name, entry):
        visited.append(name)
        return real(name, entry)

    monkeypatch.setattr(kind, "_terms", staticmethod(terms))
    assert counter.value == 205
    assert set(visited) == {b"boot 99"}
