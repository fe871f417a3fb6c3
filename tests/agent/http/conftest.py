"""A fixture with two agent processes that form a cluster."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from coterie.cli.demo.cluster import Agent
from tests.agent.clusters import ready_agents


@pytest.fixture(scope="module")
def agents() -> Iterator[list[Agent]]:
    with ready_agents(["one", "two"]) as agents:
        yield agents
