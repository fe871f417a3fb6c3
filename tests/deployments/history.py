"""Runs one seeded history: a setup, a series of operations under client traffic, and an erasure."""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from random import Random

import trio

from coterie.node.errors import leaf_exceptions
from coterie.sim.app import run
from tests.deployments.clients import Clients, ViolationError
from tests.deployments.erasure import erase_personal_data, write_personal_data
from tests.deployments.fleet import Fleet, current_process
from tests.deployments.operations import Operator
from tests.deployments.setups import Setup

OPERATIONS_PER_HISTORY = (2, 2, 3)

SHELL_PROBABILITY = 0.25


@dataclass
class History:
    """The record of a run."""

    seed: int
    setup: Setup
    operations: list[str] = field(default_factory=list)
    """The operations that were started."""
    counts: Counter[str] = field(default_factory=Counter)
    log: list[str] = field(default_factory=list)
    failure: str = ""
    cpu_seconds: float = 0.0

    def __str__(self) -> str:
        outcome = f"FAILED: {self.failure}\n  {self.setup}" if self.failure else "passed"
        return f"seed {self.seed} ({', '.join(self.operations)}) {outcome}"


def run_history(seed: int, operations: Sequence[str] = (), **setup: object) -> History:
    """Run the history `seed`. `operations` and `setup` override what the seed would choose."""
    random = Random(f"deployment {seed}")
    history = History(seed, replace(Setup.draw(random), **setup))
    started = time.process_time()
    with _capture_log(history):
        try:
            run(_main, history, random, operations, seed=seed)
        except Exception as error:  # noqa: BLE001  # a crash of a node is a finding too
            first = next(iter(leaf_exceptions(error)))
            is_violation = isinstance(first, ViolationError)
            history.failure = str(first) if is_violation else _with_origin(first)
    history.cpu_seconds = time.process_time() - started
    return history


async def _main(history: History, random: Random, operations: Sequence[str]) -> None:
    clients = Clients(history.setup, Random(f"clients {history.seed}"))
    history.counts = clients.counts
    async with trio.open_nursery() as nursery:
        fleet = Fleet(history.setup, nursery, clients.run)
        operator = Operator(history.setup, fleet, clients, random)
        await operator.start_cluster()
        await write_personal_data(history.setup, fleet)
        for name in operations or _draw_slots(history.seed, random):
            history.operations.append(name or random.choice(operator.available()))
            history.log.append(f"{trio.current_time():8.3f} ===== {history.operations[-1]}")
            await getattr(operator, history.operations[-1])()
        await operator.recover()
        await erase_personal_data(history.setup, fleet, random)
        await operator.await_expired_names()
        for process in fleet.running:
            if count := process.node.statistics().dropped.get("malformed"):
                raise ViolationError(f"{process.name} dropped {count} malformed messages")
        history.counts["virtual seconds"] = round(trio.current_time())
        await fleet.kill(fleet.running)
        nursery.cancel_scope.cancel()


def _draw_slots(seed: int, random: Random) -> list[str | None]:
    """Return the operations of a history, with None for each one that is chosen when it starts."""
    slots = [None] * random.choice(OPERATIONS_PER_HISTORY)
    # Shells come last and have their own generator, so they do not change what precedes them.
    shells = Random(f"shells {seed}")
    if shells.random() < SHELL_PROBABILITY:
        slots += ["open_shell", None, shells.choice(["close_shell", "lose_shell"])]
    return slots


def _with_origin(error: BaseException) -> str:
    trace = error.__traceback__
    while trace.tb_next is not None:
        trace = trace.tb_next
    return f"{error!r} in {trace.tb_frame.f_code.co_filename}:{trace.tb_lineno}"


class _LogRecorder(logging.Handler):
    """Records the log of all nodes. Nothing may be lost, so no node may log an error."""

    def __init__(self, history: History) -> None:
        super().__init__()
        self._history = history

    def emit(self, record: logging.LogRecord) -> None:
        process = current_process.get()
        if process is not None and not process.is_killed:
            line = f"{trio.current_time():8.3f} {process.name}: {record.getMessage()}"
            self._history.log.append(line)
            if record.levelno >= logging.ERROR:
                self._history.failure = self._history.failure or f"an error was logged: {line}"


@contextmanager
def _capture_log(history: History) -> Iterator[None]:
    logger, handler = logging.getLogger("coterie"), _LogRecorder(history)
    level, propagates = logger.level, logger.propagate
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    logger.propagate = False
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)
        logger.propagate = propagates
