"""Tests for a store's disk records, which must restore the saved state after a crash."""

from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import CausalContext, CrdtError, LWWMap, ORSet
from coterie.crdt.core.codec import encode
from coterie.crdt.core.fragment import EMPTY_CONTEXT, Fragment, KeyContext, dots
from coterie.crdt.core.values import pack
from coterie.crdt.store.formats import (
    BASELINE_HASH_RECORD,
    LEAF_RECORD,
    RANGE_RECORD,
    STORE,
    decode_fragment,
    log_record_key,
)
from tests.calls import count_calls
from tests.crdt.cluster import Cluster, Step, leaf_key, live_dots, new_store, pull, steps
from tests.crdt.corruption import mutated
from tests.crdt.disk import Disk, load_store
from tests.crdt.messages import message


@given(st.lists(steps, max_size=60), st.data())
def test_crash_between_transactions_loses_no_replicated_data(
    history: list[Step], data: st.DataObject
) -> None:
    cluster, disk, states = Cluster(), Disk(), [(0, EMPTY_CONTEXT, new_store("r0").digest())]
    store = cluster.stores[0]
    for step in history:
        cluster.run([step])
        if data.draw(st.booleans()):
            disk.save(store)
            states.append((len(disk.transactions), store.context.copy(), store.digest()))
    disk.save(store)
    states.append((len(disk.transactions), store.context.copy(), store.digest()))
    crash, context, digest = data.draw(st.sampled_from(states))
    restarted = load_store(disk.read(crash), "reborn")
    assert (restarted.context, restarted.digest()) == (context, digest)
    assert not restarted.queues.unsent
    assert restarted.take_records() == []
    # The store continues as a new replica. All stores converge, including on the old replica's last
    # updates.
    restarted.open("s", ORSet).add("after")
    cluster.converge()
    for other in cluster.stores:
        pull(other, restarted)
        pull(restarted, other)
    assert {other.digest() for other in cluster.stores} == {restarted.digest()}
    live = live_dots(restarted)
    del live[leaf_key("after")]
    assert live == cluster.expected_dots()


@given(st.lists(steps, max_size=60), st.data())
def test_log_is_restored_exactly(history: list[Step], data: st.DataObject) -> None:
    cluster, disk = Cluster(), Disk()
    store = cluster.stores[0]
    for step in history:
        cluster.run([step])
        if data.draw(st.booleans()):
            disk.save(store)
    disk.save(store)
    restarted = load_store(disk.read(len(disk.transactions)), "reborn")
    assert restarted.log == store.log
    for name in dict(restarted.types()):
        restarted.drop(name)
    disk.save(restarted)
    assert load_store(disk.read(len(disk.transactions)), "again").log == restarted.log


def test_write_gets_a_log_record_only_when_it_is_replaced() -> None:
    store = new_store("a")
    for kinds in ([b"c", b"k"], [b"c", b"k", b"s"]):
        store.open("s", ORSet).add("x")
        assert sorted(key[:1] for key, _ in store.take_records()) == kinds


def test_log_record_outside_the_context_is_deleted() -> None:
    store, obsolete = new_store("a"), log_record_key("other", 7)
    store.open("s", ORSet).add("x")
    restarted = load_store(dict(store.take_records()) | {obsolete: leaf_key("x")}, "b")
    assert restarted.log == store.log
    restarted.open("s", ORSet).add("y")
    assert (obsolete, None) in restarted.take_records()


def test_removal_persists_context_log_and_removal_marker() -> None:
    store, disk = new_store("a"), Disk()
    live = store.open("s", ORSet)
    live.add("x")
    disk.save(store)
    live.remove("x")
    disk.save(store)
    assert sorted(key[:1] for key in disk.read(2)) == [b"c", b"k", b"s", b"s"]
    restarted = load_store(disk.read(2), "b")
    assert (restarted.entries, restarted.removals) == ({}, store.removals)
    pull(restarted, other := new_store("c"))
    assert other.context == store.context
    assert other.log == store.log


def test_pruned_extra_context_is_removed_from_disk() -> None:
    sender, receiver, disk = new_store("a"), new_store("b"), Disk()
    sender.open("s", ORSet).add("x")
    sender.open("s", ORSet).add("y")
    sender.open("s", ORSet).remove("x")
    keys = sender.missing_updates(EMPTY_CONTEXT).keys
    for name in ["x", "y"]:
        key = leaf_key(name)
        receiver.join(decode_fragment(message(sender, {key: keys[key]})))
        disk.save(receiver)
    receiver.prune()
    disk.save(receiver)
    assert receiver.context == sender.context
    record = b"k" + leaf_key("x")
    assert decode_fragment(disk.read(1)[record]).key_contexts
    assert not decode_fragment(disk.read(3)[record]).key_contexts


