"""Unit tests catch the mutants that random plans rarely catch."""

from collections.abc import Callable
from typing import Any

import pytest

from tests.sim.unit_test_mutants import CAUGHT_BY, ROOT


class MutantPlugin:
    """A plugin for a nested pytest run that injects a mutant and counts the failed tests."""

    def __init__(self, inject: Callable[[Any], None]) -> None:
        self._inject = inject
        self.failed = 0
        self.ran = 0

    @pytest.hookimpl(hookwrapper=True)
    def pytest_runtest_call(self, item: pytest.Item) -> Any:
        """Run each test with the mutant."""
        with pytest.MonkeyPatch.context() as patch:
            self._inject(patch)
            yield

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Count the executed and the failed tests."""
        if report.when == "call":
            self.ran += 1
            self.failed += report.failed


@pytest.mark.source_dependent
@pytest.mark.parametrize(
    ("inject", "test"), CAUGHT_BY.items(), ids=lambda x: getattr(x, "__name__", "")
)
def test_unit_test_catches_mutant(inject: Callable[[Any], None], test: str) -> None:
    plugin = MutantPlugin(inject)
    pytest.main([str(ROOT / test), "-q", "-p", "no:cacheprovider"], plugins=[plugin])
    assert plugin.ran > 0
    assert plugin.failed > 0


@pytest.mark.source_dependent
@pytest.mark.parametrize("test", sorted({*CAUGHT_BY.values()}))
def test_named_test_exists(test: str) -> None:
    path, _, name = test.partition("::")
    source = (ROOT / path).read_text("utf-8")
    assert not name or f"def {name.partition('[')[0]}(" in source
