"""Tests for the encoder, whose output must be canonical and must round-trip."""

from __future__ import annotations

from dataclasses import dataclass, field
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import CausalContext, Delta, HybridClock, LWWMap, ORSet
from coterie.crdt.codec import FORMAT, encode
from coterie.crdt.fragment import Entry, Fragment, KeyContext, Payload
from coterie.crdt.keys import encode_key
from coterie.crdt.store_format import decode_fragment
from tests.crdt.cluster import leaf_key
from tests.crdt.histories import ReplicaGroup, histories
from tests.crdt.laws import SUBJECTS, Subject
from tests.crdt.messages import encode_message

every_type = pytest.mark.parametrize("subject", SUBJECTS, ids=repr)


def test_golden_bytes() -> None:
    """Pin the wire and disk layout. Any change here requires a new `FORMAT`."""
    a = ORSet("a")
    a.add("x")
    delta = a.add("x")
    assert delta.to_bytes().hex() == GOLDEN_DELTA
    assert a.to_bytes().hex() == GOLDEN_SET
    b = LWWMap("b", clock=HybridClock(lambda: 1000))
    b.update({"k1": "dark", "k2": "light"})
    assert b.to_bytes().hex() == GOLDEN_MAP
    assert FORMAT == 2


GOLDEN_DELTA = "02990791a161c2930001019300020093c402a1789100c400909090"
GOLDEN_SET = "02990791a161c3930001019300020093c402a1789100c400909090"
GOLDEN_MAP = (
    "02990891a162c3930001019300010193c402016b01c402313292cd03e80192920405a96461726b6c6967687490"
)


def shuffled(fragment: Fragment, random: Random) -> Fragment:
    """Return an equal fragment whose dicts have a different insertion order."""
    entries, marks = list(fragment.entries.items()), list(fragment.key_contexts.items())
    random.shuffle(entries)
    random.shuffle(marks)
    return fragment._replace(entries=dict(entries), key_contexts=dict(marks))


def assert_encoding_is_order_independent(
    subject: Subject, group: ReplicaGroup, random: Random
) -> None:
    kind = subject.type.KIND
    for delta, *_ in group.deltas:
        data = delta.to_bytes()
        assert Delta.from_bytes(data).to_bytes() == data
        assert encode(kind, shuffled(delta.fragment(), random)) == data
    for value in group.values.values():
        state = value._kernel.state()
        assert encode(kind, shuffled(state, random)) == value.to_bytes()
        assert subject.type.from_bytes(value.to_bytes(), "x").to_bytes() == value.to_bytes()


def test_equal_states_encode_equally_regardless_of_merge_order() -> None:
    sets = [ORSet(name) for name in ("a", "b", "c")]
    for at, elements in enumerate(sets):
        for number in range(3):
            elements.add(number * 3 + at)
    one, two = ORSet("x"), ORSet("y")
    for elements in sets:
        one.merge(elements)
    for elements in reversed(sets):
        two.merge(elements)
    assert list(one._kernel.entries) != list(two._kernel.entries)
    assert one.to_bytes() == two.to_bytes()


@every_type
@given(st.data(), st.integers(0, 2**32))
def test_encoding_does_not_depend_on_insertion_order(
    subject: Subject, data: st.DataObject, seed: int
) -> None:
    group = ReplicaGroup(subject).run(data.draw(histories(subject)))
    assert_encoding_is_order_independent(subject, group, Random(seed))


def test_replica_name_is_encoded_once() -> None:
    name = "replica" * 20
    a = ORSet(name)
    for number in range(50):
        a.add(number)
        a.discard(number // 3 * 3)
        a.add(number)
    assert a.to_bytes().count(name.encode()) == 1


# Arbitrary leaves.

names = st.sampled_from(["a", "ü" * 20, "\U0001f600" * 100])
contexts = st.lists(st.tuples(names, st.integers(1, 2**40)), max_size=4).map(
    lambda dots: CausalContext((r, n, n) for r, n in dots)
)
elements = st.one_of(st.integers(0, 2**20), st.text(max_size=40), st.text("e", min_size=200))
payloads = st.one_of(st.none(), st.integers(), st.text(max_size=9), st.binary(max_size=300))


@dataclass
class Leaf:
    """The state of one key of a map in a store, as it is sent."""

    key: bytes
    entry: Entry
    mark: KeyContext


@dataclass
class Leaves:
    """Leaves that are valid in one message, because their keys and dots are unique."""

    drawn: list[tuple[str, list[tuple[str, Payload]], CausalContext, CausalContext]]
    leaves: list[Leaf] = field(default_factory=list)
    known: CausalContext = field(default_factory=CausalContext)

    def __post_init__(self) -> None:
        prefix = leaf_key("")[:-2] + bytes([LWWMap.KIND])
        for name, writes, covered, beyond in self.drawn:
            entry = []
            for replica, payload in writes:
                counter = self.known.last(replica) + 1 + len(name)
                self.known.add((replica, counter))
                entry.append((2**62 + counter, replica, counter, payload))
            key = prefix + encode_key(name)
            mark = KeyContext(tuple(covered.spans()), beyond)
            self.leaves.append(Leaf(key, tuple(sorted(entry, reverse=True)), mark))


leaves = st.lists(
    st.tuples(
        st.text(max_size=30),
        st.lists(st.tuples(names, st.binary(max_size=300) | st.integers(0, 2**63)), max_size=3),
        contexts,
        contexts,
    ),
    max_size=8,
    unique_by=lambda leaf: leaf[0],
).map(Leaves)


@given(leaves)
def test_leaves_round_trip(drawn: Leaves) -> None:
    leaves = {leaf.key: (leaf.entry, leaf.mark) for leaf in drawn.leaves}
    fragment = decode_fragment(encode_message(drawn.known, leaves))
    assert {key: (entry, mark) for key, entry, mark in fragment.leaves()} == leaves
    assert fragment.known == drawn.known
