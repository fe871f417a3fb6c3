"""The steps of the scenarios that put one fault inside bulk work.

Interrupted work can leave a state that looks healthy, such as thousands of gaps in a causal
context, and that breaks only the next start or backup. Ordinary life therefore follows each fault.
"""

from abc import abstractmethod
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import product
from random import Random

import trio

from coterie.sim.app.pauses import current_process
from tests.deployments.allowances import MAX_BRIEF_FAULT_SECONDS
from tests.deployments.fleet import Process
from tests.deployments.moments import wait_for_moment
from tests.deployments.scenarios.base import Scenario, make_durable
from tests.deployments.setups import Setup

FAULTS = ("kill", "pause", "partition", "leave")

FAULT_DURATIONS_SECONDS = (0.3, 4, 7)

CONCURRENT_CALLS = 30

LOW_DECODER_LIMITS = {
    "crdt.core.codec.MAX_EXTRA_CONTEXT_SPANS": 4000,
    "crdt.store.formats.MAX_COPIED_SPANS": 4000,
    "crdt.store.formats.MAX_FRAGMENT_DOTS": 200,
    "crdt.store.batch.MAX_PULL_DOTS": 50,
}
"""With these limits, a thousand keys are enough for a message that a decoder would reject.
`MAX_PULL_DOTS` keeps its ratio to the decoder's limit.
"""

LIMITS = {
    "low limits": LOW_DECODER_LIMITS,
    "real limits": {},
}
"""A variant may end with one of these names. Otherwise the seed chooses the limits."""


def list_variants(targets: Sequence[str], faults: Sequence[str] = FAULTS) -> tuple[str, ...]:
    """Return every fault at every target, with and without disks."""
    return tuple(map(", ".join, product(targets, faults, ("no disks", "disks"))))


async def call_concurrently(function, calls: Iterable[tuple]) -> None:
    """Await `function` with each tuple of arguments in `calls`, several at a time."""
    remaining = iter(calls)

    async def call_in_turn() -> None:
        for arguments in remaining:
            await trio.lowlevel.checkpoint_if_cancelled()
            await function(*arguments)

    async with trio.open_nursery() as nursery:
        for _ in range(CONCURRENT_CALLS):
            nursery.start_soon(call_in_turn)


class BulkScenario(Scenario):
    """Interrupts bulk work, and then uses the cluster. `list_variants` makes the variants."""

    _check_inside: Callable[[], None]
    """Fails unless the work is still in progress."""

    @staticmethod
    def adjust_setup(setup: Setup, variant: str, random: Random) -> Setup:
        setup = replace(setup, uses_shards="shard" in variant, sets_expected=False, seeds="dns")
        if "no disks" not in variant:
            return make_durable(setup)
        handicap = "slow link" if setup.handicap == "slow link" else "nothing"
        return replace(setup, has_disks=False, handicap=handicap)

    @staticmethod
    def draw_thresholds(variant: str, random: Random) -> dict[str, object]:
        named = [name for name in LIMITS if variant.endswith(name)]
        return LIMITS[random.choice(named or list(LIMITS))]

    async def _play(self, variant: str) -> None:
        target, fault, *_ = variant.split(", ")
        await self._interrupt_work(target, fault)
        await self._write_everywhere()
        await self._recovery.recover()
        await self._recovery.check_agreement()
        await self._resume_ordinary_life()

    @abstractmethod
    async def _interrupt_work(self, target: str, fault: str) -> None:
        """Start the work, and call `_wait_until_inside` and then `_strike`."""

    @asynccontextmanager
    async def _running(self, process: Process, work, *arguments) -> AsyncIterator[trio.CancelScope]:
        """Run `work` in a task that pauses with `process`, and wait for its end after the block."""
        scope = trio.CancelScope()

        async def run() -> None:
            current_process.set(process)
            with scope:
                await work(*arguments)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(run)
            yield scope

    async def _wait_until_inside(
        self, work: str, count_done: Callable[[], int], total: int
    ) -> None:
        """Wait until a random part of `total` is done, and fail unless some of `work` remains."""
        goal = self._random.randint(max(1, total // 10), total * 2 // 3)
        await wait_for_moment(self._timeline, lambda: count_done() >= goal, work)

        def check_inside() -> None:
            done = count_done()
            self._timeline.record_step(f"{work} is at {done} of {total}")
            if not 0 < done < total:
                self._timeline.fail(f"{work} has ended before the fault")

        check_inside()
        self._check_inside = check_inside
        self._timeline.counts["faults inside bulk work"] += 1

    async def _strike(self, victim: Process, fault: str) -> None:
        """Begin `fault` before any other task runs, and wait until all members are ready again."""
        seconds = self._random.choice(FAULT_DURATIONS_SECONDS)
        if fault == "kill":
            await self._restart([victim], seconds, kill=True)
        elif fault == "leave":
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._check_start_of_leave, victim)
                await self._restart([victim], seconds)
        else:
            await self._disconnect(victim, fault, seconds)

    async def _check_start_of_leave(self, victim: Process) -> None:
        """Check that the work lasts until the program of `victim` returns, and its node leaves."""
        await wait_for_moment(self._timeline, lambda: victim.is_leaving, "the leave")
        self._check_inside()

    async def _disconnect(self, victim: Process, fault: str, seconds: float) -> None:
        is_split = seconds > MAX_BRIEF_FAULT_SECONDS
        with self._timeline.fault(f"{fault} of {victim} for {seconds} s", is_split=is_split):
            if fault == "pause":
                await self._fleet.pause([victim], seconds)
            else:
                heal = self._fleet.isolate([victim.host])
                await trio.sleep(seconds)
                heal()
        await self._orchestrator.wait_until_ready()

    def _find_member(self, name: str) -> Process:
        return next(each for each in self._fleet.running if each.name == name)

    async def _write_everywhere(self) -> None:
        for process in self._shuffled_members():
            await self._write_some(process)

    async def _resume_ordinary_life(self) -> None:
        """Take the steps in random order, because one step may repair what would break another."""
        steps = [self._restart_member, self._add_member, self._back_up, self._erase]
        self._random.shuffle(steps)
        for step in steps:
            await step()
        await self._write_everywhere()

    async def _restart_member(self) -> None:
        await self._restart(self._shuffled_members()[:1], self._draw_delay(1))

    async def _add_member(self) -> None:
        await self._orchestrator.start(self._fleet.new_host())
        await self._orchestrator.wait_until_ready()

    async def _back_up(self) -> None:
        """Take a backup, and prove that it is readable with a restore that must change nothing."""
        source, target, *_ = self._shuffled_members()
        self._timeline.record_step(f"backup at {source}, restored at {target}")
        await target.node.restore(await self._clients.restores.back_up(source))

    async def _erase(self) -> None:
        await self._clients.erasures.erase_oldest(self._shuffled_members()[0])
