"""Runs blocking work in a worker thread, in a process that may be unable to start one.

`Thread.start` raises `RuntimeError` at a limit on processes or memory, and during interpreter
shutdown. trio's idle workers exit after ten seconds, so this can affect any call.
"""

import errno
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import trio

from coterie.node.concurrency.starvation import WorkerWatchdog

is_simulated = trio.lowlevel.RunVar[bool]("is_simulated", default=False)
"""Whether this run of trio is a simulation, which a worker thread would make nondeterministic."""


class ThreadStartError(OSError):
    """No thread could be started, so the work has not run. A retry may succeed."""

    def __init__(self, cause: RuntimeError) -> None:
        super().__init__(errno.EAGAIN, str(cause))


async def run_in_thread[T](function: Callable[..., T], *args: Any, **options: Any) -> T:
    """Call `trio.to_thread.run_sync`, and raise `ThreadStartError` if no thread can be started."""
    has_started = False

    def run() -> T:
        nonlocal has_started
        has_started = True
        return function(*args)

    try:
        with WorkerWatchdog():
            return await trio.to_thread.run_sync(run, **options)
    except RuntimeError as error:
        if has_started:
            raise
        raise ThreadStartError(error) from error


async def run_in_thread_or_inline[T](function: Callable[..., T], *args: Any, **options: Any) -> T:
    """Call `function` in a worker thread, or else block the event loop. It must not take long."""
    try:
        return await run_in_thread(function, *args, **options)
    except ThreadStartError:
        return function(*args)


async def access_files[T](function: Callable[..., T], *args: Any, **options: Any) -> T:
    """Call `function` like `run_in_thread_or_inline`, but without a thread in a simulation.

    This is for periodic file access. On the event loop, a stalled file system would keep the node
    from answering probes.
    """
    if is_simulated.get():
        return function(*args)
    return await run_in_thread_or_inline(function, *args, **options)


class _ResultWaiter(WorkerWatchdog):
    """Resumes the calling task in the first iteration of the loop after a worker has finished.

    `run_sync_soon` alone takes two iterations, and each includes a step of a busy application.
    """

    def __init__(self) -> None:
        super().__init__()
        self._token = trio.lowlevel.current_trio_token()
        self._task = trio.lowlevel.current_task()
        self._outcome: Any = None

    def deliver(self, outcome: Any) -> None:
        """Accept the outcome of the work, in the worker thread."""
        self._outcome = outcome
        with suppress(trio.RunFinishedError):
            self._token.run_sync_soon(self.after_io_wait, 0)

    def after_io_wait(self, timeout: float) -> None:  # noqa: ARG002  # part of trio's interface
        if self._outcome is not None:
            trio.lowlevel.reschedule(self._task, self._outcome)
            self._outcome = None


@trio.lowlevel.enable_ki_protection
async def run_uncancellable[T](function: Callable[[], T]) -> T:
    """Call `function` like `run_in_thread_or_inline`, but without a limiter or a checkpoint.

    This suits commits, for which `trio.to_thread.run_sync` costs about as much CPU time as SQLite.
    """
    waiter = _ResultWaiter()
    with waiter:
        try:
            trio.lowlevel.start_thread_soon(function, waiter.deliver)
        except RuntimeError:
            return function()
        result: T = await trio.lowlevel.wait_task_rescheduled(lambda _: trio.lowlevel.Abort.FAILED)
        return result
