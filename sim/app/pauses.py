"""Freezes the trio tasks of a simulated process, as `SIGSTOP` freezes a real one.

trio cannot suspend a task from the outside. A paused task is therefore taken out of the scheduler's
run queue as soon as it enters the queue, and is put back when its process resumes. Its timeouts
expire meanwhile, and datagrams wait in its socket.
"""

from collections.abc import Hashable
from contextvars import ContextVar

import trio

from coterie.node.concurrency.private_apis import run_queue
from coterie.sim.errors import SimError

current_process: ContextVar[Hashable] = ContextVar("coterie.pausable process", default=None)
"""Identifies the process of the running task. The tasks that it starts inherit the value."""


class Pauses(trio.abc.Instrument):
    """The paused processes of one run."""

    def __init__(self) -> None:
        self._held: dict[Hashable, list[trio.lowlevel.Task]] = {}
        """The tasks that are ready to run, for each paused process."""

    def __contains__(self, process: Hashable) -> bool:
        return process in self._held

    def pause(self, process: Hashable) -> None:
        """Run no further task whose `current_process` is `process`."""
        self._held.setdefault(process, [])
        trio.lowlevel.add_instrument(self)
        for task in list(run_queue(SimError)):
            self.task_scheduled(task)

    def resume(self, process: Hashable) -> None:
        """Let the tasks of `process` run again, if it is paused."""
        run_queue(SimError).extend(self._held.pop(process, ()))

    def task_scheduled(self, task: trio.lowlevel.Task) -> None:
        """Hold `task` back if its process is paused."""
        if (held := self._held.get(task.context.get(current_process))) is not None:
            run_queue(SimError).remove(task)
            held.append(task)
