"""Polling helper for tests that involve real processes or threads, in place of fixed sleeps."""

import time
from collections.abc import Callable

import pytest


def until(condition: Callable[[], object], seconds: float = 30.0, interval: float = 0.02) -> None:
    """Wait until `condition` is true, and fail the test after `seconds` seconds."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            pytest.fail(f"the condition was not met within {seconds:g} s", pytrace=True)
        time.sleep(interval)
