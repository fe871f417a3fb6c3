"""A thread pool whose threads keep no context variables, for the reason given in `threads.py`.

The pool has its own module, because importing `ThreadPoolExecutor` fails once the interpreter has
begun to exit, and a process may still import `threads.py` then.
"""

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context
from typing import Any


class IsolatedExecutor(ThreadPoolExecutor):
    """An executor whose threads start in an empty context on every Python build."""

    def submit[T](self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        return Context().run(super().submit, function, *args, **kwargs)
