"""Remembers what each task has read last, and finds the reads of a task that has failed.

A task is identified by its outermost frame of application code. Under every backend, this frame is
also in the traceback of an exception that ends the task.
"""

import sys
from collections.abc import Iterable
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
    """What a task has read, and where."""

    path: Path
    lines: tuple[tuple[str, int], ...]
    """The file and line of each frame of application code, from the innermost to the outermost."""


class Reads:
    """The latest reads of one run."""

    def __init__(self) -> None:
        self.names: dict[object, None] = {}
        """The names that any task has read."""
        self._by_task: dict[FrameType, dict[Read, int]] = {}
        """The time of each read. The key is the frame itself, because Python reuses its `id`."""
        self._of_scenario: dict[Read, int] = {}

    def add(self, path: Path, at: int) -> None:
        """Record that the calling task reads `path`."""
        task = None
        lines = []
        for frame, line in walk_stack(sys._getframe(1)):
            module = frame.f_globals.get("__name__", "")
            if module in SCHEDULERS:
                break
            if frame.f_code.co_name == "__repr__":
                # pytest prints the whole map after an assertion about one key has failed.
                return
            if module.partition(".")[0] not in LIBRARIES:
                task = frame
                lines.append((frame.f_code.co_filename, line))
        if task is not None:
            reads = self._by_task.get(task, {})
            remember(reads, Read(path, tuple(lines)), at, MAX_READS_PER_TASK)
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
            return _by_path(self._of_scenario.items())
        reads: dict[Path, int] = {}
        for leaf in leaf_exceptions(error):
            stack = list(walk_tb(leaf.__traceback__))
            failed = {(frame.f_code.co_filename, line) for frame, line in stack}
            for frame, line in stack:
                recorded = self._by_task.get(frame, {}).items()
                own = [(read, at) for read, at in recorded if not _is_harmless(read, failed)]
                passed = _last_assertion(frame, line) if own else 0
                reads |= _by_path([(r, at) for r, at in own if r.lines[-1][1] > passed] or own)
        return reads


def _by_path(reads: Iterable[tuple[Read, int]]) -> dict[Path, int]:
    paths: dict[Path, int] = {}
    for read, at in reads:
        remember(paths, read.path, at)
    return paths


def _is_harmless(read: Read, failed: set[tuple[str, int]]) -> bool:
    """Return whether `read` has only served a `print`, or an assertion that has passed."""
    others = (getline(*line).lstrip() for line in read.lines if line not in failed)
    return any(text.startswith(("assert ", "print(")) for text in others)


def _last_assertion(frame: FrameType, line: int) -> int:
    """Return the number of the last line above `line` in `frame` with an assertion, or 0."""
    code = frame.f_code
    above = reversed(range(code.co_firstlineno, line))
    return next((n for n in above if getline(code.co_filename, n).lstrip()[:7] == "assert "), 0)
