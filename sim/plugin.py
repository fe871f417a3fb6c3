"""Alias for the pytest plugin, so that `pytest -p coterie.sim.plugin` works."""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    # This is the same file, but type checkers trust only the path inside the typed package.
    from coterie.sim.pytest_plugin.coterie_pytest import *  # noqa: F403
else:
    from coterie_pytest import *  # noqa: F403
