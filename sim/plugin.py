"""Alias for the pytest plugin, so that `pytest -p coterie.sim.plugin` works."""

from importlib.util import find_spec
from typing import TYPE_CHECKING

from coterie.sim.app import SimulatedClusters as SimulatedClusters  # noqa: PLC0414

if TYPE_CHECKING or find_spec("coterie_pytest") is None:
    # This is the same file. Type checkers trust only the path inside the typed package, and a
    # checkout that is not installed has no other path.
    from coterie.sim.pytest_plugin.coterie_pytest import *  # noqa: F403
else:
    from coterie_pytest import *  # noqa: F403
