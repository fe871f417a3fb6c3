"""Lets another thread wait until a call that it has cancelled has really ended.

A cancelled restore still finishes its merge. If the caller continued at once and cleared a map, the
rest of the merge would refill the map.
"""

from collections.abc import Awaitable, Callable

import trio


class TrackedCall[T]:
    """An async function that runs once, in the node's thread."""

    def __init__(self, function: Callable[[], Awaitable[T]]) -> None:
        self._function = function
        self.is_running = False
        self.results: list[T] = []
        """The result, once the function has returned."""
        self.ended = trio.Event()

    async def run(self) -> T:
        self.is_running = True
        try:
            self.results.append(await self._function())
            return self.results[0]
        finally:
            self.is_running = False
            self.ended.set()
