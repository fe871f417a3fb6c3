"""A fixture with two agent processes that form a cluster."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from coterie.cli.demo.cluster import Agent
from tests.agent.clusters import Cluster
from tests.node.waiting import until


@pytest.fixture(scope="module")
def agents() -> Iterator[list[Agent]]:
    cluster = Cluster(["one", "two"])
    try:
        first, second = cluster.agents
        first.start(join=[])
        until(first.is_ready)
        second.start(join=[first.gossip])
        until(second.is_ready)
        until(lambda: len(first.client.get("v1", "members")["members"]) == 2)
        yield cluster.agents
    finally:
        cluster.close(keep_logs=False)
