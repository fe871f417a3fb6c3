"""Minimal scenarios for each rule of the kernel's join."""

from typing import Any

import pytest

from coterie.crdt import CausalContext, Delta, Dot, HybridClock, LWWMap, ORMap, ORSet, OutOfRange
from coterie.crdt.core.clock import MAX_TIMESTAMP
from coterie.crdt.core.context import MAX_COUNTER
from coterie.crdt.core.fragment import Entry, Fragment, KeyContext
from coterie.crdt.core.kernel import Kernel
from tests.crdt.core.kernels import new_kernel

KEY = b"\x01k"
OTHER = b"\x01other"


def fragment_of(kernel: Kernel, key: bytes, event: tuple[Any, ...]) -> Fragment:
    """Return the fragment for a local update that has just been made."""
    entry, counter = event[:2]
    marks = {} if entry else {key: KeyContext(((kernel.replica, counter, counter),))}
    return Fragment({key: entry} if entry else {}, kernel.context_of(key), marks)


def remove(kernel: Kernel, key: bytes) -> tuple[Any, ...]:
    """Remove the live writes of `key`, and return the update's entry and counter."""
    marks = kernel.write_many([], [key]).key_contexts
    (((_, counter, _),), _) = marks[key]
    return (), counter


def ahead(kernel: Kernel) -> dict[bytes, CausalContext]:
    """Return the parts of the extra contexts that the main context does not cover yet."""
    return {key: extra.ahead_of(kernel.context) for key, extra in kernel.extra_contexts.items()}


def live(kernel: Kernel, key: bytes = KEY) -> list[Dot]:
    kernel.check()
    return sorted((replica, counter) for _, replica, counter, _ in kernel.entries.get(key, ()))


def test_write_present_on_both_sides_survives() -> None:
    a, b = new_kernel("a"), new_kernel("b")
    fragment = fragment_of(a, KEY, a.write(KEY, 1))
    assert b.join(fragment)
    assert not b.join(fragment)
    assert live(b) == [("a", 1)]
    assert b.entries[KEY] == ((0, "a", 1, 1),)


def test_write_unseen_by_the_other_side_survives() -> None:
    a, b = new_kernel("a"), new_kernel("b")
    a.write(KEY, 1)
    b.write(KEY, 2)
    a.join(b.state())
    assert live(a) == [("a", 1), ("b", 1)]


def test_write_removed_by_the_other_side_is_dropped() -> None:
    a, b = new_kernel("a"), new_kernel("b")
    a.write(KEY, 1)
    b.join(a.state())
    remove(b, KEY)
    a.join(b.state())
    assert live(a) == []
    assert not a.extra_contexts
    assert a.context == CausalContext([("a", 1, 1), ("b", 1, 1)])


def test_concurrent_writes_are_sorted_regardless_of_arrival_order() -> None:
    kernels = [new_kernel(name) for name in "abc"]
    for kernel, stamp in zip(kernels, [5, 9, 9], strict=True):
        kernel.write(KEY, kernel.replica, stamp)
    for kernel in kernels:
        for other in kernels:
            kernel.join(other.state())
        assert [payload for *_, payload in kernel.entries[KEY]] == ["c", "b", "a"]


def test_early_removal_cancels_late_write() -> None:
    a, b = new_kernel("a"), new_kernel("b")
    write_fragment = fragment_of(a, KEY, a.write(KEY, 1))
    gone = fragment_of(a, KEY, remove(a, KEY))
    assert b.join(gone)
    assert ahead(b) == {KEY: CausalContext([("a", 1, 1)])}
    # The dot may have had other effects, so it stays out of the context until it arrives.
    assert ("a", 1) not in b.context
    assert b.join(write_fragment)
    assert live(b) == []
    assert not b.extra_contexts
    assert b.state() == a.state()


def test_early_overwrite_cancels_the_write_it_replaced() -> None:
    a, b = new_kernel("a"), new_kernel("b")
    first = fragment_of(a, KEY, a.write(KEY, 1))
    second = fragment_of(a, KEY, a.write(KEY, 2))
    b.join(second)
    assert b.join(first)
    assert live(b) == [("a", 2)]
    assert b.state() == a.state()


