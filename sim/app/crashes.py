"""Keeps the trio tasks of a crashed program from waiting.

Cancellation is not enough: a worker could still release its job within `CancelScope(shield=True)`,
which a killed process cannot do.
"""

from collections.abc import Iterable

import trio

from coterie.node import NodeClosed
from coterie.node.concurrency.private_apis import enclosing_scopes
from coterie.sim.app.stacks import awaited_frames


class Crashes(trio.abc.Instrument):
    """Removes the shields within crashed programs each time that one of their tasks waits."""

    def __init__(self) -> None:
        self._scopes: set[trio.CancelScope] = set()
        """The cancelled scopes of the crashed programs that have not ended yet."""

    def add(self, scope: trio.CancelScope, tasks: Iterable[trio.lowlevel.Task]) -> None:
        """Treat the program in `scope` as crashed, if it still has any of the run's `tasks`."""
        for task in tasks:
            if scope in enclosing_scopes(task):
                self._scopes.add(scope)
                trio.lowlevel.add_instrument(self)
                self.after_task_step(task)

    def discard(self, scope: trio.CancelScope) -> None:
        """Forget the program in `scope`, which has ended."""
        self._scopes.discard(scope)

    def check_caller(self) -> None:
        """Raise `NodeClosed` in a task of a crashed program."""
        if self._scopes.intersection(enclosing_scopes(trio.lowlevel.current_task())):
            raise NodeClosed("the node has crashed")

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        """Let the cancellation reach `task` if its program has crashed."""
        if not self._scopes or self._scopes.isdisjoint(enclosing_scopes(task)):
            return
        # A cancelled `Condition.wait` must get its lock back, because its caller releases the lock.
        calls = {frame.f_code.co_qualname for frame in awaited_frames(task.coro)}
        if {"Condition.wait", "Condition.acquire"} <= calls:
            return
        for scope in enclosing_scopes(task):
            if scope in self._scopes:
                break
            scope.shield = False