def test_extra_context_survives_a_crash() -> None:
    """Deliver a write, crash, and then deliver the earlier write that it replaced."""
    sender, receiver, disk, messages = new_store("a"), new_store("b"), Disk(), list[bytes]()
    for counter in (1, 2):
        sender.open("s", ORSet).add("x")
        messages.append(message(sender, {leaf_key("x"): (("a", counter, counter),)}))
    receiver.join(decode_fragment(messages[1]))
    disk.save(receiver)
    restarted = load_store(disk.read(1), "c")
    restarted.join(decode_fragment(messages[0]))
    assert restarted.entries == sender.entries
    assert restarted.digest() == sender.digest()


def test_leaves_with_a_common_extra_context_share_its_record() -> None:
    sender, receiver, disk, messages = new_store("a"), new_store("b"), Disk(), list[bytes]()
    for _ in range(2):
        for number in range(10):
            sender.open("s", ORSet).add(str(number))
        messages.append(message(sender, sender.take_unsent()))
    receiver.join(decode_fragment(messages[1]))
    disk.save(receiver)
    # The range record does not cover a later write of the same key.
    receiver.open("s", ORSet).add("0")
    disk.save(receiver)
    restarted = load_store(disk.read(2), "c")
    for store in (receiver, restarted):
        store.join(decode_fragment(messages[0]))
        assert all(len(entry) == 1 for entry in store.entries.values())
    assert restarted.digest() == receiver.digest()
    assert sum(name.startswith(RANGE_RECORD) for name in disk.read(2)) == 1


@given(st.lists(steps, max_size=60))
def test_shared_extra_contexts_are_restored(history: list[Step]) -> None:
    cluster, disk = Cluster(), Disk()
    store = cluster.stores[0]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("coterie.crdt.store.records.MIN_SHARING_LEAVES", 1)
        for step in history:
            cluster.run([step])
            disk.save(store)
            assert load_store(disk.read(len(disk.transactions)), "b").digest() == store.digest()


def test_discard_records_drops_pending_records() -> None:
    store = new_store("a")
    store.open("s", ORSet).add("x")
    store.discard_records()
    assert store.take_records() == []


@given(st.lists(steps, min_size=10, max_size=30), st.data())
def test_corrupt_records_load_cleanly_or_change_nothing(
    history: list[Step], data: st.DataObject
) -> None:
    store, disk = Cluster().run(history).stores[0], Disk()
    disk.save(store)
    records = disk.read(1)
    for _ in range(data.draw(st.integers(1, 3))):
        if records:
            key = data.draw(st.sampled_from(sorted(records)))
            value = records.pop(key)
            if data.draw(st.booleans()):
                key, value = data.draw(mutated(key)), data.draw(mutated(value))
                records[key] = value
    fresh = new_store("fresh")
    try:
        fresh.load(records)
    except CrdtError:
        assert fresh.digest() == new_store("fresh").digest()
        assert not fresh.log
    else:
        fresh.missing_updates(EMPTY_CONTEXT)
        fresh.digest()


def test_log_record_with_malformed_key_or_replica_is_rejected() -> None:
    store, disk = new_store("a"), Disk()
    store.open("s", ORSet).add("x")
    # Only a replaced write has a log record.
    store.open("s", ORSet).add("x")
    disk.save(store)
    records = disk.read(1)
    (log_record,) = (record for record in records if record.startswith(b"s"))
    lost = {record: value for record, value in records.items() if record != log_record}
    for corrupted in [
        {**records, log_record: b"garbage"},
        # Corrupt only the leaf key, and keep the name and the type.
        {**records, log_record: records[log_record][:-1] + b"\xff"},
        {**lost, log_record[:-1]: records[log_record]},
        {**lost, log_record.replace(b"a", b"\xff"): records[log_record]},
    ]:
        fresh = new_store("fresh")
        with pytest.raises(CrdtError):
            fresh.load(corrupted)
        assert fresh.state() == new_store("fresh").state()


def without_log_records(records: dict[bytes, bytes], *counters: int) -> dict[bytes, bytes]:
    """Return `records` without the log records for the given `counters` of replica "a"."""
    lost = [counter.to_bytes(8, "big") for counter in counters]
    return {key: value for key, value in records.items() if key[:1] != b"s" or key[-8:] not in lost}


