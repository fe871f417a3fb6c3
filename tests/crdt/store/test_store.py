"""Tests for `Store`: named values, anti-entropy, digests and untrusted messages."""

from random import Random

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from coterie.crdt import CrdtError, Delta, HybridClock, LWWMap, MVRegister, ORSet, PNCounter, Store
from coterie.crdt.core.context import Span
from coterie.crdt.core.fragment import EMPTY_CONTEXT, KeyContext
from coterie.crdt.core.key_index import SORT_SLICE_KEYS as STEP
from coterie.crdt.store.batch import MAX_PULL_KEYS
from coterie.crdt.store.formats import MAX_FRAGMENT_DOTS, decode_fragment
from coterie.crdt.store.store import parse_key
from tests.crdt.cluster import SIZE, Cluster, Step, leaf_key, new_store, pull, steps
from tests.crdt.corruption import mutated
from tests.crdt.disk import Disk, load_store
from tests.crdt.examples import at_least
from tests.crdt.messages import encode_message, message

# Named values.


def test_named_value_is_live_and_has_one_type() -> None:
    store = new_store("a")
    visits, online = store.open("visits", PNCounter), store.open("online", ORSet)
    visits.increment(3)
    online.add("x")
    assert store.open("visits", PNCounter).value == 3
    assert store.open("online", ORSet).value == {"x"}
    with pytest.raises(CrdtError, match="'visits' is a counter, not a set"):
        store.open("visits", ORSet)
    assert list(store.types()) == [("online", ORSet), ("visits", PNCounter)]


def test_type_is_fixed_by_first_write_and_freed_by_last_removal() -> None:
    store = new_store("a")
    store.open("n", ORSet)
    store.open("n", LWWMap)
    element = store.open("n", ORSet)
    element.add(1)
    with pytest.raises(CrdtError):
        store.open("n", LWWMap)
    element.clear()
    assert store.open("n", LWWMap).value == {}


def test_name_created_concurrently_with_two_types_keeps_both() -> None:
    one, two = new_store("a"), new_store("b")
    one.open("n", ORSet).add(1)
    two.open("n", PNCounter).increment()
    pull(one, two)
    pull(two, one)
    assert one.digest() == two.digest()
    assert list(one.types()) == [("n", PNCounter), ("n", ORSet)]
    with pytest.raises(CrdtError, match="'n' is a counter and a set, not a map"):
        one.open("n", LWWMap)
    assert one.open("n", ORSet).value == {1}
    assert one.open("n", PNCounter).value == 1


@given(st.sets(st.sampled_from(["", "a", "a\0", "a\0b", "ab", "b", "ä", "\U0001f600"])), st.data())
def test_types_filters_names_by_prefix(names: set[str], data: st.DataObject) -> None:
    store = new_store("a")
    for name in sorted(names):
        store.open(name, ORSet).add(1)
        store.open(name, ORSet).add(2)
        assert len(store.open(name, ORSet)) == 2
    prefix = data.draw(st.sampled_from(["", "a", "a\0", "ä", "x"]))
    found = [(name, ORSet) for name in sorted(names) if name.startswith(prefix)]
    assert list(store.types(prefix)) == found


def test_values_with_similar_names_are_isolated() -> None:
    store = new_store("a")
    one, two = store.open("m", LWWMap), store.open("m\0", LWWMap)
    one["k"] = 1
    two["k"] = 2
    two[b"\xff"] = 3
    assert (one.value, two.value) == ({"k": 1}, {"k": 2, b"\xff": 3})
    assert (len(one), len(two)) == (1, 2)
    assert list(two.prefix(b"\xff")) == [(b"\xff", 3)]
    assert list(one.range("a")) == [("k", 1)]


# Live and standalone values.


def test_live_value_can_be_serialized_and_merged_elsewhere() -> None:
    store = new_store("a")
    store.open("other", ORSet).add("z")
    live = store.open("s", ORSet)
    live.add("x")
    assert ORSet.from_bytes(live.to_bytes(), "b").value == {"x"}
    standalone = ORSet("c")
    standalone.merge(live)
    assert standalone.value == {"x"}
    assert standalone == live


