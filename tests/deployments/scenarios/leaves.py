"""The network fails just before or during a leave, while only the leavers have some data."""

from dataclasses import replace
from random import Random

import trio

from tests.deployments.scenarios.base import Scenario
from tests.deployments.setups import Setup

OUTAGES_SECONDS = (0.5, 2, 5, 12, 20)
"""How long an outage lasts after the leave has begun (P3)."""


class LeaveOutage(Scenario):
    """Relies on the check at the end of each leave, that a member that stays has the data."""

    VARIANTS = ("unnoticed", "noticed", "only shards", "during the handoff")

    @staticmethod
    def adjust_setup(setup: Setup, variant: str, random: Random) -> Setup:
        # Each of a leaver's waits, for data, shards and a successor, can hide a bug in the others.
        # A leaver with a disk does not wait for silent join addresses first.
        if variant in ("noticed", "only shards"):
            setup = replace(setup, has_disks=True, has_fixed_names=False)
        if variant == "only shards":
            return replace(setup, uses_shards=True, uses_counters=False)
        if variant == "noticed":
            return replace(setup, hosts=random.choice([2, 3]), uses_shards=False)
        return replace(
            setup,
            hosts=random.choice([2, 3, 3]),
            uses_shards=random.random() < 0.5,
            uses_counters=random.random() < 0.5,
        )

    async def _play(self, variant: str) -> None:
        for _ in range(2):
            if variant == "only shards":
                await self._leave_with_both_replicas()
            else:
                await self._leave_in_outage(variant)
            await self._recovery.recover()

    async def _leave_with_both_replicas(self) -> None:
        """Stop two members whose replicated data the third member already has."""
        self._clients.writes_before_exit = False
        await trio.sleep(3)
        hosts = [each.host for each in self._shuffled_members()[:2]]
        async with trio.open_nursery() as nursery:
            with self._outage(*hosts):
                await trio.sleep(self._random.choice([0, 0, 10]))
                await nursery.start(self._orchestrator.stop_hosts, *hosts)
                await trio.sleep(self._random.uniform(4, max(OUTAGES_SECONDS)))
        await self._orchestrator.start(*hosts)

    async def _leave_in_outage(self, variant: str) -> None:
        random = self._random
        leavers = self._shuffled_members()[: random.randrange(1, self._setup.hosts)]
        hosts = [each.host for each in leavers]
        await self._write_some(leavers[0])
        async with trio.open_nursery() as nursery:
            if variant == "during the handoff":
                await nursery.start(self._orchestrator.stop, leavers)
                await trio.sleep(self._draw_delay(0.3))
            with self._outage(*hosts, is_one_way=random.random() < 0.25):
                if variant == "noticed":
                    await trio.sleep(random.choice([2, 10, 25]))
                    await self._write_some(leavers[0])
                if variant != "during the handoff":
                    for leaver in leavers:
                        await self._clients.maps.request(leaver)
                        await nursery.start(self._orchestrator.stop, [leaver])
                        await trio.sleep(self._draw_delay(1))
                await trio.sleep(random.choice(OUTAGES_SECONDS))
        await self._orchestrator.start(*hosts)