def test_missing_log_record_is_recovered_from_its_leaf() -> None:
    store, disk = new_store("a"), Disk()
    store.open("s", ORSet).add("x")
    store.open("s", ORSet).add("y")
    store.open("s", ORSet).remove("x")
    disk.save(store)
    restarted = load_store(without_log_records(disk.read(1), 2, 3), "b")
    assert (restarted.context, restarted.log) == (store.context, store.log)
    disk.transactions.append(restarted.take_records())
    assert load_store(disk.read(2), "c").digest() == store.digest()


def test_replaced_write_without_log_record_is_not_resurrected() -> None:
    """Lose the log record of a removed write that a lagging member still has."""
    store, lagging, disk = new_store("a"), new_store("behind"), Disk()
    store.open("s", ORSet).add("x")
    pull(store, lagging)
    store.open("s", ORSet).remove("x")
    store.open("s", ORSet).add("y")
    disk.save(store)
    restarted = load_store(without_log_records(disk.read(1), 1), "b")
    assert ("a", 1) not in restarted.context
    disk.transactions.append(restarted.take_records())
    for reloaded in (restarted, load_store(disk.read(2), "c")):
        other = new_store("other")
        pull(lagging, other)
        pull(reloaded, other)
        pull(lagging, reloaded)
        assert reloaded.open("s", ORSet).value == other.open("s", ORSet).value == {"y"}
        assert reloaded.context == store.context
        assert reloaded.digest() == other.digest() == store.digest()


def test_write_lost_with_its_leaf_is_recovered_from_peers() -> None:
    store, other, disk = new_store("a"), new_store("other"), Disk()
    store.open("s", ORSet).add("x")
    store.open("s", ORSet).add("y")
    pull(store, other)
    disk.save(store)
    records = without_log_records(disk.read(1), 1)
    del records[b"k" + leaf_key("x")]
    restarted = load_store(records, "b")
    assert restarted.open("s", ORSet).value == {"y"}
    pull(other, restarted)
    assert restarted.digest() == store.digest()


@given(st.lists(st.integers(0, 10**6) | st.text() | st.binary() | st.none(), min_size=2))
def test_partial_range_sync_survives_a_crash(values) -> None:
    writer, newcomer = new_store("a"), new_store("b")
    writer.open("m", LWWMap).update({str(index): value for index, value in enumerate(values)})
    *keys, _ = writer.hashes.range_keys(b"", None)
    newcomer.range_merger.begin()
    for key in keys:
        sync_range(writer, newcomer, key, key + b"\0")
        # Give each range a different context.
        writer.open("other", LWWMap)["key"] = 1
    newcomer.open("m", LWWMap)["0"] = "concurrent write"
    records = dict(newcomer.take_records())
    legacy_records = {
        name: data for name, data in records.items() if not name.startswith(RANGE_RECORD)
    }
    # Release 0.2 saved a context with each leaf.
    for key in keys:
        entry, (_, ahead) = newcomer.leaf(key, ())
        fragment = Fragment({key: entry}, dots(entry), {key: KeyContext(beyond=ahead)})
        legacy_records[LEAF_RECORD + key] = encode(STORE, fragment)
    for each in records, legacy_records:
        reloaded = load_store(each, "b")
        assert (reloaded.entries, reloaded.extra_contexts) == (
            newcomer.entries,
            newcomer.extra_contexts,
        )
        assert reloaded.range_merger.progress is not None or len(keys) == 1
        reloaded.check()


def sync_range(writer, newcomer, low, high):
    keys = dict.fromkeys(writer.hashes.range_keys(low, high), ())
    [(_, data)] = writer.encode_messages(keys, 2**20, for_range_sync=True)
    newcomer.range_merger.join_range((low, high), decode_fragment(data))


