"""Alias for the pytest plugin, so that `pytest -p coterie.sim.plugin` works."""

from coterie_pytest import *  # type: ignore[import-untyped]  # noqa: F403
