"""Tests for `join_fragments`, which must equal merging the fragments in any order."""

from random import Random
from typing import Any

from hypothesis import given
from hypothesis import strategies as st

from coterie.crdt import CausalContext, ORSet
from coterie.crdt.core.codec import encode
from coterie.crdt.core.fragment import Fragment, KeyContext, dots, join_fragments
from coterie.crdt.core.kernel import Kernel
from tests.crdt.core.kernels import new_kernel

KEYS = [b"\x01", b"\x02", b"\x03"]
REPLICAS = ["a", "b", "c"]

Step = tuple[Any, ...]

steps = st.lists(
    st.one_of(
        st.tuples(st.just("write"), st.sampled_from(REPLICAS), st.sampled_from(KEYS)),
        st.tuples(st.just("write"), st.sampled_from(REPLICAS), st.sampled_from(KEYS)),
        st.tuples(st.just("remove"), st.sampled_from(REPLICAS), st.sampled_from(KEYS)),
        st.tuples(st.just("send"), st.sampled_from(REPLICAS), st.integers(0, 7)),
        st.tuples(st.just("receive"), st.sampled_from(REPLICAS), st.integers(0, 63)),
    ),
    max_size=20,
)


def leaf(kernel: Kernel, key: bytes, covered: CausalContext) -> tuple[dict[bytes, Any], KeyContext]:
    entry = kernel.entries.get(key, ())
    ahead = CausalContext(kernel.context_of(key).beyond(kernel.context))
    mark = KeyContext(tuple(covered.beyond(dots(entry))), ahead)
    return ({key: entry} if entry else {}), mark


class Exchange:
    """Kernels that exchange fragments as stores and deltas do, and a list of all fragments sent."""

    def __init__(self) -> None:
        self.kernels = {name: new_kernel(name) for name in REPLICAS}
        self.key_by_dot: dict[tuple[str, int], bytes] = {}
        self.sent: list[Fragment] = []

    def run(self, history: list[Step]) -> list[Fragment]:
        for name, *arguments in history:
            getattr(self, name)(*arguments)
        return self.sent

    def write(self, name: str, key: bytes) -> None:
        self._record_update(name, key, self.kernels[name].write(key, name)[1])

    def remove(self, name: str, key: bytes) -> None:
        marks = self.kernels[name].write_many([], [key]).key_contexts
        self._record_update(name, key, marks[key].covered[0][1])

    def _record_update(self, name: str, key: bytes, counter: int) -> None:
        self.key_by_dot[name, counter] = key
        self._send_keys(name, [key], CausalContext([(name, counter, counter)]))

    def send(self, name: str, which: int) -> None:
        """Send the keys selected by the bit mask `which`, covering all their known dots."""
        keys = [key for at, key in enumerate(KEYS) if which >> at & 1]
        self._send_keys(name, keys, self.kernels[name].context)

    def _send_keys(self, name: str, keys: list[bytes], events: CausalContext) -> None:
        kernel, entries, marks = self.kernels[name], dict[bytes, Any](), dict[bytes, KeyContext]()
        for key in keys:
            covered = CausalContext(
                (replica, counter, counter)
                for (replica, counter), dot_key in self.key_by_dot.items()
                if dot_key == key and (replica, counter) in events
            )
            entry, mark = leaf(kernel, key, covered)
            entries |= entry
            if mark != KeyContext() or not entry:
                marks[key] = mark
        self.sent.append(Fragment(entries, kernel.context.copy(), marks))

    def receive(self, name: str, which: int) -> None:
        if self.sent:
            self.kernels[name].join(self.sent[which % len(self.sent)])


def to_bytes(fragment: Fragment) -> bytes:
    return encode(ORSet.KIND, fragment)


def state_after(fragments: list[Fragment], start: list[Fragment]) -> Fragment:
    kernel = new_kernel("x")
    for fragment in [*start, *fragments]:
        kernel.join(fragment)
        kernel.check()
    return kernel.state()


def assert_join_is_order_independent(fragments: list[Fragment], random: Random) -> None:
    """Assert that the join is commutative, associative and idempotent, using a random join tree."""
    expected = to_bytes(join_fragments(fragments))
    pieces = [*fragments, *random.sample(fragments, len(fragments) // 2)]
    random.shuffle(pieces)
    while len(pieces) > 1:
        taken = [pieces.pop(random.randrange(len(pieces))) for _ in range(2)]
        pieces.append(join_fragments(taken))
    assert [to_bytes(join_fragments([piece])) for piece in pieces] == [expected] * len(pieces)


@given(steps, st.integers(0, 2**32))
def test_any_join_tree_yields_the_same_fragment(history: list[Step], seed: int) -> None:
    fragments = Exchange().run(history)
    if fragments:
        assert_join_is_order_independent(fragments, Random(seed))


@given(steps, st.lists(st.integers(0, 63), max_size=4), st.integers(0, 63), st.integers(0, 63))
def test_joined_fragment_equals_sequential_merge(
    history: list[Step], before: list[int], low: int, high: int
) -> None:
    """Include replicas that have already merged some of the fragments."""
    fragments = Exchange().run(history)
    start = [fragments[at % len(fragments)] for at in before if fragments]
    some = fragments[low % (len(fragments) + 1) : high % (len(fragments) + 1) + 1]
    assert state_after([join_fragments(some)], start) == state_after(some, start)


@given(steps)
def test_leaves_yields_keys_of_entries_and_key_contexts(history: list[Step]) -> None:
    for fragment in Exchange().run(history):
        leaves = list(fragment.leaves())
        assert [key for key, _, _ in leaves] == list({**fragment.entries, **fragment.key_contexts})
        closed = CausalContext(span for _, spans in fragment.covered_by_key() for span in spans)
        for key, entry, mark in leaves:
            assert entry == fragment.entries.get(key, ())
            assert closed.covers(dots(entry))
            assert closed.covers(CausalContext(mark.covered))


def test_join_without_leaves_is_empty() -> None:
    assert join_fragments([]) == Fragment({}, CausalContext())
    assert join_fragments([Fragment({}, CausalContext([("a", 1, 3)]))]) == Fragment({})


def test_join_of_removal_and_unrelated_write_preserves_both() -> None:
    """Write two keys, and remove one on a replica whose removal the writer has not seen."""
    a, b = new_kernel("a"), new_kernel("b")
    exchange = Exchange()
    exchange.kernels = {"a": a, "b": b}
    exchange.write("b", KEYS[0])
    exchange.write("b", KEYS[1])
    exchange.receive("a", 0)
    exchange.remove("a", KEYS[0])
    joined = join_fragments([exchange.sent[2], exchange.sent[1]])
    assert joined.entries == {KEYS[1]: ((0, "b", 2, "b"),)}
    assert joined.known == CausalContext([("a", 1, 1), ("b", 1, 2)])
    reader = new_kernel("x")
    reader.join(joined)
    reader.join(exchange.sent[0])
    assert reader.entries == {KEYS[1]: ((0, "b", 2, "b"),)}
