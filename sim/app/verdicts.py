"""Decides whether an exception of a simulated process fails the run.

An exception fails the run if it would have ended the process in production. The obvious design lets
the exception propagate, but a failing node first leaves the cluster. That takes half a minute in a
partition, and a kill during the leave replaces the exception. Every scenario ends with such a kill.
The cluster therefore asks a `Judge` at the place where an exception leaves the program or the
node's tasks.

It is also wrong to fail on every exception. A killed process runs no cleanup, but a cancelled task
does, and correct cleanup can break there: `anyio.Condition` raises `RuntimeError`, for example. The
verdict thus depends on whether the exception was raised before the kill, however late it appears.
`docs/reference/simulator.md` has the rules as a table.
"""

from __future__ import annotations

import asyncio
import gc
import math
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from itertools import count
from traceback import format_exception
from types import CellType

import outcome
import trio

from coterie.node.configuration.observers import LostWritesError
from coterie.node.errors import NodeClosed, leaf_exceptions
from coterie.sim.errors import SimError


class CrashedError(SimError):
    """Raised to terminate the tasks of a crashed node. Their further actions have no effect."""


CANCELLATIONS = (trio.Cancelled, asyncio.CancelledError, GeneratorExit)

STOP_ERRORS = (NodeClosed, CrashedError, LostWritesError, *CANCELLATIONS)
"""The exceptions by which a process learns that it is being stopped."""

MOMENT_ATTRIBUTE = "_coterie_moment"
"""The attribute of an exception that holds the moment at which the simulator first saw it."""

EXCUSED_ATTRIBUTE = "_coterie_is_excused"

MAX_SEARCH_DEPTH = 3
"""Reaches an exception in a list or a dictionary that a closure has captured."""

_moments = count()
"""Orders exceptions and stops. Virtual time cannot, because it stands still between two waits."""


def record_moment(error: BaseException | None) -> None:
    """Record that `error` has been raised by now, unless an earlier moment is known."""
    if error is not None:
        for leaf in leaf_exceptions(error):
            vars(leaf).setdefault(MOMENT_ATTRIBUTE, next(_moments))


def record_held_exceptions(values: Iterable[object], depth: int = MAX_SEARCH_DEPTH) -> None:
    """Call `record_moment` for the raised exceptions in `values`, and in plain containers there."""
    for value in values:
        kind = type(value)
        if issubclass(kind, BaseException):
            assert isinstance(value, BaseException)
            if value.__traceback__ is not None:
                record_moment(value)
        elif depth and kind in (list, dict, CellType, outcome.Error):
            record_held_exceptions(gc.get_referents(value), depth - 1)


def is_overlooked(error: BaseException) -> bool:
    """Return whether `error`, which has ended a node's block, has a failure that no judge saw."""
    return not all(
        isinstance(leaf, STOP_ERRORS) or EXCUSED_ATTRIBUTE in vars(leaf)
        for leaf in leaf_exceptions(error)
    )


class Judge:
    """Judges the exceptions of one process: a node from its start to its stop, and its program."""

    def __init__(self) -> None:
        self._stopped_at = math.inf
        """The moment at which the process was asked to leave, or was killed."""
        self._killed_at = math.inf
        self.warning = ""
        """The traceback of the first excused exception that the user should see. The exception
        itself would keep the stopped node in memory.
        """

    def on_stop(self) -> None:
        """Record that the process is being stopped."""
        self._stopped_at = min(self._stopped_at, next(_moments))

    def on_kill(self) -> None:
        """Record that the process would run no further code in production."""
        self.on_stop()
        self._killed_at = min(self._killed_at, next(_moments))

    def fails_run(self, error: BaseException) -> bool:
        """Return whether `error`, which has ended a task, fails the run. Otherwise, excuse it."""
        record_moment(error)
        leaves = list(leaf_exceptions(error))
        failures = [leaf for leaf in leaves if self._is_failure(leaf)]
        # A trio nursery adds the cancellation to the exception of a child task. `except Exception`
        # does not catch such a group, so the program might have handled that exception.
        is_doubtful = self._killed_at < math.inf and any(
            isinstance(leaf, trio.Cancelled) for leaf in leaves
        )
        if failures and (not is_doubtful or any(map(_is_failed_check, failures))):
            return True
        if not self.warning and (failures or any(map(self._hides_failure, leaves))):
            self.warning = "".join(format_exception(error))
        for leaf in leaves:
            vars(leaf)[EXCUSED_ATTRIBUTE] = True
        return False

    @contextmanager
    def keeping_exception(self) -> Iterator[None]:
        """Let the caller's current failure continue if a stop cancels the wait in this block."""
        error = sys.exception()
        record_moment(error)
        try:
            yield
        except CANCELLATIONS as cancellation:
            is_failing = error is not None and any(
                self._is_failure(leaf) and not isinstance(leaf, CANCELLATIONS)
                for leaf in leaf_exceptions(error)
            )
            # An asyncio program can also cancel its own wait, which then ends as in production.
            is_stopped = self._stopped_at < math.inf or isinstance(cancellation, trio.Cancelled)
            if not (is_failing and is_stopped):
                raise

    def _is_failure(self, error: BaseException) -> bool:
        moment: float = vars(error).get(MOMENT_ATTRIBUTE, math.inf)
        if isinstance(error, CANCELLATIONS):
            return moment < self._stopped_at and _is_stray_cancellation(error)
        if isinstance(error, STOP_ERRORS):
            return moment < self._stopped_at
        return moment < self._killed_at

    def _hides_failure(self, error: BaseException) -> bool:
        """Return whether the excused `error` is or has replaced an exception that needs a warning.

        Besides failed checks, that is an earlier failure that the cleanup has retrieved. Any other
        replaced exception may have been in the middle of its `except` clause.
        """
        seen: set[int] = set()
        current: BaseException | None = error
        while current is not None and id(current) not in seen:
            seen.add(id(current))
            is_retrieved = isinstance(current.__context__, CANCELLATIONS) and (
                vars(current.__context__).get(MOMENT_ATTRIBUTE, math.inf) > self._stopped_at
            )
            for leaf in leaf_exceptions(current):
                if _is_failed_check(leaf) or (is_retrieved and self._is_failure(leaf)):
                    return True
            current = current.__context__
        return False


def _is_failed_check(error: BaseException) -> bool:
    """Return whether `error` is an `AssertionError` or, as from `pytest.fail`, no `Exception`."""
    is_ordinary = isinstance(error, (Exception, SystemExit, *CANCELLATIONS))
    return isinstance(error, AssertionError) or not is_ordinary


def _is_stray_cancellation(error: BaseException) -> bool:
    """Return whether `error` comes from a cancelled future, instead of cancelling this task."""
    if not isinstance(error, asyncio.CancelledError):
        return False
    task = asyncio.current_task() if asyncio._get_running_loop() else None
    return task is None or not task.cancelling()
