"""Patches the standard library, so that the waits of a blocking program take virtual time.

Events, queues, semaphores, barriers and futures all wait in `Condition.wait`, which blocks on a new
lock. A blocking program gets a `Waiter` in place of that lock.

The patched functions have no argument that tells who is waiting, or for what. They therefore look
at the calling frames, and `_is_virtual` makes the decision.
"""

import queue
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from queue import SimpleQueue
from time import monotonic
from types import FrameType
from typing import Any
from weakref import WeakValueDictionary

import trio

from coterie.sim.app.stand_ins import UNCHANGED_PACKAGES, replaced, replaced_everywhere
from coterie.sim.app.threads import real_jobs
from coterie.sim.app.waiter import Waiter
from coterie.sim.app.world import module_of, thread_state

FUTURES_MODULE = Future.__module__

WAITING_MODULES = ("threading", "queue", FUTURES_MODULE)
"""The modules whose frames lie between `Condition.wait` and the code that wants to wait."""

REAL_WAITERS = ("coterie.", "multiprocessing.", "concurrent.futures.")
"""The packages whose own waits stay real.

coterie waits for real nodes and for `Thread.start`. An executor tries a semaphore while it holds a
lock that the pools of all simulated hosts share.
"""

MEMOIZING_MODULE = "coterie.node.coordination.cache"
"""The exception to `REAL_WAITERS`: a memoized call waits for another program."""


@contextmanager
def virtual_waits(failed_futures: WeakValueDictionary[int, Future[Any]]) -> Iterator[None]:
    """Let `Condition.wait`, and the timeouts around it, take virtual time in blocking programs.

    Each future that fails is added to `failed_futures`.
    """
    with _recording_futures(failed_futures), _virtual_conditions(), _virtual_simple_queues():
        yield


# Futures.


@contextmanager
def _recording_futures(failed_futures: WeakValueDictionary[int, Future[Any]]) -> Iterator[None]:
    """Add the futures of executors and event loops to `real_jobs`, and record those that fail."""
    real_init = Future.__init__
    real_set_exception = Future.set_exception

    def init(future: Future[Any]) -> None:
        real_init(future)
        creator = module_of(sys._getframe(1))
        if thread_state.world is not None and creator.startswith(("concurrent.", "asyncio.")):
            real_jobs.add(future)

    def set_exception(future: Future[Any], exception: BaseException | None) -> None:
        # The program may retrieve the exception only in its cleanup.
        real_set_exception(future, exception)
        failed_futures[id(future)] = future

    with replaced(Future, "__init__", init), replaced(Future, "set_exception", set_exception):
        yield


# Conditions.


@contextmanager
def _virtual_conditions() -> Iterator[None]:
    """Replace the lock of `Condition.wait`, and the clocks from which its timeout is computed."""
    with (
        replaced(threading, "_allocate_lock", _allocate_lock),
        replaced(threading, "_time", _read_clock),
        replaced(queue, "time", _read_clock),
    ):
        yield


def _allocate_lock() -> object:
    caller = sys._getframe(1)
    if caller.f_code.co_qualname == "Condition.wait" and _is_virtual(caller):
        return Waiter(waits_for_threads=not _is_pacing(sys._getframe(2)))
    return threading.Lock()


def _read_clock() -> float:
    return trio.current_time() if _is_virtual(sys._getframe(1)) else monotonic()


def _is_virtual(frame: FrameType) -> bool:
    """Return whether the wait in `frame` is a program's, and another program may end it."""
    if thread_state.wait is None:
        return False
    while module_of(frame) in WAITING_MODULES and frame.f_back:
        if _awaits_only_real_jobs(frame):
            return False
        frame = frame.f_back
    waiter = module_of(frame)
    return waiter == MEMOIZING_MODULE or not waiter.startswith(REAL_WAITERS)


def _awaits_only_real_jobs(frame: FrameType) -> bool:
    if module_of(frame) != FUTURES_MODULE:
        return False
    # `wait` and `as_completed` call their futures `fs`.
    futures = frame.f_locals.get("fs", [frame.f_locals.get("self")])
    return bool(futures) and all(future in real_jobs for future in futures)


def _is_pacing(frame: FrameType) -> bool:
    """Return whether `frame`, which has called `Condition.wait`, waits for no result.

    An event usually paces a loop, as in `while not stop.wait(5)`. Futures use events too.
    """
    is_event = frame.f_code.co_qualname == "Event.wait"
    return is_event and module_of(frame.f_back or frame) != FUTURES_MODULE


# Simple queues.


class _AcceptsRealQueues(type):
    def __instancecheck__(cls, instance: object) -> bool:
        is_real = cls is VirtualSimpleQueue and isinstance(instance, SimpleQueue)
        return is_real or super().__instancecheck__(instance)


class VirtualSimpleQueue(queue.Queue[Any], metaclass=_AcceptsRealQueues):
    """Replaces `SimpleQueue` for the application, because that class waits in C code."""

    def __new__(cls, *_args: object, **_kwargs: object) -> Any:
        """Return a real `SimpleQueue` outside a run, and for the pools of libraries."""
        package = module_of(sys._getframe(1)).partition(".")[0]
        is_real = thread_state.world is None or package in UNCHANGED_PACKAGES | {"trio"}
        if is_real and cls is VirtualSimpleQueue:
            return SimpleQueue()
        return super().__new__(cls)


@contextmanager
def _virtual_simple_queues() -> Iterator[None]:
    """Replace `SimpleQueue` in its own module, and in the modules that have imported it."""
    with (
        replaced(queue, "SimpleQueue", VirtualSimpleQueue),
        replaced_everywhere({SimpleQueue: VirtualSimpleQueue}),
    ):
        yield
