"""A reentrant lock that an interrupt cannot leave held by a `with` statement.

On Python 3.14, a signal handler can raise after a lock's `__enter__` and before the block begins,
and `__exit__` is then never called (CPython issue 148874). Handlers run when a C function returns,
but not when a Python function returns. So `__enter__` is written in Python here. `__exit__` stays
in C, because a handler can also run on entry to a Python function.
"""

# ruff: noqa: E701, SIM105
# fmt: off

from __future__ import annotations

from _thread import RLock as NativeRLock
from sys import version_info


def acquire(lock: NativeRLock) -> bool:
    """Acquire `lock`, or leave it as it was if a signal handler raises."""
    try: return lock.acquire()
    except BaseException:
        # The handler either ran after the acquisition, or interrupted the wait for another thread.
        try: lock.release()
        except RuntimeError: pass
        raise


class InterruptSafeRLock(NativeRLock):  # type: ignore[misc]  # Final only in the stubs.
    """A `threading.RLock` whose `with` statement is atomic on every Python version."""

    __slots__ = ()

    __enter__ = acquire  # type: ignore[assignment]


RLock: type[NativeRLock] = InterruptSafeRLock if version_info >= (3, 14) else NativeRLock
"""The fastest reentrant lock whose `with` statement is atomic on this Python version."""
