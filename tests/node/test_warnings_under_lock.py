"""No warning is shown under a node's lock, because a log handler may be waiting for the node."""

import warnings
from contextlib import contextmanager
from queue import SimpleQueue

import pytest

from coterie import BlockingNode
from coterie.node import internal_api
from tests.node.threaded_nodes import config


@pytest.fixture(scope="module")
def node():
    with BlockingNode(config("warnings")) as node:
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


TRAPS = [lambda node: type(node.batch()), lambda node: type(node.leadership("mail"))]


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
                node.batch()
            assert shown.get_nowait() is False


def test_finalizer_in_the_thread_of_the_node_warns_in_another_thread(node):
    unentered = [node.batch()]
    with shown_warnings(node) as shown:
        internal_api.call_on_node(node, lambda _: unentered.clear())
        assert shown.get(timeout=30) is False


def test_filter_inside_a_batch_ignores_a_warning(node):
    with shown_warnings(node) as shown, node.batch(), warnings.catch_warnings(action="ignore"):
        node.batch()
    assert shown.empty()
