"""A fixture with two agent processes that form a cluster."""

import pytest


@pytest.fixture(scope="module")
def agents(agent_packages):
    from tests.agent.clusters import ready_agents

    with ready_agents(["one", "two"]) as agents:
        yield agents
