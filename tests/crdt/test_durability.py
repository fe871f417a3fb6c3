"""The records of a store: after a crash, they give the saved state back."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import CausalContext, CrdtError, LWWMap, ORSet
from coterie.crdt.codec import encode
from coterie.crdt.fragment import NOTHING, Fragment, Mark, dots
from coterie.crdt.store_format import LEAF, MARK, RANGE, STORE, decode_fragment
from coterie.crdt.values import pack
from tests.crdt.cluster import Cluster, Step, held, leaf_key, make, pull, steps
from tests.crdt.corruption import mutated
from tests.crdt.disk import Disk, loaded
from tests.crdt.messages import message
from tests.test_call_budgets import Calls


@given(st.lists(steps, max_size=60), st.data())
def test_a_crash_between_transactions_loses_nothing_that_others_have(
    history: list[Step], data: st.DataObject
) -> None:
    cluster, disk, states = Cluster(), Disk(), [(0, NOTHING, make("r0").digest())]
    store = cluster.stores[0]
    for step in history:
        cluster.play([step])
        if data.draw(st.booleans()):
            disk.save(store)
            states.append((len(disk.transactions), store.context.copy(), store.digest()))
    disk.save(store)
    states.append((len(disk.transactions), store.context.copy(), store.digest()))
    crash, context, digest = data.draw(st.sampled_from(states))
    reborn = loaded(disk.read(crash), "reborn")
    assert (reborn.context, reborn.digest()) == (context, digest)
    assert not reborn.unsent
    assert reborn.take_records() == []
    # It goes on as a new replica, and everybody, its old self's last words included, agrees.
    reborn.open("s", ORSet).add("after")
    cluster.settle()
    for other in cluster.stores:
        pull(other, reborn)
        pull(reborn, other)
    assert {other.digest() for other in cluster.stores} == {reborn.digest()}
    live = held(reborn)
    del live[leaf_key("after")]
    assert live == cluster.truth()


def test_what_is_removed_leaves_its_context_its_log_and_the_removal_on_disk() -> None:
    store, disk = make("a"), Disk()
    live = store.open("s", ORSet)
    live.add("x")
    disk.save(store)
    live.remove("x")
    disk.save(store)
    assert sorted(key[:1] for key in disk.read(2)) == [b"c", b"k", b"s", b"s"]
    reborn = loaded(disk.read(2), "b")
    assert (reborn.entries, reborn.removals) == ({}, store.removals)
    pull(reborn, other := make("c"))
    assert other.context == store.context
    assert other.log == store.log


def test_a_leaf_that_was_ahead_of_its_context_is_forgotten_on_disk_too() -> None:
    giver, taker, disk = make("a"), make("b"), Disk()
    giver.open("s", ORSet).add("x")
    giver.open("s", ORSet).add("y")
    giver.open("s", ORSet).remove("x")
    keys = giver.missing(NOTHING).keys
    for name in ["x", "y"]:
        key = leaf_key(name)
        taker.join(decode_fragment(message(giver, {key: keys[key]})))
        disk.save(taker)
    taker.prune()
    disk.save(taker)
    assert taker.context == giver.context
    record = b"k" + leaf_key("x")
    assert decode_fragment(disk.read(1)[record]).marks
    assert not decode_fragment(disk.read(3)[record]).marks


def test_what_a_leaf_knows_ahead_survives_a_crash() -> None:
    """A store gets a write, crashes, and then gets the earlier write that this one replaced."""
    giver, taker, disk, said = make("a"), make("b"), Disk(), list[bytes]()
    for counter in (1, 2):
        giver.open("s", ORSet).add("x")
        said.append(message(giver, {leaf_key("x"): (("a", counter, counter),)}))
    taker.join(decode_fragment(said[1]))
    disk.save(taker)
    reborn = loaded(disk.read(1), "c")
    reborn.join(decode_fragment(said[0]))
    assert reborn.entries == giver.entries
    assert reborn.digest() == giver.digest()


def test_records_can_be_declined() -> None:
    store = make("a")
    store.open("s", ORSet).add("x")
    store.discard_records()
    assert store.take_records() == []


@given(st.lists(steps, min_size=10, max_size=30), st.data())
def test_spoiled_records_are_refused_and_change_nothing(
    history: list[Step], data: st.DataObject
) -> None:
    store, disk = Cluster().play(history).stores[0], Disk()
    disk.save(store)
    records = disk.read(1)
    for _ in range(data.draw(st.integers(1, 3))):
        if records:
            key = data.draw(st.sampled_from(sorted(records)))
            value = records.pop(key)
            if data.draw(st.booleans()):
                key, value = data.draw(mutated(key)), data.draw(mutated(value))
                records[key] = value
    fresh = make("fresh")
    try:
        fresh.load(records)
    except CrdtError:
        assert fresh.digest() == make("fresh").digest()
        assert not fresh.log
    else:
        fresh.missing(NOTHING)
        fresh.digest()


def test_an_event_with_a_malformed_key_or_name_is_refused() -> None:
    store, disk = make("a"), Disk()
    store.open("s", ORSet).add("x")
    disk.save(store)
    records = disk.read(1)
    (slot,) = (record for record in records if record.startswith(b"s"))
    lost = {record: value for record, value in records.items() if record != slot}
    for spoiled in [
        {**records, slot: b"garbage"},
        {**records, slot: records[slot][:-1] + b"\xff"},  # the name and the type are as they were
        {**lost, slot[:-1]: records[slot]},
        {**lost, slot.replace(b"a", b"\xff"): records[slot]},
    ]:
        fresh = make("fresh")
        with pytest.raises(CrdtError):
            fresh.load(spoiled)
        assert fresh.state() == make("fresh").state()


def without(records: dict[bytes, bytes], *counters: int) -> dict[bytes, bytes]:
    """Records in which the keys of these events of "a" are missing."""
    lost = [counter.to_bytes(8, "big") for counter in counters]
    return {key: value for key, value in records.items() if key[:1] != b"s" or key[-8:] not in lost}


def test_an_event_whose_key_is_not_recorded_is_found_in_its_leaf() -> None:
    store, disk = make("a"), Disk()
    store.open("s", ORSet).add("x")
    store.open("s", ORSet).add("y")
    store.open("s", ORSet).remove("x")
    disk.save(store)
    reborn = loaded(without(disk.read(1), 2, 3), "b")
    assert (reborn.context, reborn.log) == (store.context, store.log)
    disk.transactions.append(reborn.take_records())
    assert loaded(disk.read(2), "c").digest() == store.digest()


def test_an_event_that_no_key_is_known_for_does_not_come_back_where_it_was_replaced() -> None:
    """The first write of "x" was replaced, and another member still has it."""
    store, behind, disk = make("a"), make("behind"), Disk()
    store.open("s", ORSet).add("x")
    pull(store, behind)
    store.open("s", ORSet).remove("x")
    store.open("s", ORSet).add("y")
    disk.save(store)
    reborn = loaded(without(disk.read(1), 1), "b")
    assert ("a", 1) not in reborn.context
    disk.transactions.append(reborn.take_records())
    for again in (reborn, loaded(disk.read(2), "c")):
        other = make("other")
        pull(behind, other)
        pull(again, other)
        pull(behind, again)
        assert again.open("s", ORSet).value == other.open("s", ORSet).value == {"y"}
        assert again.context == store.context
        assert again.digest() == other.digest() == store.digest()


def test_an_event_that_was_lost_with_its_leaf_comes_from_the_others() -> None:
    store, other, disk = make("a"), make("other"), Disk()
    store.open("s", ORSet).add("x")
    store.open("s", ORSet).add("y")
    pull(store, other)
    disk.save(store)
    records = without(disk.read(1), 1)
    del records[b"k" + leaf_key("x")]
    reborn = loaded(records, "b")
    assert reborn.open("s", ORSet).value == {"y"}
    pull(other, reborn)
    assert reborn.digest() == store.digest()


@given(st.lists(st.integers(0, 10**6) | st.text() | st.binary() | st.none(), min_size=2))
def test_what_a_comparison_brought_so_far_outlasts_a_crash(values) -> None:
    writer, newcomer = make("a"), make("b")
    writer.open("m", LWWMap).update({str(place): value for place, value in enumerate(values)})
    *keys, _ = writer.hashes.range_keys(b"", None)
    newcomer.comparer.begin()
    for key in keys:
        take_over(writer, newcomer, key, key + b"\0")
        writer.open("other", LWWMap)["key"] = 1  # so that each range has another context
    newcomer.open("m", LWWMap)["0"] = "written meanwhile"
    records = dict(newcomer.take_records())
    of_0_2 = {name: data for name, data in records.items() if not name.startswith(RANGE)}
    for key in keys:  # that release saved a context with each leaf
        entry, (_, ahead) = newcomer.leaf(key, ())
        whole = Fragment({key: entry}, dots(entry), {key: Mark(beyond=ahead)})
        of_0_2[LEAF + key] = encode(STORE, whole)
    for each in records, of_0_2:
        again = loaded(each, "b")
        assert (again.entries, again.extra) == (newcomer.entries, newcomer.extra)
        assert again.comparer.progress is not None or len(keys) == 1
        again.check()


def take_over(writer, newcomer, low, high):
    keys = dict.fromkeys(writer.hashes.range_keys(low, high), ())
    [(_, data)] = writer.fragments(keys, 2**20, compared=True)
    newcomer.comparer.join_range((low, high), decode_fragment(data))


@pytest.mark.parametrize("crashes", [False, True])
def test_a_newcomer_saves_each_leaf_once_and_as_its_writer_did(crashes) -> None:
    writer, newcomer, disk = make("a"), make("b"), {}
    writer.open("m", LWWMap).update({f"secret-{number}": number for number in range(10)})
    written = {name: data for name, data in writer.take_records() if name.startswith(LEAF)}
    middle = [*writer.hashes.range_keys(b"", None)][5]
    newcomer.comparer.begin()
    take_over(writer, newcomer, b"", middle)
    saved = newcomer.take_records()
    assert [b"secret" in data for name, data in saved if name.startswith(RANGE)] == [False]
    if crashes:
        newcomer = loaded(dict(saved), "c")
        newcomer.comparer.begin()
        newcomer.comparer.agree([(b"", middle)], writer.context)
    take_over(writer, newcomer, middle, None)
    saved += newcomer.take_records()
    newcomer.prune()
    assert not newcomer.extra
    saved += newcomer.take_records()
    assert sorted(record for record in saved if record[0].startswith(LEAF)) == [*written.items()]
    disk = {name: data for name, data in dict(saved).items() if data is not None}
    assert not any(name.startswith(RANGE) for name in disk)
    assert loaded(disk, "d").digest() == writer.digest()


@pytest.mark.parametrize(
    "record", [b"", b"\x01", pack([b"", {}]), pack([make("a").summary(), {"a": 1}])]
)
def test_a_malformed_range_is_refused(record) -> None:
    with pytest.raises(CrdtError):
        loaded({RANGE + bytes(8): record}, "b")


def test_a_range_that_nobody_can_complete_keeps_no_other_record() -> None:
    writer, newcomer = make("a"), make("b")
    writer.open("m", LWWMap).update({"1": 1, "2": 2})
    lost, second = make("lost"), [*writer.hashes.range_keys(b"", None)][1]
    pull(writer, lost)
    lost.open("z", ORSet).add("only here")
    newcomer.comparer.begin()
    take_over(lost, newcomer, b"", second)
    take_over(writer, newcomer, second, second + b"\0")
    records = dict(newcomer.take_records())
    newcomer.comparer.agree([(second + b"\0", None)], writer.context)
    records.update(newcomer.take_records())
    assert [data is None for name, data in records.items() if name[:1] == RANGE] == [False, True]


def test_a_context_of_a_leaf_that_is_made_of_lists_is_refused() -> None:
    key, dot = leaf_key("x"), [0, 1, 0]
    body = [STORE, ["a"], False, dot, dot, [key, [0], b""], [], [], [[key, [], [[], 1, 0]]]]
    with pytest.raises(CrdtError):
        loaded({LEAF + key: b"\x02" + pack(body)}, "b")


def after_boots(number):
    """The records of a store to which so many replicas have written."""
    store = make("a")
    store.open("s", ORSet).add("x")
    others = CausalContext((f"boot-{at}", 1, 1 + at % 5) for at in range(number))
    store.comparer.begin()
    store.comparer.agree([(b"", None)], others)
    store.stand_on(store.context.as_baseline())
    store.cut(store.context)
    return store, {name: data for name, data in store.take_records() if data is not None}


def test_a_start_makes_as_many_calls_after_thousands_of_boots_as_after_ten() -> None:
    counts = []
    for boots in 10, 10, 5000:  # the first start fills caches
        store, records = after_boots(boots)
        with Calls() as calls:
            again = loaded(records, "b")
        assert (again.context, again.digest()) == (store.context, store.digest())
        counts.append(calls.count)
    assert counts[2] <= counts[1] + 20


def test_the_hash_of_a_baseline_that_release_0_2_has_replaced_does_not_count() -> None:
    (_, earlier), (store, records) = after_boots(20), after_boots(30)
    for mark in {MARK: earlier[MARK]}, {MARK: b""}, {}:
        others = {name: data for name, data in records.items() if name != MARK}
        assert loaded(others | mark, "b").digest() == store.digest()
