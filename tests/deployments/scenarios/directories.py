"""Several members start from outdated directories, and meet each other before the newest member."""

from dataclasses import replace
from random import Random

import trio

from tests.deployments.scenarios.base import Scenario, make_durable
from tests.deployments.setups import Setup


class OldDirectories(Scenario):
    """Checks that an outdated majority neither undoes writes nor uses quotas and lanes again."""

    VARIANTS = ("copies in an outage", "copies", "copies in a shutdown", "oldest first")

    @staticmethod
    def adjust_setup(setup: Setup, variant: str, random: Random) -> Setup:
        return replace(
            make_durable(setup),
            sets_expected=True,
            uses_exact_limits=True,
            uses_counters=True,
            uses_shards=random.random() < 0.5,
            seeds=random.choice(["several", "dns"]),
        )

    async def _play(self, variant: str) -> None:
        await self._work()
        if variant == "oldest first":
            await self._stop_and_start_in_turn()
        else:
            await self._return_to_copies(variant)
        await self._work()
        await self._recovery.recover()
        await self._clients.limits.exhaust()

    async def _stop_and_start_in_turn(self) -> None:
        members = self._shuffled_members()
        with self._timeline.fault("shutdown", is_split=True):
            for process in members:
                await self._orchestrator.stop([process])
                await self._work()
            for process in members:
                await self._orchestrator.start(process.host)
                await trio.sleep(self._random.choice([0, 2, 12]))
                await self._work()
            await self._orchestrator.wait_until_ready()

    async def _return_to_copies(self, variant: str) -> None:
        orchestrator = self._orchestrator
        newest, *others = self._shuffled_members()
        hosts = [each.host for each in others]
        await orchestrator.stop(others)
        copies = [self._fleet.copy_disk(host, 0) for host in hosts]
        for _ in range(self._random.choice([1, 1, 2])):
            await orchestrator.start(*hosts)
            await self._recovery.wait_for_membership()
            await self._work()
            await self._clients.limits.spend_all()
            await orchestrator.stop_hosts(*hosts)
        for put_back in copies:
            put_back()
        self._timeline.lost_disks.update(each.name for each in others)
        if variant == "copies in an outage":
            fault = self._outage(newest.host)
        else:
            fault = self._timeline.fault("start from old copies", is_split=variant != "copies")
        with fault:
            if variant == "copies in a shutdown":
                await orchestrator.stop([newest])
            for host in hosts:
                await orchestrator.start(host)
                await trio.sleep(self._draw_delay(2))
            await orchestrator.wait_until_ready()
            await self._work()
            await self._clients.limits.spend_all()
            await orchestrator.start(newest.host)
            await orchestrator.wait_until_ready()

    async def _work(self) -> None:
        async with trio.open_nursery() as nursery:
            for process in self._shuffled_members():
                nursery.start_soon(self._write_some, process)
                nursery.start_soon(self._clients.limits.request, process)