def test_fragment_affects_only_its_own_keys() -> None:
    a, b = new_kernel("a"), new_kernel("b")
    a.write(KEY, 1)
    a.write(OTHER, 2)
    b.join(a.state())
    remove(a, OTHER)
    b.join(Fragment({KEY: a.entries[KEY]}, a.context.copy()))
    assert list(b.keys()) == [KEY, OTHER]
    assert b.context_of(KEY) == a.context
    assert b.context_of(OTHER) == CausalContext([("a", 1, 2)])
    b.join(a.state())
    assert list(b.keys()) == [KEY]
    assert not b.extra_contexts


def test_dots_ahead_of_the_context_are_kept_per_key() -> None:
    a, b = new_kernel("a"), new_kernel("b")
    first = fragment_of(a, OTHER, a.write(OTHER, 1))
    a.write(KEY, 2)
    a.write(KEY, 3)
    b.join(Fragment({KEY: a.entries[KEY]}, a.context.copy()))
    assert live(b) == [("a", 3)]
    assert b.context == CausalContext([("a", 3, 3)])
    assert ahead(b) == {KEY: CausalContext([("a", 1, 2)])}
    b.join(first)
    assert b.context == CausalContext([("a", 1, 1), ("a", 3, 3)])
    b.join(Fragment({}, a.context.copy(), {KEY: KeyContext((("a", 2, 2),))}))
    assert live(b) == []
    assert b.context == a.context
    assert not b.extra_contexts


def test_per_key_context_applies_only_to_its_key() -> None:
    a, b = new_kernel("a"), new_kernel("b")
    a.write(KEY, 1)
    a.write(OTHER, 2)
    b.join(a.state())
    beyond = CausalContext([("a", 1, 2), ("c", 3, 3)])
    b.join(Fragment({}, key_contexts={KEY: KeyContext(beyond=beyond)}))
    assert (live(b), live(b, OTHER)) == ([], [("a", 2)])
    assert ahead(b) == {KEY: CausalContext([("c", 3, 3)])}
    assert b.state().key_contexts == {KEY: KeyContext(beyond=CausalContext([("c", 3, 3)]))}


def test_full_state_removes_keys_that_it_omits() -> None:
    for has_other_key in (True, False):
        a, b = new_kernel("a"), new_kernel("b")
        a.write(KEY, 1)
        if has_other_key:
            b.write(OTHER, 1)
        b.join(a.state())
        remove(a, KEY)
        b.join(a.state())
        assert live(b) == []
        assert live(b, OTHER) == [("b", 1)] * has_other_key


def test_joining_own_state_is_a_no_op() -> None:
    a = new_kernel("a")
    a.write(KEY, 1)
    assert not a.join(a.state())
    assert live(a) == [("a", 1)]


def test_joined_kernels_do_not_share_mutable_state() -> None:
    a, b = new_kernel("a"), new_kernel("b")
    a.write(KEY, 1)
    b.join(a.state())
    a.write(KEY, 2)
    assert live(b) == [("a", 1)]
    assert b.context == CausalContext([("a", 1, 1)])


def known(delta: Delta) -> CausalContext:
    """Return the context that a single-key delta carries for its key."""
    ((_, _, mark),) = delta.fragment().leaves()
    context = delta.fragment().known.copy()
    context.merge(mark.beyond)
    return context


def test_delta_carries_the_context_at_its_creation() -> None:
    """Build the fragments only after later updates, which must not leak into them."""
    a, b = ORSet("a"), ORSet("b")
    a.merge(b.add("x"))
    changes = [a.add("y"), a.add("x")]
    a.merge(b.add("y"))
    changes += [a.remove("y"), a.clear(), a.add("z")]
    assert list(map(known, changes)) == [
        CausalContext([("a", 1, 1), ("b", 1, 1)]),
        CausalContext([("a", 1, 2), ("b", 1, 1)]),
        CausalContext([("a", 1, 3), ("b", 1, 2)]),
        CausalContext([("a", 1, 4), ("b", 1, 2)]),
        CausalContext([("a", 1, 5), ("b", 1, 2)]),
    ]


