"""Remembers what each task has read last, and finds the reads of a task that has failed.

A task is identified by its outermost frame of application code. Under every backend, this frame is
also in the traceback of an exception that ends the task.
"""

from __future__ import annotations

import sys
from itertools import compress
from linecache import getline
from traceback import walk_stack, walk_tb
from types import FrameType
from typing import NamedTuple

from coterie.node.errors import leaf_exceptions
from coterie.sim.app.pauses import current_process
from coterie.sim.app.retention import remember
from coterie.sim.app.writes import Path

MAX_TASKS = 100
MAX_READS_PER_TASK = 200

SCHEDULERS = ("trio._core._run", "asyncio.events")
LIBRARIES = ("coterie", "trio", "asyncio", "outcome", "contextlib", "collections")


class Read(NamedTuple):
    """When and where a task has read a path."""

    at: int
    line: int
    """The line that the task's outermost frame was executing."""


class Reads:
    """The latest reads of one run."""

    def __init__(self) -> None:
        self.names: dict[object, None] = {}
        """The names that any task has read."""
        self._by_task: dict[FrameType, dict[Path, Read]] = {}
        """The reads of each task. The key is the frame itself, because Python reuses its `id`."""
        self._of_scenario: dict[Path, Read] = {}

    def add(self, path: Path, at: int) -> None:
        """Record that the calling task reads `path`."""
        task = None
        for frame, _ in walk_stack(sys._getframe(1)):
            module = frame.f_globals.get("__name__", "")
            if module in SCHEDULERS:
                break
            if frame.f_code.co_name == "__repr__":
                # pytest prints the whole map after an assertion about one key has failed.
                return
            if module.partition(".")[0] not in LIBRARIES:
                task = frame
        if task is not None:
            reads = self._by_task.get(task, {})
            remember(reads, path, Read(at, task.f_lineno), MAX_READS_PER_TASK)
            remember(self._by_task, task, reads, MAX_TASKS)
            remember(self.names, path[0], None)
            if current_process.get() is None:
                self._of_scenario = reads

    def forget_finished_tasks(self) -> None:
        """Release the frames that no task or traceback has, and with them their local variables."""
        # A frame cannot be weakly referenced. The table and the call account for two references.
        counts = list(map(sys.getrefcount, self._by_task))
        if 2 in counts:
            self._by_task = dict(compress(self._by_task.items(), (count > 2 for count in counts)))

    def before(self, error: BaseException) -> dict[Path, int]:
        """Return the paths that the tasks that raised `error` have read, with the latest last."""
        modules = (frame.f_globals.get("__name__", "") for frame, _ in walk_tb(error.__traceback__))
        if not any(module.startswith("coterie.sim.app.") for module in modules):
            # The test has failed after the run, when it checked what the scenario had read.
            return {path: read.at for path, read in self._of_scenario.items()}
        reads: dict[Path, int] = {}
        for leaf in leaf_exceptions(error):
            for frame, line in walk_tb(leaf.__traceback__):
                if frame in self._by_task:
                    reads |= _since_last_assertion(self._by_task[frame], frame, line)
        return reads


def _since_last_assertion(reads: dict[Path, Read], frame: FrameType, line: int) -> dict[Path, int]:
    """Return the `reads` after the last assertion above `line`, which has passed, or else all."""
    code = frame.f_code
    above = range(code.co_firstlineno, line)
    passed = [n for n in above if getline(code.co_filename, n).lstrip().startswith("assert ")]
    later = {path: read for path, read in reads.items() if read.line > max(passed, default=0)}
    return {path: read.at for path, read in (later or reads).items()}
