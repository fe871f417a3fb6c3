"""Tells a running operation whether its caller has stopped waiting.

A cancellation cannot stop the thread that runs an operation. Suppose that the save of a session is
cancelled while its thread waits for the node, and the caller saves again. The second thread may get
the node's lock first. A write therefore checks `is_abandoned` once it holds that lock.
"""

from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

_check: ContextVar[Callable[[], bool]] = ContextVar("is_abandoned", default=lambda: False)


def is_abandoned() -> bool:
    """Return whether the caller of the running operation has stopped waiting."""
    return _check.get()()


def run_abandonable[T](check: Callable[[], bool], function: Callable[..., T], *arguments: Any) -> T:
    """Call `function`, during which `is_abandoned` returns the result of `check`."""
    token = _check.set(check)
    try:
        return function(*arguments)
    finally:
        _check.reset(token)