def test_name_opened_as_two_types_takes_the_type_written_first() -> None:
    store = new_store("a")
    counter, live = store.open("x", PNCounter), store.open("x", ORSet)
    counter.increment()
    with pytest.raises(CrdtError, match="'x' is a counter, not a set"):
        live.add(1)
    assert live.value == frozenset()
    counter.increment()
    assert counter.value == 2


def test_name_must_be_a_str() -> None:
    with pytest.raises(TypeError, match="name must be a str"):
        new_store("a").open(b"x", ORSet)  # type: ignore[arg-type]


def test_value_in_store_rejects_direct_merge() -> None:
    store = new_store("a")
    one, two = store.open("one", ORSet), store.open("two", ORSet)
    one.add(1)
    two.add(2)
    for other in (two, one, one.fork("offline"), ORSet("outside"), two.add(3)):
        with pytest.raises(CrdtError, match="cannot merge into a value that is nested"):
            one.merge(other)
    assert one.value == {1}
    assert two.value == {2, 3}


# What a peer is missing.


def test_missing_returns_exactly_the_unseen_updates() -> None:
    store = new_store("a")
    live = store.open("s", ORSet)
    live.add("x")
    before = store.context.copy()
    live.add("y")
    live.remove("x")
    assert store.missing_updates(before).keys == {
        leaf_key("y"): (("a", 2, 2),),
        leaf_key("x"): (("a", 3, 3),),
    }
    assert store.missing_updates(store.context) == ({}, False)


def test_missing_is_limited_in_keys_and_dots(monkeypatch: pytest.MonkeyPatch) -> None:
    events = 1000
    monkeypatch.setattr("coterie.crdt.store.batch.MAX_PULL_DOTS", events)
    store, many = new_store("a"), new_store("b")
    for number in range(MAX_PULL_KEYS + 1):
        store.open("s", ORSet).add(number)
    keys, more = store.missing_updates(EMPTY_CONTEXT)
    assert (len(keys), more) == (MAX_PULL_KEYS, True)
    pull(store, many)
    assert many.digest() == store.digest()
    counter = new_store("c")
    for _ in range(events + 1):
        counter.open("n", PNCounter).increment()
    (covered,) = counter.missing_updates(EMPTY_CONTEXT).keys.values()
    assert covered == (("c", 1, events),)
    assert counter.missing_updates(EMPTY_CONTEXT).has_more
    pull(counter, many)
    assert many.open("n", PNCounter).value == events + 1


def test_unsent_dots_are_coalesced_and_returned_once() -> None:
    store, written = new_store("a"), list[None]()
    store.on_write = lambda: written.append(None)
    visits = store.open("n", PNCounter)
    for _ in range(3):
        visits.increment()
    store.open("s", ORSet).add("x")
    assert len(written) == 4
    assert store.queues.unsent
    assert [*store.take_unsent().values()] == [(("a", 1, 3),), (("a", 4, 4),)]
    assert not store.queues.unsent
    assert store.take_unsent() == {}
    pull(store, other := new_store("b"))
    assert not other.queues.unsent


def test_message_covering_too_many_dots_is_rejected() -> None:
    for events, fits in [(MAX_FRAGMENT_DOTS, True), (MAX_FRAGMENT_DOTS + 1, False), (2**62, 0)]:
        data = encode_message(EMPTY_CONTEXT, {leaf_key("x"): ((), KeyContext((("x", 1, events),)))})
        if fits:
            decode_fragment(data)
        else:
            with pytest.raises(CrdtError, match="too many dots"):
                decode_fragment(data)


def test_merge_advances_the_clock() -> None:
    fast, slow = Store("a", HybridClock(lambda: 5000)), new_store("b")
    fast.open("m", LWWMap)["k"] = 1
    pull(fast, slow)
    slow.open("m", LWWMap)["other"] = 2
    slow.open("m", LWWMap)["k"] = 2
    stamps = [write[0] for entry in slow.entries.values() for write in entry]
    assert min(stamps) > 5000
    pull(slow, fast)
    assert fast.open("m", LWWMap).value == {"k": 2, "other": 2}


@at_least(60)
@given(st.lists(steps, max_size=40))
@example([("write", 0, "k0"), ("remove", 0, "k0")])
def test_digests_are_equal_exactly_when_states_are(history: list[Step]) -> None:
    stores = Cluster().run(history).stores
    for one in stores:
        for two in stores:
            same = one.context == two.context and dict(one.entries) == dict(two.entries)
            assert (one.digest() == two.digest()) is same


