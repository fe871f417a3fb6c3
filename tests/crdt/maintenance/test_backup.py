"""Tests for backups, which are consistent snapshots and merge like the state of a replica."""

from itertools import islice
from unittest.mock import patch

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import CrdtError, LWWMap, MVRegister, ORMap, ORSet, PNCounter
from coterie.crdt.maintenance.backup import Backup, ranges
from coterie.crdt.store.write_limits import WriteLimits
from coterie.gossip.restore.options import RestoreOptions
from coterie.gossip.restore.replicated import StoreRestore
from coterie.gossip.restore.report import Tally
from tests.crdt.cluster import (
    Cluster,
    leaf_key,
    live_dots,
    new_store,
    pull,
    range_sync,
    replicas,
    seeds,
    steps_with_truncation,
)
from tests.crdt.corruption import mutated
from tests.crdt.counter_parts import TAKEN_OVER, write_parts
from tests.crdt.examples import at_least


def take_backup(store):
    """Return the chunks of a backup of an idle store."""
    backup = Backup(store)
    while backup.advance():
        pass
    return list(backup.chunks())


def restore(pieces, store):
    store.range_merger.begin()
    for span, fragment in ranges(pieces):
        store.range_merger.join_range(span, fragment)
    assert store.range_merger.progress is None
    store.prune()
    store.check()


def previewed(pieces, store, is_untrusted=lambda *_: False, **options):
    restoration = StoreRestore(store, lambda: pieces, RestoreOptions(**options), is_untrusted)
    list(restoration.scan())
    list(restoration.preview([], Tally()))
    # The model of the cluster does not expect the write of an import record.
    restoration.provenance.record_imports = lambda: None
    return restoration


class WithBackups(Cluster):
    """A cluster whose stores are backed up and restored incrementally, between other steps."""

    def __init__(self):
        super().__init__()
        self.running = {}
        self.saved = []
        self.restoring = {}

    def back_up(self, i):
        """Advance a backup. When it completes, check that it restores the store's state."""
        store = self.stores[i]
        if i not in self.running:
            self.running[i] = Backup(store)
            store.on_change = self.running[i].notice
        if not self.running[i].advance():
            pieces = list(self.running.pop(i).chunks())
            fresh = new_store("fresh")
            restore(pieces, fresh)
            assert live_dots(fresh) == live_dots(store)
            # During a range sync, the store has writes that its context does not cover yet.
            if store.range_merger.progress is None:
                assert fresh.digest() == store.digest()
            self.saved.append(pieces)

    def restore(self, j, seed):
        """Restore the next key range of a saved backup into store `j`."""
        if j not in self.restoring:
            if not self.saved:
                return
            self.stores[j].range_merger.begin()
            pieces = self.saved[seed % len(self.saved)]
            self.restoring[j] = self.parts(pieces, self.stores[j])
        for span, fragment in self.restoring[j]:
            self.stores[j].range_merger.join_range(span, fragment)
            return
        del self.restoring[j]
        self.stores[j].prune()

    def parts(self, pieces, store):
        return previewed(pieces, store).merged_ranges()

    def range_sync(self, i, j, seed):
        if j not in self.restoring:
            super().range_sync(i, j, seed)

    def converge(self, first=0):
        while self.restoring:
            self.restore(next(iter(self.restoring)), 0)
        super().converge(first)


STEPS = st.one_of(
    steps_with_truncation,
    st.tuples(st.just("back_up"), replicas),
    st.tuples(st.just("back_up"), replicas),
    st.tuples(st.just("restore"), replicas, seeds),
    st.tuples(st.just("restore"), replicas, seeds),
)


@pytest.mark.slow
@patch("coterie.crdt.maintenance.backup.SNAPSHOT_SLICE_KEYS", 1)
@patch("coterie.crdt.maintenance.backup.BACKUP_CHUNK_KEYS", 1)
@at_least(48)
@given(st.lists(STEPS, min_size=30, max_size=120))
def test_restoring_a_backup_preserves_convergence(history):
    cluster = WithBackups().run(history)
    cluster.converge()
    cluster.verify()


class WithExcludedKeys(WithBackups):
    """A cluster that excludes two keys from every backup it restores."""

    def parts(self, pieces, store):
        return previewed(pieces, store, is_excluded).merged_ranges()


def is_excluded(key, _):
    return key in (leaf_key("k1"), leaf_key("k2"))


@pytest.mark.slow
@patch("coterie.crdt.maintenance.backup.SNAPSHOT_SLICE_KEYS", 1)
@patch("coterie.crdt.maintenance.backup.BACKUP_CHUNK_KEYS", 1)
@at_least(96)
@given(st.lists(STEPS, min_size=30, max_size=120))
def test_keys_excluded_from_a_restore_survive_on_other_replicas(history):
    cluster = WithExcludedKeys().run(history)
    cluster.converge()
    cluster.verify()


def populated_store(name="old"):
    store = new_store(name)
    store.open("cart", ORMap).map("ann").counter("milk").increment(2)
    store.open("cart", ORMap).map("ann").register("note").set("ripe")
    store.open("m", LWWMap).update({str(number): number for number in range(600)})
    store.open("s", ORSet).add("x")
    store.open("visits", PNCounter).increment(5)
    return store


def values(store):
    return {name: store.open(name, kind).value for name, kind in store.types()}