def test_delta_carries_the_extra_context_of_its_key() -> None:
    a, b = ORSet("a"), ORSet("b")
    b.add("x")
    b.add("y")
    b.add("x")
    # Now "a" knows the full history of "x", but has received nothing about "y".
    a.merge(b.add("x"))
    assert known(a.add("y")) == CausalContext([("a", 1, 1), ("b", 4, 4)])
    assert known(a.add("x")) == CausalContext([("a", 1, 2), ("b", 1, 4)])
    assert known(a.remove("x")) == CausalContext([("a", 1, 3), ("b", 1, 4)])


def test_keys_and_count_filter_by_prefix() -> None:
    a = new_kernel("a")
    for key in [b"a", b"ab", b"b", b"a\xff", b"\xff", b"\xff\xff"]:
        a.write(key, 1)
    for prefix in [b"", b"a", b"ab", b"\xff", b"\xff\xff", b"c"]:
        assert list(a.keys(prefix)) == sorted(k for k in a.entries if k.startswith(prefix))
        assert a.count(prefix) == len(list(a.keys(prefix)))


def test_section_exports_as_a_full_state() -> None:
    a = new_kernel("a")
    a.write(b"one/x", 1)
    a.write(b"two/y", 2)
    state = a.state(b"one/")
    assert list(state.entries) == [b"x"]
    assert state.complete
    b = new_kernel("b")
    b.join(state)
    assert list(b.keys()) == [b"x"]


def test_deserialized_replica_continues_its_dot_counter() -> None:
    """Reusing a dot would make some replica lose one of the two writes."""
    a = ORSet("a")
    for element in "xyz":
        a.add(element)
    a.clear()
    reloaded = ORSet.from_bytes(a.to_bytes(), "a")
    reloaded.add("new")
    a.merge(reloaded)
    assert a.value == {"new"}
    assert reloaded.fork("a").context.last("a") == 7


def test_deleting_the_winner_reveals_the_concurrent_write() -> None:
    """Fail if a merge discards the losing write, which would leave nothing after the delete."""
    early, late = ORMap("a", clock=HybridClock(lambda: 1)), ORMap("b", clock=HybridClock(lambda: 2))
    early.register("k").set("early")
    late.register("k").set("late")
    gone = late.fork("c")
    gone.delete("k")
    for order in [(early, late, gone), (gone, late, early), (late, gone, early)]:
        reader = ORMap("x")
        for other in order:
            reader.merge(other)
        assert reader.value == {"k": "early"}


def test_update_beyond_max_counter_is_rejected() -> None:
    a = new_kernel("a")
    a.context.add_span("a", 1, MAX_COUNTER - 1)
    a.write(KEY, 1)
    with pytest.raises(OutOfRange):
        a.write(KEY, 2)
    assert a.entries[KEY] == ((0, "a", MAX_COUNTER, 1),)
    with pytest.raises(OutOfRange):
        remove(a, KEY)
    assert live(a) == [("a", MAX_COUNTER)]


def test_collect_drops_only_stable_tombstones() -> None:
    a = LWWMap("a", clock=HybridClock(lambda: 1000))
    a.update({"k": 1, "l": 2, "m": 3})
    a.delete("k")
    stable = a.context
    a.delete("l")
    assert (a.residue, len(a)) == (2, 1)
    before = a.context
    assert a.collect(stable) == 1
    assert (a.residue, a.value, a.context) == (1, {"m": 3}, before)
    a._kernel.check()


def test_check_detects_broken_invariants() -> None:
    unseen, empty, twice, order, extra = (new_kernel("a") for _ in range(5))
    unseen.entries[KEY] = ((0, "b", 1, None),)
    empty.entries[KEY] = ()
    twice.write(KEY, 1)
    twice.entries[OTHER] = twice.entries[KEY]
    siblings: Entry = ((0, "a", 1, None), (MAX_TIMESTAMP, "b", 1, None))
    order.entries[KEY] = siblings
    order.context.merge(CausalContext([("a", 1, 1), ("b", 1, 1)]))
    extra.extra_contexts[KEY] = CausalContext()
    for broken in (unseen, empty, twice, order, extra):
        with pytest.raises(AssertionError):
            broken.check()
