"""Keeps the garbage collector from slowing down the imports of a command."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def importing_without_gc() -> Iterator[None]:
    """Disable the collector during the block, and exclude all objects from later collections.

    Modules live until the process exits, so no collection needs to visit their objects.
    """
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        if was_enabled:
            gc.enable()
