"""Fixtures that end all workers and agents of a test."""

from contextlib import closing

import pytest

from tests.adapters.host_agent.hosts import Host


@pytest.fixture
def host(tmp_path_factory):
    with closing(Host(tmp_path_factory.mktemp("host"))) as created:
        yield created


@pytest.fixture
def other_host(tmp_path_factory):
    with closing(Host(tmp_path_factory.mktemp("host"))) as created:
        yield created
