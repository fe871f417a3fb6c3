"""Fixtures for the adapter tests: a shared node and a configured Django site."""

import pytest

from coterie import BlockingNode
from coterie.adapters import use
from coterie.adapters.shared_node import _Shared
from tests.node.trio_nodes import config


@pytest.fixture(scope="module")
def node():
    with BlockingNode(config("a")) as started:
        use(started)
        yield started
        _Shared.node = _Shared.ready = None


@pytest.fixture(scope="session")
def site():
    """Configure the Django site. Django settings cannot be undone within a process."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("COTERIE_APPLICATION", "test-site")
        from tests.adapters import site

    return site
