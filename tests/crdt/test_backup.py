"""Backups: the state of one moment, and joined like that of another replica."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import CrdtError, LWWMap, ORMap, ORSet, PNCounter
from coterie.crdt.backup import Backup, Undelete, ranges, without
from coterie.crdt.context import CausalContext
from tests.crdt.cluster import (
    Cluster,
    chances,
    compare,
    cuts,
    held,
    leaf_key,
    make,
    pull,
    replicas,
)
from tests.crdt.corruption import mutated
from tests.crdt.examples import at_least
from tests.crdt.test_counter_parts import TAKEN_OVER, write_parts


def taken(store):
    """A backup of a store to which nothing happens meanwhile."""
    backup = Backup(store)
    while backup.advance():
        pass
    return list(backup.pieces())


def restore(pieces, store):
    store.comparer.begin()
    for span, fragment in ranges(pieces):
        store.comparer.join_range(span, fragment)
    assert store.comparer.progress is None
    store.prune()
    store.check()


class WithBackups(Cluster):
    """Stores that are saved, and restored range by range, while all else goes on."""

    def __init__(self):
        super().__init__()
        self.running = {}
        self.saved = []
        self.restoring = {}

    def back_up(self, i):
        """The next step of a backup. A new store then gets what this one has."""
        store = self.stores[i]
        if i not in self.running:
            self.running[i] = Backup(store)
            store.on_change = self.running[i].notice
        if not self.running[i].advance():
            pieces = list(self.running.pop(i).pieces())
            fresh = make("fresh")
            restore(pieces, fresh)
            assert held(fresh) == held(store)
            if store.comparer.progress is None:  # else it has not seen all that it has
                assert fresh.digest() == store.digest()
            self.saved.append(pieces)

    def restore(self, j, chance):
        """The next range."""
        if j not in self.restoring:
            if not self.saved:
                return
            self.stores[j].comparer.begin()
            pieces = self.saved[chance % len(self.saved)]
            self.restoring[j] = self.parts(pieces, self.stores[j])
        for span, fragment in self.restoring[j]:
            self.stores[j].comparer.join_range(span, fragment)
            return
        del self.restoring[j]
        self.stores[j].prune()

    def parts(self, pieces, _):
        return ranges(pieces)

    def compare(self, i, j, chance):
        if j not in self.restoring:
            super().compare(i, j, chance)

    def settle(self, first=0):
        while self.restoring:
            self.restore(next(iter(self.restoring)), 0)
        super().settle(first)


STEPS = st.one_of(
    cuts,
    st.tuples(st.just("back_up"), replicas),
    st.tuples(st.just("back_up"), replicas),
    st.tuples(st.just("restore"), replicas, chances),
    st.tuples(st.just("restore"), replicas, chances),
)


@patch("coterie.crdt.backup.TAKEN_AT_ONCE", 1)
@patch("coterie.crdt.backup.PIECE_KEYS", 1)
@at_least(48)
@given(st.lists(STEPS, min_size=30, max_size=120))
def test_a_restored_backup_changes_nothing_that_is_known(history):
    cluster = WithBackups().play(history)
    cluster.settle()
    cluster.verify()


class WithoutSome(WithBackups):
    """The same, but two keys of each backup are left out."""

    def parts(self, pieces, store):
        return without(ranges(pieces), is_left_out, left_out(pieces), store)


def is_left_out(key, _):
    return key in (leaf_key("k1"), leaf_key("k2"))


def left_out(pieces):
    entries = [leaf for _, part in ranges(pieces) for leaf in part.entries.items()]
    writes = [write for leaf in entries if is_left_out(*leaf) for write in leaf[1]]
    return CausalContext((replica, at, at) for _, replica, at, _ in writes)


@patch("coterie.crdt.backup.TAKEN_AT_ONCE", 1)
@patch("coterie.crdt.backup.PIECE_KEYS", 1)
@at_least(96)
@given(st.lists(STEPS, min_size=30, max_size=120))
def test_what_is_left_out_of_a_backup_lives_on_where_it_is(history):
    cluster = WithoutSome().play(history)
    cluster.settle()
    cluster.verify()


def filled(name="old"):
    store = make(name)
    store.open("cart", ORMap).map("ann").counter("milk").increment(2)
    store.open("cart", ORMap).map("ann").register("note").set("ripe")
    store.open("m", LWWMap).update({str(number): number for number in range(600)})
    store.open("s", ORSet).add("x")
    store.open("visits", PNCounter).increment(5)
    return store


def values(store):
    return {name: store.open(name, kind).value for name, kind in store.types()}


def test_in_a_new_cluster_everything_is_back():
    old = filled()
    pieces = taken(old)
    one, two = make("one"), make("two")
    for _ in range(2):
        restore(pieces, one)
        assert values(one) == values(old)
    restore(pieces, two)
    one.open("visits", PNCounter).increment()
    pull(one, two)
    assert values(two) == values(one)
    assert two.open("visits", PNCounter).value == 6


def test_what_was_changed_or_deleted_since_stays_so_also_when_the_log_is_cut():
    store = filled()
    pieces = taken(store)
    store.open("m", LWWMap)["1"] = "new"
    del store.open("m", LWWMap)["2"]
    store.open("s", ORSet).clear()
    store.open("visits", PNCounter).reset()
    del store.open("cart", ORMap)["ann"]
    while store.cut(store.context.copy()):
        pass
    before = values(store)
    restore(pieces, store)
    assert values(store) == before


def undelete(pieces, store):
    restore(pieces, store)
    again = Undelete(store)
    for _, fragment in ranges(pieces):
        again.take(fragment)
    while again.finish():
        pass
    return again.written


def test_what_was_deleted_is_written_again_and_reaches_all():
    store, other = filled(), make("other")
    pieces, before = taken(store), values(store)
    pull(store, other)
    entries = other.open("m", LWWMap)
    entries["1"] = "new"
    del entries["2"]
    other.open("s", ORSet).clear()
    other.open("visits", PNCounter).reset()
    del other.open("cart", ORMap)["ann"]
    pull(other, store)
    assert undelete(pieces, store) == 5
    before["m"]["1"] = "new"
    assert values(store) == before
    assert undelete(pieces, store) == 0
    pull(store, other)
    assert values(other) == before


def test_a_counter_that_goes_on_is_not_counted_again():
    store = filled()
    pieces = taken(store)
    visits = store.open("visits", PNCounter)
    visits.reset()
    visits.decrement(3)
    undelete(pieces, store)
    assert visits.value == -3


def test_a_counter_comes_back_whose_parts_were_taken_over():
    store = filled()
    visits = store.open("marked", PNCounter)
    write_parts(visits, TAKEN_OVER)
    pieces = taken(store)
    visits.reset()
    assert undelete(pieces, store) == 1
    assert visits.value == 12


def test_a_name_that_has_another_type_now_keeps_it():
    store = filled()
    pieces = taken(store)
    store.open("s", ORSet).clear()
    store.open("visits", PNCounter).reset()
    store.open("s", PNCounter).increment()
    store.open("visits", ORSet).add("x")
    assert undelete(pieces, store) == 0
    assert values(store)["s"] == 1
    assert values(store)["visits"] == {"x"}


PIECES = taken(filled())


@at_least(48)
@given(st.integers(0, len(PIECES) - 1), st.data())
def test_damaged_pieces_are_refused_or_are_a_state(number, data):
    pieces = [*PIECES]
    pieces[number] = data.draw(mutated(pieces[number]))
    try:
        found = list(ranges(pieces))
    except CrdtError:
        return
    store = make("x")
    store.comparer.begin()
    for span, fragment in found:
        store.comparer.join_range(span, fragment)


def test_pieces_in_another_order_or_without_a_context_are_refused():
    head, first, second, *_ = PIECES
    for wrong in ([head, second, first], [first, second], []):
        with pytest.raises(CrdtError):
            list(ranges(wrong))


def test_a_comparison_that_a_backup_replaces_is_complete():
    store, other = make("store"), filled("other")
    compare(other, store, 0)
    assert store.comparer.progress is not None
    restore(PIECES, store)
    pull(other, store)
    pull(store, other)
    assert store.digest() == other.digest()