def test_digest_can_be_computed_incrementally() -> None:
    one, two = new_store("one"), new_store("two")
    elements = one.open("s", ORSet)
    for number in range(3 * STEP):
        elements.add(number)
    steps = 0
    while one.hashes.advance():
        steps += 1
        # Remove one element before it is hashed, and one afterwards.
        elements.remove(steps)
        elements.remove(3 * STEP - steps)
    pull(one, two)
    assert (steps, one.digest()) == (3, two.digest())


def test_digest_ignores_extra_contexts() -> None:
    """Lose a replica with an update whose dot only some peers know and that no peer received."""
    lost, one, two = new_store("lost"), new_store("one"), new_store("two")
    lost.open("s", ORSet).add("never delivered")
    lost.open("s", ORSet).add("x")
    (key,) = [key for key in lost.entries if key.endswith(b"x")]
    one.join(decode_fragment(message(lost, {key: (("lost", 2, 2),)})))
    pull(one, two)
    before = two.digest()
    assert one.digest() == before
    two.extra_contexts.clear()
    assert two.digest() == before


# Untrusted messages.

MESSAGES = [
    message
    for seed in range(8)
    for message in Cluster()
    .run(
        [("write", i, f"k{(i * seed) % 4}") for i in range(SIZE)]
        + [("pull", (i + seed) % SIZE, i, seed) for i in range(SIZE)]
        + [("remove", seed % SIZE, f"k{seed % 4}"), ("push", seed % SIZE, (seed + 1) % SIZE, 0)]
    )
    .sent_messages
]


@given(st.one_of(st.binary(), st.sampled_from(MESSAGES).flatmap(mutated)))
def test_untrusted_message_merges_or_raises_crdt_error(data: bytes) -> None:
    store, disk = new_store("a"), Disk()
    store.open("s", ORSet).add("k1")
    try:
        fragment = decode_fragment(data)
    except CrdtError:
        return
    if fragment.complete:
        return
    store.join(fragment)
    store.check()
    assert store.join(fragment) is False
    for key in store.missing_updates(EMPTY_CONTEXT).keys:
        parse_key(key)
    disk.save(store)
    assert load_store(disk.read(1), "b").digest() == store.digest()


@pytest.mark.parametrize(
    "key",
    [
        b"",
        b"garbage",
        b"\x01s\x00",
        b"\x01s\x00\x63",
        b"\x02s\x00" + bytes([ORSet.KIND]) + b"\x01",
        b"\x01\xff\x00" + bytes([ORSet.KIND]) + b"\x01",
        b"\x01s\x00" + bytes([ORSet.KIND]),
        b"\x01s\x00" + bytes([ORSet.KIND]) + b"\xcc\x01",
        b"\x01s\x00" + bytes([LWWMap.KIND]) + b"k",
        b"\x01s\x00" + bytes([PNCounter.KIND]),
        b"\x01s\x00" + bytes([PNCounter.KIND]) + b"\xff",
    ],
)
def test_malformed_key_is_rejected_even_without_live_writes(key: bytes) -> None:
    with pytest.raises(CrdtError):
        decode_fragment(encode_message(EMPTY_CONTEXT, {key: ((), KeyContext((("x", 1, 1),)))}))


def test_leaf_covers_the_dots_of_all_its_live_writes() -> None:
    """Guard against a lost replica's write reaching only some stores, with no way to pull it."""
    lost, one, two = new_store("lost"), new_store("one"), new_store("two")
    lost.open("s", ORSet).add("x")
    one.open("s", ORSet).add("x")
    pull(lost, one)
    (key,) = one.entries
    two.join(decode_fragment(message(one, {key: (("one", 1, 1),)})))
    assert two.context == one.context
    assert not two.extra_contexts
    assert two.digest() == one.digest()


def push(sender: Store, receiver: Store, covered: tuple[Span, ...]) -> None:
    """Send one message about the element "x" that covers the given dots."""
    receiver.join(decode_fragment(message(sender, {leaf_key("x"): covered})))


