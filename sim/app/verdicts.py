"""Decides whether an exception of a simulated process fails the run.

An exception fails the run if it would have ended the process in production. The obvious design lets
the exception propagate, but a failing node first leaves the cluster. That takes half a minute in a
partition, and a kill during the leave replaces the exception. Every scenario ends with such a kill.
The cluster therefore asks a `Judge` at the place where an exception leaves the program or the
node's tasks.

It is also wrong to fail on every exception. A killed process runs no cleanup, but a cancelled task
does, and correct cleanup can break there: `anyio.Condition` raises `RuntimeError`, for example. The
verdict thus depends on whether the exception was raised before the kill, however late it appears.
`docs/internals/protocol-simulator.md` has the rules as a table.
"""

import asyncio
import gc
import sys
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from enum import Enum, auto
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

MAX_SEARCH_DEPTH = 3
"""Reaches an exception in a list or a dictionary that a closure has captured."""


class Phase(Enum):
    """How far a process has been stopped."""

    RUNNING = auto()
    LEAVING = auto()
    """The process shuts down gracefully, so its cleanup is real."""
    KILLED = auto()
    """In production, the process would run no further code."""


class Judge:
    """Judges the exceptions of one process: a node from its start to its stop, and its program."""

    def __init__(self) -> None:
        self.phase = Phase.RUNNING
        # These tables have exceptions by their `id`. A mark on the exception itself would be
        # visible to the program.
        self._early: dict[int, BaseException] = {}
        """The failures and cancellations that the process was holding when it was killed."""
        self._excused: dict[int, BaseException] = {}
        self.warning = ""
        """The traceback of the first excused exception that the user should see."""
        self.hidden: list[BaseException] = []
        """The failures that are the reason for `warning`."""

    def on_leave(self) -> None:
        """Record that the process is shutting down, unless it has been killed."""
        if self.phase is Phase.RUNNING:
            self.phase = Phase.LEAVING

    def on_kill(self, held: Iterable[object]) -> None:
        """Record the first kill. `held` has the variables and pending exceptions of the tasks."""
        if self.phase is not Phase.KILLED:
            for error in _find_exceptions(held, MAX_SEARCH_DEPTH):
                for leaf in leaf_exceptions(error):
                    if isinstance(leaf, CANCELLATIONS) or self.is_failure(leaf):
                        self._early[id(leaf)] = leaf
                if isinstance(error.__context__, CANCELLATIONS):
                    self._early[id(error.__context__)] = error.__context__
            self.phase = Phase.KILLED

    def on_exit(self) -> None:
        """Forget the exceptions, whose tracebacks would keep the stopped node in memory."""
        self._early.clear()
        self._excused.clear()

    def is_failure(self, error: BaseException) -> bool:
        """Return whether the single exception `error` could have ended a real process."""
        if self.phase is Phase.KILLED:
            return id(error) in self._early and not isinstance(error, CANCELLATIONS)
        if isinstance(error, CANCELLATIONS):
            return self.phase is Phase.RUNNING and _is_stray_cancellation(error)
        return self.phase is Phase.RUNNING or not isinstance(error, STOP_ERRORS)

    def fails_run(self, error: BaseException) -> bool:
        """Return whether `error`, which has ended a task, fails the run. Otherwise, excuse it."""
        leaves = list(leaf_exceptions(error))
        failures = list(filter(self.is_failure, leaves))
        # A trio nursery adds the cancellation to the exception of a child task. `except Exception`
        # does not catch such a group, so the program might have handled that exception.
        is_doubtful = self.phase is Phase.KILLED and any(
            isinstance(leaf, trio.Cancelled) for leaf in leaves
        )
        if failures and (not is_doubtful or any(map(_is_failed_check, failures))):
            return True
        if not self.warning and (
            hidden := failures or [each for leaf in leaves for each in self._hidden_failures(leaf)]
        ):
            self.hidden = hidden
            self.warning = "".join(format_exception(error))
        self._excused.update((id(leaf), leaf) for leaf in leaves)
        return False

    def has_overlooked(self, error: BaseException) -> bool:
        """Return whether `error`, which has ended the node's block, has an unjudged failure."""
        return not all(
            isinstance(leaf, STOP_ERRORS) or id(leaf) in self._excused
            for leaf in leaf_exceptions(error)
        )

    @contextmanager
    def keeping_exception(self) -> Iterator[None]:
        """Let the caller's current failure continue if a stop cancels the wait in this block."""
        error = sys.exception()
        try:
            yield
        except CANCELLATIONS:
            is_failing = error is not None and any(
                self.is_failure(leaf) and not isinstance(leaf, CANCELLATIONS)
                for leaf in leaf_exceptions(error)
            )
            # A running program has cancelled its own wait, which then ends as in production.
            if not is_failing or self.phase is Phase.RUNNING:
                raise

    def _hidden_failures(self, error: BaseException) -> Iterator[BaseException]:
        """Yield the exceptions that need a warning, among `error` and those that it replaced.

        Besides failed checks, that is an earlier failure that the cleanup has retrieved. Any other
        replaced exception may have been in the middle of its `except` clause.
        """
        seen: set[int] = set()
        current: BaseException | None = error
        while current is not None and id(current) not in seen:
            seen.add(id(current))
            # An earlier cancellation in the context belongs to an expired timeout.
            context = current.__context__
            is_retrieved = isinstance(context, CANCELLATIONS) and id(context) not in self._early
            for leaf in leaf_exceptions(current):
                if _is_failed_check(leaf) or (is_retrieved and self.is_failure(leaf)):
                    yield leaf
            current = current.__context__


def _find_exceptions(values: Iterable[object], depth: int) -> Iterator[BaseException]:
    """Yield the raised exceptions in `values`, and in the plain containers among them."""
    for value in values:
        # `isinstance` would evaluate the lazy proxies of web frameworks.
        if issubclass(type(value), BaseException):
            assert isinstance(value, BaseException)
            if value.__traceback__ is not None:
                yield value
        elif depth and type(value) in (list, dict, CellType, outcome.Error):
            yield from _find_exceptions(gc.get_referents(value), depth - 1)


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
