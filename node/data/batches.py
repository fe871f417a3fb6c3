"""Implements `with node.batch():` for all three node classes.

The body of a batch must not await anything. Under trio, the store detects a violation when another
task writes or the node does its own work. A threaded node is locked for the whole batch, so other
threads simply wait. Under asyncio, a body that awaited would block the node's thread for the whole
wait, so a callback on the event loop aborts the batch and releases the lock.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from types import TracebackType
from typing import Any

from coterie.crdt import Store
from coterie.crdt.core.mutation_lock import REJECT_IF_REENTRANT, mutator
from coterie.crdt.store.batch import Block
from coterie.node.concurrency.interrupts import interrupt_safe_contextmanager
from coterie.node.concurrency.node_lock import NodeLock, SharedNodeLock, uninterrupted


@uninterrupted
class Batch(AbstractContextManager[None]):
    """Wraps a batch of the store, so that it begins and ends in a critical section."""

    def __init__(self, lock: NodeLock, batch: AbstractContextManager[None]) -> None:
        self._lock = lock
        self._batch = batch

    @mutator(if_reentrant=REJECT_IF_REENTRANT)
    def __enter__(self) -> None:
        self._batch.__enter__()

    @mutator(if_reentrant=REJECT_IF_REENTRANT)
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> bool | None:
        return self._batch.__exit__(kind, error, trace)


def _running_loop() -> Any:
    """Return the calling thread's asyncio loop, or None, without importing asyncio."""
    asyncio = sys.modules.get("asyncio")
    try:
        return None if asyncio is None else asyncio.get_running_loop()
    except RuntimeError:
        return None


def current_asyncio_task() -> object:
    """Return the running asyncio task, or None, without importing asyncio."""
    return None if _running_loop() is None else sys.modules["asyncio"].current_task()


@interrupt_safe_contextmanager
def threaded_batch(lock: SharedNodeLock, get_store: Callable[[], Store]) -> Iterator[None]:
    """Run a batch on a threaded node. The node's thread is blocked until the block ends."""
    block = Block(current_asyncio_task)
    is_aborted = False

    def abort() -> None:
        """Abort the batch. The event loop calls this only if the body awaits something."""
        nonlocal is_aborted
        is_aborted = True
        store.abort_open_batch()
        lock.mutex.release()

    with lock.held():
        store = get_store()
        loop = _running_loop()
        # An interrupt can leave a batch open after its block has exited. Such a batch encloses
        # nothing, and must be aborted.
        is_nested = store.in_batch and not store.has_batch_exited
        abort_handle = None if loop is None or is_nested else loop.call_soon(abort)
        try:
            batch = store.run_batch(block)
            with Batch(lock, batch):
                yield
        finally:
            # Unlike a call, an assignment cannot be interrupted.
            block.has_exited = True
            if is_aborted:
                # `abort` has released the mutex, which `lock.held` is about to release.
                lock.mutex.acquire()
            elif abort_handle is not None:
                abort_handle.cancel()
            if not is_nested and store.has_batch_exited:
                store.abort_open_batch()
