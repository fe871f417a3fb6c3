"""Fixtures that end all workers and agents of a test."""

from contextlib import closing

import pytest


def temporary_host(tmp_path_factory):
    from tests.adapters.host_agent.hosts import Host

    return closing(Host(tmp_path_factory.mktemp("host")))


@pytest.fixture
def host(agent_packages, tmp_path_factory):
    with temporary_host(tmp_path_factory) as created:
        yield created


@pytest.fixture
def other_host(agent_packages, tmp_path_factory):
    with temporary_host(tmp_path_factory) as created:
        yield created
