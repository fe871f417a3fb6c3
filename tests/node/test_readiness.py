"""`wait_ready` tells why a node is not ready."""

import logging
from dataclasses import replace

import pytest

from coterie import BlockingNode, Node
from coterie.node import CallTimeout, NodeClosed
from tests.node.trio_nodes import config


def test_wait_ready_logs_and_raises_the_reason(caplog):
    caplog.set_level(logging.INFO, "coterie")
    with BlockingNode(config("a", min_members=2)) as node:
        with pytest.raises(CallTimeout) as caught:
            node.wait_ready(timeout=0.3)
        assert not node.readiness
        assert node.readiness.reason in str(caught.value)
        assert f"waiting until the node is ready: {node.readiness.reason}" in caplog.text
        with BlockingNode(replace(config("b"), join=[str(node.address)])):
            node.wait_ready(timeout=20)
            assert node.readiness
    with pytest.raises(NodeClosed):
        node.wait_ready()


async def test_wait_ready_warns_every_ten_seconds(caplog, autojump_clock):
    async with Node(config("a", min_members=2)) as node:
        with pytest.raises(CallTimeout):
            await node.wait_ready(timeout=25)
    waits = [each for each in caplog.records if "waiting until" in each.getMessage()]
    assert [each.levelname for each in waits] == ["WARNING", "WARNING"]
