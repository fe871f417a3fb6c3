"""Keeps the offline checks of `coterie doctor` away from agents that this process did not start."""

import pytest


@pytest.fixture(autouse=True)
def hide_agents_of_other_tests(agent_packages, monkeypatch):
    """Without this fixture, the findings depend on the tests that run in other processes."""
    import psutil

    from coterie.cli.diagnosis import offline_checks

    all_agent_pids = offline_checks.local_agent_pids

    def own_agent_pids():
        descendants = {child.pid for child in psutil.Process().children(recursive=True)}
        return (pid for pid in all_agent_pids() if pid in descendants)

    monkeypatch.setattr(offline_checks, "local_agent_pids", own_agent_pids)