def test_removal_dot_travels_with_its_effect() -> None:
    """Guard against two stores that have equal contexts but differ in a removed write."""
    author, remover, relay, one, other = (new_store(name) for name in "abyno")
    author.open("s", ORSet).add("x")
    for store in (remover, one, other):
        push(author, store, (("a", 1, 1),))
    remover.open("s", ORSet).remove("x")
    push(remover, relay, (("b", 1, 1),))  # The removal overtakes the add.
    push(author, relay, (("a", 1, 1),))
    push(relay, one, (("a", 1, 1),))  # The relay forwards the add.
    assert (one.context == other.context) is (one.entries == other.entries)
    pull(one, other)
    pull(other, one)
    assert one.context == other.context
    assert one.digest() == other.digest()


def test_removal_is_retained_until_a_later_update_has_seen_it() -> None:
    a, b = new_store("a"), new_store("b")
    a.open("s", ORSet).add("x")
    pull(a, b)
    a.open("s", ORSet).remove("x")
    b.open("s", ORSet).add("x")  # Concurrent with the removal.
    pull(a, b)
    pull(b, a)
    assert b.open("s", ORSet).value == {"x"}
    assert list(b.removals) == [leaf_key("x")]
    b.open("s", ORSet).add("x")
    assert not b.removals
    pull(b, a)
    assert not a.removals
    assert a.digest() == b.digest()


def test_removed_element_leaves_no_trace_on_disk():
    store, disk = new_store("r"), {}

    def save() -> None:
        for key, value in store.take_records():
            if value is None:
                disk.pop(key, None)
            else:
                disk[key] = value

    store.open("s", ORSet).add("secret")
    save()
    store.open("s", ORSet).remove("secret")
    save()
    while store.truncate_log(store.context.copy()):
        pass
    save()
    assert not any(b"secret" in key or b"secret" in value for key, value in disk.items())


def test_alternating_writes_are_saved_and_logged_completely() -> None:
    """Check that the fast path of a write does the same bookkeeping as the slow path."""
    store, disk = new_store("a"), Disk()
    visits, entries = store.open("n", PNCounter), store.open("m", LWWMap)
    for number in range(40):
        visits.increment()
        if number % 3:
            entries[str(number % 5)] = number
        if number % 7 == 0:
            store.take_unsent()  # The writes are now sent but not saved.
        if number % 11 == 0:
            disk.save(store)
        store.check()
    disk.save(store)
    reloaded = load_store(disk.read(len(disk.transactions)), "b")
    assert reloaded.digest() == store.digest()
    assert reloaded.context == store.context
    events = [(at, key) for log in store.log.values() for at, key in sorted(log.items())]
    assert [at for at, _ in events] == list(range(1, len(events) + 1))
    assert {replica: dict(log) for replica, log in reloaded.log.items() if log} == store.log


def test_delta_size_does_not_grow_with_restarts() -> None:
    """Also check that a standalone value can still apply the deltas in any order."""
    store, deltas = new_store("boot 0"), list[tuple[str, Delta]]()
    for boot in range(1, 50):
        entries, tags = store.open("m", LWWMap), store.open("s", ORSet)
        deltas += [("m", entries.put("last", boot)), ("s", tags.add(boot))]
        deltas += [("m", entries.update({"last": -boot, str(boot): boot}))]
        deltas += [("r", store.open("r", MVRegister).set(boot))]
        if boot > 3:
            deltas += [("m", entries.delete(str(boot - 3))), ("s", tags.remove(boot - 3))]
        before, store = store, new_store(f"boot {boot}")
        pull(before, store)
        assert store.use_baseline(store.context.as_baseline())
    sizes = [len(delta.to_bytes()) for _, delta in deltas]
    assert max(sizes[-6:]) <= max(sizes[:6]) + 20
    outside = {"m": LWWMap("outside"), "s": ORSet("outside"), "r": MVRegister("outside")}
    Random(1).shuffle(deltas)
    for name, delta in deltas:
        outside[name].merge(Delta.from_bytes(delta.to_bytes()))
    for name, value in outside.items():
        assert value.value == store.open(name, type(value)).value


def test_removing_a_key_twice_in_one_change_leaves_no_gap_in_the_log():
    store = Store("a", HybridClock())
    store.open("m", LWWMap).put("k", 1)
    store.remove([*store.entries] * 2)
    assert [*store.log["a"]] == [1, 2]
    assert store.context.last("a") == 2
