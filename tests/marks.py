"""Splits parametrized cases between CI and longer runs, and marks tests that need one system."""

import sys

import pytest

linux_only = pytest.mark.skipif(
    sys.platform != "linux", reason="needs /proc, /dev/full or all of 127.0.0.0/8"
)
windows_only = pytest.mark.skipif(sys.platform != "win32", reason="needs Windows")


def unix_only(feature):
    """Return a mark that skips a test on Windows, which lacks `feature`."""
    return pytest.mark.skipif(sys.platform == "win32", reason=f"Windows has no {feature}")


def few(cases, number=1, mark=pytest.mark.long):
    """Return `cases` with all but the first `number` of them marked `long`, or with `mark`."""
    cases = list(cases)
    first, others = cases[:number], cases[number:]
    return [*first, *(pytest.param(*parts(case), marks=mark) for case in others)]


def few_seeds(seeds, number=1):
    """Return `seeds` with all but the first `number` of them left to `make sweep-tests`."""
    return few(seeds, number, pytest.mark.sweep)


def parts(case):
    return case if isinstance(case, tuple) else (case,)