def test_restore_into_new_cluster_recovers_everything():
    old = populated_store()
    pieces = take_backup(old)
    one, two = new_store("one"), new_store("two")
    for _ in range(2):
        restore(pieces, one)
        assert values(one) == values(old)
    restore(pieces, two)
    one.open("visits", PNCounter).increment()
    pull(one, two)
    assert values(two) == values(one)
    assert two.open("visits", PNCounter).value == 6


def test_restore_keeps_later_updates_and_deletes_after_log_truncation():
    store = populated_store()
    pieces = take_backup(store)
    store.open("m", LWWMap)["1"] = "new"
    del store.open("m", LWWMap)["2"]
    store.open("s", ORSet).clear()
    store.open("visits", PNCounter).reset()
    del store.open("cart", ORMap)["ann"]
    while store.truncate_log(store.context.copy()):
        pass
    before = values(store)
    restore(pieces, store)
    assert values(store) == before


def undelete(pieces, store):
    restore(pieces, store)
    restoration = previewed(pieces, store, undelete=True)
    list(restoration.rewrite())
    return restoration.undeleted


def test_undelete_rewrites_deleted_data_and_replicates_it():
    store, other = populated_store(), new_store("other")
    pieces, before = take_backup(store), values(store)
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


def test_undelete_skips_counter_that_is_in_use_again():
    store = populated_store()
    pieces = take_backup(store)
    visits = store.open("visits", PNCounter)
    visits.reset()
    visits.decrement(3)
    undelete(pieces, store)
    assert visits.value == -3


def test_undelete_restores_counter_with_takeover_marks():
    store = populated_store()
    visits = store.open("marked", PNCounter)
    write_parts(visits, TAKEN_OVER)
    pieces = take_backup(store)
    visits.reset()
    assert undelete(pieces, store) == 1
    assert visits.value == 12


def test_undelete_skips_name_reused_with_another_type():
    store = populated_store()
    pieces = take_backup(store)
    store.open("s", ORSet).clear()
    store.open("visits", PNCounter).reset()
    store.open("s", PNCounter).increment()
    store.open("visits", ORSet).add("x")
    assert undelete(pieces, store) == 0
    assert values(store)["s"] == 1
    assert values(store)["visits"] == {"x"}


CHUNKS = take_backup(populated_store())


@at_least(48)
@given(st.integers(0, len(CHUNKS) - 1), st.data())
def test_corrupt_chunks_are_rejected_or_merge_cleanly(number, data):
    pieces = [*CHUNKS]
    pieces[number] = data.draw(mutated(pieces[number]))
    try:
        found = list(ranges(pieces))
    except CrdtError:
        return
    store = new_store("x")
    store.range_merger.begin()
    for span, fragment in found:
        store.range_merger.join_range(span, fragment)


def test_reordered_chunks_or_missing_context_are_rejected():
    head, first, second, *_ = CHUNKS
    for wrong in ([head, second, first], [first, second], []):
        with pytest.raises(CrdtError):
            list(ranges(wrong))


def test_stores_converge_after_restore_interrupts_range_sync():
    store, other = new_store("store"), populated_store("other")
    range_sync(other, store, 0)
    assert store.range_merger.progress is not None
    restore(CHUNKS, store)
    pull(other, store)
    pull(store, other)
    assert store.digest() == other.digest()


ELEMENT_UPDATES = st.lists(st.tuples(st.sampled_from("ab"), st.integers(0, 4)), max_size=4)
SELECTIONS = st.none() | st.frozensets(st.sampled_from("abc"), min_size=1)


@pytest.mark.slow
@patch("coterie.crdt.maintenance.backup.BACKUP_CHUNK_KEYS", 3)
@patch("coterie.gossip.restore.replicated.MAX_RANGE_KEYS", 1)
@at_least(100)
@given(st.lists(st.tuples(ELEMENT_UPDATES, SELECTIONS, st.integers(0, 4)), max_size=8))
def test_any_mix_of_full_and_selective_restores_follows_the_source(rounds):
    source, standby, follower = map(new_store, ("source", "standby", "follower"))
    expected = {}
    for updates, only, interrupted_after in rounds:
        for name, element in updates:
            elements = source.open(name, ORSet)
            elements.remove(element) if element in elements else elements.add(element)
            counter = source.open("c", PNCounter)
            counter.increment(element) if element else counter.reset()
        if interrupted_after % 2:
            source.truncate_log(source.context.copy())
        for limit in (interrupted_after, None):
            restoration = previewed(take_backup(source), standby, only=only)
            standby.range_merger.begin()
            for span, fragment in islice(restoration.merged_ranges(), limit):
                standby.range_merger.join_range(span, fragment)
        standby.check()
        pull(standby, follower)
        expected |= {name: values(source).get(name) for name in only or "abc"}
        existing = {name: value for name, value in expected.items() if value}
        assert values(standby) == values(follower) == existing


@pytest.mark.parametrize("texts", [("short", "x" * 200), ("x" * 200, "y")])
def test_preview_checks_every_concurrent_value_against_the_limits(texts):
    source, other = new_store("source"), new_store("other")
    for store, text in zip((source, other), texts, strict=True):
        store.open("r", MVRegister).set(text)
    pull(other, source)
    backup = take_backup(source)
    source.open("r", MVRegister).set("later")
    source.set_limits(WriteLimits(value=100))
    with pytest.raises(CrdtError, match="exceeds the max_value limit"):
        previewed(backup, source, overwrite=True)
