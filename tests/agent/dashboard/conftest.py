"""A browser and a three-agent cluster, shared by the tests of a module."""

import pytest


@pytest.fixture(scope="module")
def chromium(agent_packages, tmp_path_factory):
    from tests.agent.dashboard.browser import browser

    with browser(tmp_path_factory.mktemp("browser")) as running:
        yield running


@pytest.fixture
def console_errors(chromium):
    """Collect the browser's errors during the test. Most tests expect none."""
    chromium.console_errors.clear()
    return chromium.console_errors


@pytest.fixture(scope="module")
def agents(agent_packages):
    from tests.agent.clusters import ready_agents

    with ready_agents(["web-1", "web-2", "web-10"]) as agents:
        yield agents


@pytest.fixture(
    scope="module",
    params=[
        pytest.param("chromium", marks=pytest.mark.needs("chromium")),
        pytest.param("firefox", marks=pytest.mark.needs("firefox-esr")),
    ],
)
def any_browser(request, agent_packages, tmp_path_factory):
    from tests.agent.dashboard.browser import browser
    from tests.agent.dashboard.firefox import firefox

    start = firefox if request.param == "firefox" else browser
    with start(tmp_path_factory.mktemp("browser")) as running:
        yield running
