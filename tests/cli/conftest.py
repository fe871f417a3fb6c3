"""Fixtures for all tests of the CLI."""

from tests.agent.diagnosis.other_processes import hide_agents_of_other_tests  # noqa: F401
