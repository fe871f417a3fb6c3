"""Applications can build mocks from a node that has not been started."""

import inspect
from unittest.mock import Mock, create_autospec

import pytest

from coterie import AsyncioNode, BlockingNode, Node
from coterie.node import NodeClosed
from tests.node.trio_nodes import config


@pytest.mark.parametrize("kind", [AsyncioNode, BlockingNode, Node])
def test_unstarted_node_can_be_mocked(kind):
    node = kind(config("a"))
    for mock in (create_autospec(node), Mock(spec=node)):
        mock.address = "10.0.0.1"
        mock.counter("visits").increment()
        mock.counter.assert_called_once_with("visits")
        mock.services.register("api", port=80)
        assert mock.quorum
        with pytest.raises(AttributeError):
            mock.no_call_of_a_node()
    with pytest.raises(TypeError):
        # The required topic is missing.
        create_autospec(node).broadcast()
    assert dict(inspect.getmembers(node))["name"] == "a"
    with pytest.raises(NodeClosed, match="not started"):
        _ = node.address
