"""Cancels a call to each of the three node classes at a chosen point.

At point 0, the call is cancelled as soon as possible. At a later point, it is cancelled before that
step of its trio task. The node's thread pauses there, so the caller's speed does not matter.
"""

import asyncio
import sys
import threading
from queue import SimpleQueue

import pytest
import trio

from coterie import AsyncioNode, BlockingNode, Node
from coterie.node.threaded.thread import NodeThread
from coterie.node.threaded.tracked_call import TrackedCall
from tests.node.every_call import error_of
from tests.waiting import until

POLL_SECONDS = 0.0005


class Interrupt(BaseException):
    """Stands for the exception of a signal handler."""


async def complete(call):
    """Make `call`, and drive its result to the end."""
    if error := await error_of(call):
        raise error


class Breakpoint:
    """Pauses the thread of `node` at `point`, until the `with` block ends."""

    def __init__(self, node, point):
        self._node = node
        self._remaining_steps = point
        self._resume = threading.Event()
        self._patch = pytest.MonkeyPatch()

    @property
    def is_reached(self):
        return self._remaining_steps <= 0

    def on_step(self, thread, task):
        is_call = task.name.endswith(("submit.<locals>.run", "NodeThread._main"))
        if thread is self._node._thread and is_call:
            self._remaining_steps -= 1
            if self.is_reached:
                self._node._lock.call_unlocked(self._resume.wait)

    def __enter__(self):
        call = NodeThread.call

        def resume_and_call(*args, **kwargs):
            # A cancelled candidate waits for the node's thread while it resigns.
            if self.is_reached:
                self._resume.set()
            return call(*args, **kwargs)

        def resume_if_running(tracked):
            # The caller of a cancelled restore waits until the restore has ended.
            if is_running := vars(tracked)["is_running"]:
                self._resume.set()
            return is_running

        def set_running(tracked, value):
            vars(tracked)["is_running"] = value

        is_running = property(resume_if_running, set_running)
        self._patch.setattr(TrackedCall, "is_running", is_running, raising=False)
        self._patch.setattr(NodeThread, "call", resume_and_call)
        _breakpoints.append(self)
        return self

    def __exit__(self, *_):
        _breakpoints.remove(self)
        self._patch.undo()
        self._resume.set()


_breakpoints = []


def enable_breakpoints(monkeypatch):
    """Make the nodes that start from now on stop at a `Breakpoint`."""
    original = NodeThread.before_task_step

    def before_task_step(thread, task):
        for each in _breakpoints:
            each.on_step(thread, task)
        original(thread, task)

    monkeypatch.setattr(NodeThread, "before_task_step", before_task_step)


class StepLimit(trio.abc.Instrument):
    """Cancels `scope` when the current task has reached `point`."""

    def __init__(self, scope, point):
        self._scope = scope
        self._task = trio.lowlevel.current_task()
        self._remaining_steps = point
        if not point:
            scope.cancel()

    def after_task_step(self, task):
        if task is self._task:
            self._remaining_steps -= 1
            if not self._remaining_steps:
                self._scope.cancel()


async def _cancel_in_trio(_node, call, point, then):
    with trio.CancelScope() as scope:
        limit = StepLimit(scope, point)
        trio.lowlevel.add_instrument(limit)
        try:
            await complete(call)
        finally:
            trio.lowlevel.remove_instrument(limit)
    then()
    return scope.cancel_called


async def _cancel_in_asyncio(node, call, point, then):
    with Breakpoint(node, point) as pause:
        task = asyncio.create_task(complete(call))
        await asyncio.sleep(0)
        while not pause.is_reached and not task.done():
            await asyncio.wait([task], timeout=POLL_SECONDS)
        task.cancel()
        await asyncio.wait([task])
        then()
    return task.cancelled() or bool(task.result())


async def _interrupt(node, call, point, then):
    def on_event(_frame, event, function):
        # Every wait of a `BlockingNode` blocks in `SimpleQueue.get`.
        queue = getattr(function, "__self__", None) if event == "c_call" else None
        if isinstance(queue, SimpleQueue) and function.__name__ == "get":
            until(lambda: pause.is_reached or not queue.empty(), interval=POLL_SECONDS)
            if pause.is_reached:
                raise Interrupt

    with Breakpoint(node, point) as pause:
        sys.setprofile(on_event)
        try:
            await complete(call)
        except Interrupt:
            return True
        finally:
            sys.setprofile(None)
            then()
    return False


async def cancel_at(node, call, point, then=lambda: None):
    """Cancel `call` at `point`, and return False if the call finished earlier.

    The function `then` runs as soon as the call has ended, before the node takes another step.
    """
    cancellers = {Node: _cancel_in_trio, AsyncioNode: _cancel_in_asyncio, BlockingNode: _interrupt}
    return await cancellers[type(node)](node, call, point, then)
