"""Batches of a running node: what `with node.batch():` does, for each kind of node.

The block of a batch must not wait for anything. In a trio program the store finds out when it does:
another task writes, or the node works. A node in a thread of its own cannot work before the block
ends, so threads simply take turns. A block that waits under asyncio would keep the node from
working for as long; so the event loop ends its turn.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from types import TracebackType
from typing import Any

from coterie.crdt import Store
from coterie.crdt.mutation_lock import REFUSED, changes
from coterie.node.node_lock import NodeLock, SharedNodeLock, uninterrupted


@uninterrupted
class Batch(AbstractContextManager[None]):
    """A batch of a store, whose begin and end are steps of its node."""

    def __init__(self, door: NodeLock, batch: AbstractContextManager[None]) -> None:
        self._door = door
        self._batch = batch

    @changes(answer=REFUSED)
    def __enter__(self) -> None:
        self._batch.__enter__()

    @changes(answer=REFUSED)
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool | None:
        return self._batch.__exit__(kind, error, trace)


def _running_loop() -> Any:
    """The loop of this thread, if it is one of asyncio: which is not imported for that."""
    asyncio = sys.modules.get("asyncio")
    try:
        return None if asyncio is None else asyncio.get_running_loop()
    except RuntimeError:
        return None


def _task() -> object:
    """The task of asyncio that calls."""
    return None if _running_loop() is None else sys.modules["asyncio"].current_task()


@contextmanager
def batch_in_turn(door: SharedNodeLock, store: Callable[[], Store]) -> Iterator[None]:
    """A batch of a node in a thread of its own, whose turn begins when the block ends."""
    waited = False

    def wait() -> None:
        nonlocal waited
        waited = True
        opened.work()
        door.mutex.release()

    with door.held():
        opened = store()
        loop = _running_loop()
        soon = None if loop is None or opened.in_batch else loop.call_soon(wait)
        try:
            batch = opened.batch(_task)
            with Batch(door, batch):
                yield
        finally:
            if waited:
                door.mutex.acquire()
            elif soon is not None:
                soon.cancel()
