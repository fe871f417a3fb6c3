"""Fixtures for the tests of replicated values."""

import pytest

from coterie import BlockingNode
from tests.node.trio_nodes import config


@pytest.fixture(scope="module")
def shared_node():
    with BlockingNode(config("a")) as node:
        yield node


@pytest.fixture
def node(shared_node):
    yield shared_node
    for name in list(shared_node.names()):
        shared_node.drop(name)
