"""No warning is shown under a node's lock, because a log handler may be waiting for the node."""

import warnings
from contextlib import contextmanager
from queue import SimpleQueue
from uuid import UUID

import pytest

from coterie import BlockingNode, Node
from coterie.crdt import UsageWarning
from coterie.node import internal_api
from tests.node.threaded_nodes import config

TOKEN = UUID(int=1)


def fill(node):
    node.set("revoked").add(str(TOKEN))
    node.map("users")["42"] = 1
    node.ormap("carts").counter("42").increment()
    node.presence("room").add(str(TOKEN))


@pytest.fixture(scope="module")
def node():
    with BlockingNode(config("warnings")) as node:
        fill(node)
        yield node


@contextmanager
def shown_warnings(node):
    """Yield a queue that gets, for each warning, whether its thread held the node's lock."""
    shown = SimpleQueue()
    lock = node._lock

    def show(*_):
        shown.put(lock.held_by_caller or lock.critical_section._is_owned())

    with warnings.catch_warnings():
        warnings.simplefilter("always")
        warnings.showwarning = show
        yield shown


TRAPS = [
    lambda node: TOKEN in node.set("revoked"),
    lambda node: node.map("users").get(42),
    lambda node: 42 in node.map("users"),
    lambda node: node.ormap("carts").get(42),
    lambda node: TOKEN in node.presence("room"),
    lambda node: node.counter("zero") == 0,
    lambda node: bool(node.counter("zero")),
    lambda node: bool(node.leadership("mail")),
]


@pytest.mark.parametrize("trap", TRAPS)
def test_warning_is_shown_without_the_lock_before_the_call_returns(node, trap):
    with shown_warnings(node) as shown:
        trap(node)
    assert shown.get_nowait() is False
    assert shown.empty()


@pytest.mark.parametrize("trap", TRAPS)
def test_warning_in_a_batch_is_shown_when_the_outermost_batch_ends(node, trap):
    with shown_warnings(node) as shown, node.batch():
        with node.batch():
            trap(node)
        assert shown.empty()
    assert shown.get_nowait() is False
    assert shown.empty()


def test_warning_waits_for_the_lock_of_every_node(node):
    with BlockingNode(config("other")) as other:
        for outer, inner in ((node, other), (other, node)):
            with shown_warnings(outer) as shown, outer.batch(), inner.batch():
                node.map("users").get(42)
            assert shown.get_nowait() is False


async def test_trio_node_shows_a_warning_outside_its_critical_section():
    async with Node(config("trio")) as node:
        fill(node)
        with shown_warnings(node) as shown:
            assert TOKEN not in node.presence("room")
    assert shown.get_nowait() is False


def test_finalizer_in_the_thread_of_the_node_warns_in_another_thread(node):
    unentered = [node.batch()]
    with shown_warnings(node) as shown:
        internal_api.call_on_node(node, lambda _: unentered.clear())
        assert shown.get(timeout=30) is False


def test_warning_that_is_an_error_rolls_back_its_batch(node):
    def write():
        with node.batch():
            node.counter("rolled back").increment()
            node.map("users").get(42)

    with warnings.catch_warnings():
        warnings.simplefilter("always")
        warnings.filterwarnings("error", "a lookup", UsageWarning, __name__)
        warnings.filterwarnings("ignore", "another message")
        warnings.filterwarnings("ignore", module="another_module")
        warnings.simplefilter("ignore", DeprecationWarning)
        warnings.simplefilter("ignore", lineno=1)
        with pytest.raises(UsageWarning):
            write()
    assert node.counter("rolled back").value == 0


def test_filter_inside_a_batch_ignores_a_warning(node):
    with shown_warnings(node) as shown, node.batch(), warnings.catch_warnings(action="ignore"):
        node.map("users").get(42)
    assert shown.empty()
