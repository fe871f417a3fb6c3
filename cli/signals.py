"""Signal handling that also works on Windows, which has few signals and no signal masks."""

from __future__ import annotations

import signal
from collections.abc import Iterable, Iterator
from contextlib import contextmanager


def available(*names: str) -> tuple[signal.Signals, ...]:
    """Return the signals with these `names` that exist on this platform."""
    return tuple(getattr(signal, name) for name in names if hasattr(signal, name))


@contextmanager
def blocked(signals: Iterable[signal.Signals]) -> Iterator[None]:
    """Delay `signals` until the block ends, if the platform can."""
    if not hasattr(signal, "pthread_sigmask"):
        yield
        return
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, signals)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)
