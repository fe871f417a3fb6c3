"""A pytest plugin that skips the tests whose optional packages are not installed.

A test module or a test is skipped if it cannot import a third-party package. If the import happens
elsewhere, as in a subprocess, the test needs a mark such as `@pytest.mark.needs_packages("mypy")`.
pytest cannot skip a `conftest.py`, so such a file imports optional packages inside its fixtures.

With `--require-packages`, such tests fail instead. The Makefile passes that option, because its
environments are meant to be complete, and a skip would hide a gap in them.
"""

import re
import sys
from importlib.metadata import PackageNotFoundError, distribution, requires
from importlib.util import find_spec

import pytest


def is_installed(package):
    """Return whether `package`, a name on PyPI, is installed."""
    try:
        distribution(package)
    except PackageNotFoundError:
        return False
    return True


def packages_of(extra):
    """Return the names of the packages that coterie's `extra` requires."""
    marker = re.compile(f"extra == ['\"]{extra}['\"]")
    return [re.match(r"[\w.-]+", line)[0] for line in requires("coterie") if marker.search(line)]


def need_packages(config, *packages):
    """Skip or fail the current test, unless all `packages` are installed."""
    __tracebackhide__ = True
    if missing := [package for package in packages if not is_installed(package)]:
        reason = f"not installed: {', '.join(missing)}"
        if config.getoption("require_packages"):
            pytest.fail(reason)
        pytest.skip(reason)


def missing_package(error):
    """Return the import name of the third-party package whose absence caused `error`, or None."""
    while error is not None and not isinstance(error, ModuleNotFoundError):
        # Follow only `raise ... from`. Any other error during the handling is a failure of its own.
        error = (error.__cause__ or error.__context__) if error.__suppress_context__ else None
    if error is None or error.name is None:
        return None
    package = error.name.partition(".")[0]
    # A missing module of an installed package, such as coterie, is a mistake in the import.
    if package in sys.stdlib_module_names or find_spec(package) is not None:
        return None
    return package


class SkippableModule(pytest.Module):
    """A test module that is skipped if it imports a package that is not installed."""

    def collect(self):
        try:
            return super().collect()
        except self.CollectError as error:
            if package := missing_package(error):
                pytest.skip(f"{self.nodeid} imports {package}, which is not installed")
            raise


def pytest_addoption(parser):
    parser.addoption(
        "--require-packages",
        action="store_true",
        help="fail, instead of skipping, the tests that need a package that is not installed",
    )


def pytest_pycollect_makemodule(module_path, parent):
    if parent.config.getoption("require_packages"):
        return None
    return SkippableModule.from_parent(parent, path=module_path)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    for mark in item.iter_markers("needs_packages"):
        try:
            need_packages(item.config, *mark.args)
        except pytest.skip.Exception as skipped:
            # pytest lists a skip under the file of the test only if a mark has caused the skip.
            item.add_marker(pytest.mark.skip(reason=skipped.msg))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    """Report a test as skipped if it has failed to import a package that is not installed."""
    report = yield
    may_skip = report.failed and call.excinfo and not item.config.getoption("require_packages")
    if may_skip and (package := missing_package(call.excinfo.value)):
        _, line_index, _ = item.location
        report.outcome = "skipped"
        report.longrepr = (str(item.path), line_index + 1, f"not installed: {package}")
    return report
