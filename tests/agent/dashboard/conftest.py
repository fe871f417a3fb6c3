"""A browser and a three-agent cluster, shared by the tests of a module."""

import pytest

from tests.agent.clusters import Cluster
from tests.agent.dashboard.browser import browser
from tests.node.waiting import until


@pytest.fixture(scope="module")
def chromium(tmp_path_factory):
    with browser(tmp_path_factory.mktemp("browser")) as running:
        yield running


@pytest.fixture
def console_errors(chromium):
    """Collect the browser's errors during the test. Most tests expect none."""
    chromium.console_errors.clear()
    return chromium.console_errors


@pytest.fixture(scope="module")
def agents():
    cluster = Cluster(["web-1", "web-2", "web-10"])
    try:
        first, *others = cluster.agents
        first.start(join=[])
        until(first.is_ready)
        for other in others:
            other.start(join=[first.gossip])
        for other in others:
            until(other.is_ready)
        until(lambda: len(first.client.get("v1", "members")["members"]) == 3)
        yield cluster.agents
    finally:
        cluster.close(keep_logs=False)