@pytest.mark.parametrize("crashes", [False, True])
def test_newcomer_saves_each_leaf_once_in_the_same_form_as_its_writer(crashes) -> None:
    writer, newcomer, disk = new_store("a"), new_store("b"), {}
    writer.open("m", LWWMap).update({f"secret-{number}": number for number in range(10)})
    written = {name: data for name, data in writer.take_records() if name.startswith(LEAF_RECORD)}
    middle = [*writer.hashes.range_keys(b"", None)][5]
    newcomer.range_merger.begin()
    sync_range(writer, newcomer, b"", middle)
    saved = newcomer.take_records()
    assert [b"secret" in data for name, data in saved if name.startswith(RANGE_RECORD)] == [False]
    if crashes:
        newcomer = load_store(dict(saved), "c")
        newcomer.range_merger.begin()
        newcomer.range_merger.mark_equal([(b"", middle)], writer.context)
    sync_range(writer, newcomer, middle, None)
    saved += newcomer.take_records()
    newcomer.prune()
    assert not newcomer.extra_contexts
    saved += newcomer.take_records()
    assert sorted(record for record in saved if record[0].startswith(LEAF_RECORD)) == [
        *written.items()
    ]
    disk = {name: data for name, data in dict(saved).items() if data is not None}
    assert not any(name.startswith(RANGE_RECORD) for name in disk)
    assert load_store(disk, "d").digest() == writer.digest()


@pytest.mark.parametrize(
    "record", [b"", b"\x01", pack([b"", {}]), pack([new_store("a").summary(), {"a": 1}])]
)
def test_malformed_range_record_is_rejected(record) -> None:
    with pytest.raises(CrdtError):
        load_store({RANGE_RECORD + bytes(8): record}, "b")


def test_uncovered_range_does_not_keep_other_range_records_alive() -> None:
    writer, newcomer = new_store("a"), new_store("b")
    writer.open("m", LWWMap).update({"1": 1, "2": 2})
    lost, second = new_store("lost"), [*writer.hashes.range_keys(b"", None)][1]
    pull(writer, lost)
    lost.open("z", ORSet).add("only here")
    newcomer.range_merger.begin()
    sync_range(lost, newcomer, b"", second)
    sync_range(writer, newcomer, second, second + b"\0")
    records = dict(newcomer.take_records())
    newcomer.range_merger.mark_equal([(second + b"\0", None)], writer.context)
    records.update(newcomer.take_records())
    assert [data is None for name, data in records.items() if name[:1] == RANGE_RECORD] == [
        False,
        True,
    ]


def test_leaf_record_with_nested_lists_in_its_context_is_rejected() -> None:
    key, dot = leaf_key("x"), [0, 1, 0]
    body = [STORE, ["a"], False, dot, dot, [key, [0], b""], [], [], [[key, [], [[], 1, 0]]]]
    with pytest.raises(CrdtError):
        load_store({LEAF_RECORD + key: b"\x02" + pack(body)}, "b")


def store_after_restarts(number):
    """Return a store that `number` replicas have written to, and its records."""
    store = new_store("a")
    store.open("s", ORSet).add("x")
    others = CausalContext((f"boot-{at}", 1, 1 + at % 5) for at in range(number))
    store.range_merger.begin()
    store.range_merger.mark_equal([(b"", None)], others)
    store.use_baseline(store.context.as_baseline())
    store.truncate_log(store.context)
    return store, {name: data for name, data in store.take_records() if data is not None}


def test_load_cost_does_not_grow_with_the_number_of_restarts() -> None:
    counts = []
    # The first load only warms up the caches.
    for restarts in 10, 10, 5000:
        store, records = store_after_restarts(restarts)
        counts.append(count_calls(partial(load_store, records, "b")))
        reloaded = load_store(records, "b")
        assert (reloaded.context, reloaded.digest()) == (store.context, store.digest())
    assert counts[2] <= counts[1] + 20


def test_stale_baseline_hash_from_release_0_2_is_ignored() -> None:
    (_, earlier), (store, records) = store_after_restarts(20), store_after_restarts(30)
    for mark in (
        {BASELINE_HASH_RECORD: earlier[BASELINE_HASH_RECORD]},
        {BASELINE_HASH_RECORD: b""},
        {},
    ):
        others = {name: data for name, data in records.items() if name != BASELINE_HASH_RECORD}
        assert load_store(others | mark, "b").digest() == store.digest()


@pytest.mark.parametrize("step", ["_save_log", "discard"])
def test_save_after_an_interrupted_save_includes_the_new_baseline(step, monkeypatch) -> None:
    def interrupt():
        raise KeyboardInterrupt

    store, disk = new_store("a"), Disk()
    store.open("s", ORSet).add("x")
    assert store.use_baseline(store.context.as_baseline())
    monkeypatch.setattr(store.records, step, interrupt)
    with pytest.raises(KeyboardInterrupt):
        disk.save(store)
    monkeypatch.undo()
    disk.save(store)
    assert load_store(disk.read(1), "b").digest() == store.digest()
