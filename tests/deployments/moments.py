"""Finds a moment inside the product's work.

Computation takes no virtual time, so a task that polls could see a member only before and after
a whole merge. This module instead checks a condition after every step of every task.
"""

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pkgutil import resolve_name
from unittest.mock import patch

import trio

from coterie.sim.app.runner import current_run
from tests.deployments.allowances import WAIT_TIMEOUT_SECONDS
from tests.deployments.timeline import Timeline


class _Breakpoint(trio.abc.Instrument):
    """Pauses all processes as soon as a condition holds."""

    def __init__(self, timeline: Timeline, condition: Callable[[], bool]) -> None:
        self._fleet = timeline.fleet
        self._condition = condition
        self.reached = trio.Event()

    def after_task_step(self, _task: trio.lowlevel.Task) -> None:
        if not self.reached.is_set() and self._condition():
            self.reached.set()
            for process in self._fleet.alive:
                current_run().pauses.pause(process)


async def wait_for_moment(timeline: Timeline, condition: Callable[[], bool], what: str) -> None:
    """Return once `condition` holds, before the task that has made it true takes another step."""
    instrument = _Breakpoint(timeline, condition)
    trio.lowlevel.add_instrument(instrument)
    try:
        with trio.move_on_after(WAIT_TIMEOUT_SECONDS):
            await instrument.reached.wait()
    finally:
        trio.lowlevel.remove_instrument(instrument)
        for process in timeline.fleet.processes:
            current_run().pauses.resume(process)
    if not instrument.reached.is_set():
        timeline.fail(f"timed out waiting for a moment inside {what}")


@contextmanager
def record_calls(method: str) -> Iterator[list[tuple]]:
    """Collect the positional arguments of each call of the product's `method` during the block."""
    original = resolve_name(f"coterie.{method}")
    calls = []

    def record(*arguments, **keywords):
        calls.append(arguments)
        return original(*arguments, **keywords)

    with patch(f"coterie.{method}", record):
        yield calls


@contextmanager
def slow_down(method: str, seconds: float) -> Iterator[None]:
    """Make a task sleep at its next checkpoint, for `seconds` per call of the product's `method`.

    Otherwise no commit would end and no datagram would arrive between two slices of the work.
    """
    original = resolve_name(f"coterie.{method}")
    calls_by_task = Counter()

    def count_call(*arguments, **keywords):
        calls_by_task[trio.lowlevel.current_task()] += 1
        return original(*arguments, **keywords)

    async def sleep_before(checkpoint) -> None:
        if calls := calls_by_task.pop(trio.lowlevel.current_task(), 0):
            with trio.CancelScope(shield=True):
                await trio.sleep(calls * seconds)
        await checkpoint()

    checkpoints = {
        name: partial(sleep_before, getattr(trio.lowlevel, name))
        for name in ("checkpoint", "cancel_shielded_checkpoint")
    }
    with patch(f"coterie.{method}", count_call), patch.multiple(trio.lowlevel, **checkpoints):
        yield
