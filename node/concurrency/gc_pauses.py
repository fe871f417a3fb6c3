"""Keeps the pauses of Python's garbage collector short, in a process that only runs a node.

A full collection visits every stored key while it holds the GIL, which takes about 100 ms for
200,000 entries. The data has no cycles, so reference counting frees it anyway. `gc.freeze`
therefore sets the survivors of a full collection aside, and the next collections only visit newer
objects.
"""

import gc

from coterie.node.concurrency.real_clock import monotonic

OLDEST_GENERATION = 2

UNFREEZE_INTERVAL_SECONDS = 3600.0
"""How often a collection includes the frozen objects, because they may be in cycles that died."""


class SurvivorFreezer:
    """A callback of the collector. Never install it in the process of an application."""

    def __init__(self) -> None:
        self._unfreeze_at = monotonic() + UNFREEZE_INTERVAL_SECONDS

    def install(self) -> None:
        """Freeze the existing objects, and from now on the survivors of each full collection."""
        gc.freeze()
        gc.callbacks.append(self._on_collection)

    def _on_collection(self, phase: str, info: dict[str, int]) -> None:
        if info["generation"] != OLDEST_GENERATION:
            return
        if phase == "stop":
            gc.freeze()
        elif (now := monotonic()) >= self._unfreeze_at:
            self._unfreeze_at = now + UNFREEZE_INTERVAL_SECONDS
            gc.unfreeze()
