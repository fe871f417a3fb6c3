"""After faults end every store holds exactly the live dots; the shortcuts are in `mutants.py`."""

from __future__ import annotations

from hypothesis import example, given
from hypothesis import strategies as st

from coterie.crdt import ORSet, Store
from coterie.crdt.context import Span
from coterie.crdt.store_format import decode_fragment
from tests.crdt.cluster import Cluster, Step, cuts, held, leaf_key, make, pull, steps
from tests.crdt.examples import at_least
from tests.crdt.messages import message

HISTORIES = st.lists(steps, min_size=30, max_size=90)


def converges_to_the_live_dots(history: list[Step]) -> None:
    cluster = Cluster().play(history)
    cluster.settle()
    cluster.verify()


def relays_what_it_knows_ahead_of_its_context() -> None:
    """A rare history: a write is relayed by a store that lacks the write which it replaced."""

    def push(giver: Store, taker: Store, *slots: Span) -> None:
        taker.join(decode_fragment(message(giver, {leaf_key("k"): slots})))

    first, second, relay, last = (make(name) for name in ("first", "second", "relay", "last"))
    first.open("s", ORSet).add("k")
    push(first, last, ("first", 1, 1))
    pull(first, second)
    second.open("s", ORSet).add("k")
    push(second, relay, ("second", 1, 1))
    push(relay, last, ("second", 1, 1))
    assert last.context == second.context
    assert last.entries == second.entries


@at_least(24)
@given(HISTORIES)
def test_stores_converge_to_the_live_dots(history: list[Step]) -> None:
    converges_to_the_live_dots(history)


REMOVED_DURING_A_COMPARISON: list[Step] = [
    ("write", 3, "k2"),
    ("cut_by_force", 3),
    ("compare", 3, 2, 2),
    ("remove", 2, "k2"),
    ("cut_by_force", 2),
]


@at_least(36)
@given(st.lists(cuts, min_size=30, max_size=90))
@example(REMOVED_DURING_A_COMPARISON)
def test_stores_that_cut_their_logs_converge_to_the_live_dots(history: list[Step]) -> None:
    converges_to_the_live_dots(history)


@at_least(36)
@given(st.lists(cuts, min_size=30, max_size=90))
def test_stores_agree_when_one_is_lost_with_its_last_events(history: list[Step]) -> None:
    cluster = Cluster().play(history)
    cluster.settle(first=1)
    expected, *others = cluster.stores[1:]
    for store in others:
        assert store.context == expected.context
        assert held(store) == held(expected)
        assert store.digest() == expected.digest()


def test_a_leaf_goes_on_with_what_is_known_ahead() -> None:
    relays_what_it_knows_ahead_of_its_context()
