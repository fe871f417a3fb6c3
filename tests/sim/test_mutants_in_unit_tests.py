"""Unit tests catch the mutants that random plans seldom catch."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.marks import few
from tests.sim import broken_disks, broken_gossip, broken_limits
from tests.sim import broken_encryption as broken_channel

ROOT = Path(__file__).parents[2]
DEFECTS = broken_gossip, broken_limits, broken_channel, broken_disks
NOTICED = {breaks: test for defects in DEFECTS for breaks, test in defects.NOTICED.items()}


class Broken:
    """A plugin for a run of pytest within this one: plants a mutant, and counts failed tests."""

    def __init__(self, breaks: Callable[[Any], None]) -> None:
        self._breaks = breaks
        self.failed = 0
        self.ran = 0

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Any:
        """Run each test with the mutant."""
        with pytest.MonkeyPatch.context() as patch:
            self._breaks(patch)
            yield

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Count the test, and whether it failed."""
        if report.when == "call":
            self.ran += 1
            self.failed += report.failed


@pytest.mark.parametrize(
    ("breaks", "test"), few(NOTICED.items(), 5), ids=lambda x: getattr(x, "__name__", "")
)
def test_a_broken_rule_is_noticed(breaks: Callable[[Any], None], test: str) -> None:
    broken = Broken(breaks)
    pytest.main([str(ROOT / test), "-q", "-p", "no:cacheprovider"], plugins=[broken])
    assert broken.ran > 0
    assert broken.failed > 0
