"""The network fails just before or during a leave, while only the leavers have some data."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import trio

from tests.deployments.scenarios.base import Scenario
from tests.deployments.setups import Setup

OUTAGES_SECONDS = (0.5, 2, 5, 12, 20)
"""How long an outage lasts after the leave has begun (P3)."""


class LeaveOutage(Scenario):
    """Relies on the check at the end of each leave, that a member that stays has the data."""

    VARIANTS = ("unnoticed", "noticed", "during the handoff")

    @staticmethod
    def adjust_setup(setup: Setup, variant: str, random: Random) -> Setup:
        # A leaver's wait for shards or for a successor can hide a bug in its wait for data.
        return replace(
            setup,
            hosts=random.choice([2, 3, 3]),
            uses_shards=random.random() < 0.5,
            uses_counters=random.random() < 0.5,
        )

    async def _play(self, variant: str) -> None:
        await self._leave_in_outage(variant)
        await self._recovery.recover()
        await self._leave_in_outage(variant)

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
