"""Increments of one sharded entry that overlap, as in a cache that counts requests."""

import math
from dataclasses import dataclass

import trio
from trio import current_time

from coterie.gossip.sharding.operations import Operation
from coterie.node import CopiesUnreachable
from tests.deployments.fleet import Process
from tests.deployments.promises import COPIES
from tests.deployments.workloads.base import Workload

NAME = "totals"

KEYS = 8

INCREMENTS_PER_KEY = 30
"""The increment `n` adds `4 ** n`, so each digit of a total shows how often it was applied."""


@dataclass(eq=False)
class Increment:
    writer: Process
    began: float
    ended: float = math.inf
    """A call that has failed never ends, because it may still be applied."""
    is_replicated: bool = False
    """Whether the call has promised copies on two hosts."""
    is_atomic: bool = False
    """Whether the membership was stable throughout the call (A14)."""


class Increments(Workload):
    """Checks that no increment counts twice, and that acknowledged increments are not lost."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self._increments: dict[str, list[Increment]] = {}
        self._next_increment = trio.Event()

    async def fill(self, process: Process) -> None:
        """Add unused entries."""
        for key in [str(next(self._serials)) for _ in range(KEYS)]:
            await process.node.sharded(NAME).put(key, 0, timeout=self._timeout)
            self._increments[key] = []

    async def request(self, process: Process) -> None:
        """Increment an entry, often at the same instant as another member."""
        with trio.move_on_after(self._random.choice([0, 0.3])):
            await self._next_increment.wait()
        await trio.lowlevel.checkpoint_if_cancelled()
        timeline, began = self._timeline, current_time()
        keys = [key for key, each in self._increments.items() if len(each) < INCREMENTS_PER_KEY]
        if not keys or timeline.has_split_since(began):
            return
        key, increments = keys[0], self._increments[keys[0]]
        amount = 4 ** len(increments)
        increments.append(increment := Increment(process, began))
        self._next_increment.set()
        self._next_increment = trio.Event()
        if self._random.random() < 0.7:
            # The loss of a response makes the caller retry an increment that has been applied.
            self._lose_datagrams(process, self._random.choice([0.0003, 0.001]))
        try:
            table = process.node.sharded(NAME)
            total = await table.write(key, amount, None, self._timeout, Operation.INCREMENT)
        except CopiesUnreachable as error:
            timeline.on_failed_call(process, began, error)
            return
        await trio.lowlevel.checkpoint_if_cancelled()
        increment.ended, increment.is_atomic = current_time(), timeline.is_stable_since(began)
        timeline.counts["atomic increments"] += increment.is_atomic
        if not timeline.has_split_since(began):
            hosts = {each.host for each in timeline.known_to(process, began)}
            increment.is_replicated = len(hosts) >= COPIES
            self._check(process, key, total, began)

    async def check_all(self, process: Process) -> None:
        began, table = current_time(), process.node.sharded(NAME)
        totals = await table.get_many([*self._increments], timeout=self._timeout)
        for key in self._increments:
            self._check(process, key, totals.get(key), began)

    def _check(self, process: Process, key: str, total: int | None, began: float) -> None:
        increments, call = self._increments[key], f"the total {key} of {began:.3f} at {process}"
        if total is None:
            self._fail(f"{call} does not exist")
        for number, increment in enumerate(increments):
            count = total // 4**number % 4
            is_due = increment.ended < began and increment.is_replicated
            if count > 1 or (not count and is_due and not _may_be_lost(increment, increments)):
                self._fail(f"{call} counts {increment} {count} times")


def _may_be_lost(increment: Increment, increments: list[Increment]) -> bool:
    """Return whether `increment` has overlapped with another while the membership changed (A14)."""
    overlapping = [
        each
        for each in increments
        if each.began <= increment.ended and each.ended >= increment.began
    ]
    return len(overlapping) > 1 and not all(each.is_atomic for each in overlapping)
