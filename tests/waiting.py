"""Polls for a condition in tests with real sockets, threads or processes, in place of a sleep."""

import inspect
import time
from collections.abc import Callable

import pytest
import trio


def until(condition: Callable[[], object], seconds: float = 30.0, interval: float = 0.02) -> None:
    """Wait until `condition` is true, and fail the test after `seconds` seconds."""
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            pytest.fail(f"the condition was not met within {seconds:g} s", pytrace=True)
        time.sleep(interval)


async def eventually(condition: Callable[[], object], seconds: float = 30.0) -> None:
    """Wait like `until`, but in a trio task. `condition` may be an async function."""
    with trio.fail_after(seconds):
        while True:
            result = condition()
            if await result if inspect.isawaitable(result) else result:
                return
            await trio.sleep(0.005)
