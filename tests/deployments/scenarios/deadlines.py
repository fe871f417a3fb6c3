"""Members write, restart and lose contact within milliseconds of the deadline of some names."""

from dataclasses import replace
from random import Random

import trio
from trio import current_time

from tests.deployments.allowances import EXPIRY_PRECISION_SECONDS
from tests.deployments.scenarios.base import Scenario, make_durable
from tests.deployments.setups import Setup
from tests.deployments.workloads.deadlines import QUOTA_TTL_SECONDS

ROUNDS = 2

NAMES = 12


class NearDeadline(Scenario):
    """Gives many names one deadline, so that each name sees another order of events."""

    VARIANTS = ("shutdown", "missed deadline", "restart", "outage", "power failure", "no fault")

    EXPIRY_TOLERANCE_SECONDS = EXPIRY_PRECISION_SECONDS
    """Unlike the TTL of an entry, the deadline of a name is not rounded (A7)."""

    @staticmethod
    def adjust_setup(setup: Setup, variant: str, random: Random) -> Setup:
        setup = replace(setup, hosts=random.choice([2, 3]), uses_shards=False, uses_counters=True)
        return make_durable(setup) if variant in ("shutdown", "power failure") else setup

    async def _play(self, variant: str) -> None:
        for _ in range(ROUNDS):
            await self._pass_deadline(variant)
            await self._recovery.recover()
        await self._recovery.wait_until_freed()

    async def _pass_deadline(self, variant: str) -> None:
        random = self._random
        members = self._shuffled_members()
        ttl = random.choice([0.3, QUOTA_TTL_SECONDS, QUOTA_TTL_SECONDS])
        deadline = current_time() + ttl
        await self._clients.quotas.request(members[0])
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._disturb, variant, deadline)
            nursery.start_soon(self._read, deadline)
            for _ in range(NAMES):
                lease = self._clients.leases.create(random.choice(members), ttl)
                for _ in range(random.randrange(4)):
                    nursery.start_soon(self._change, lease, deadline)

    async def _sleep_until_near(self, deadline: float, limit: float) -> None:
        offset = EXPIRY_PRECISION_SECONDS + self._draw_delay(limit)
        await trio.sleep_until(deadline + self._random.choice([-offset, offset]))

    async def _change(self, lease: str, deadline: float) -> None:
        await self._sleep_until_near(deadline, 4)
        for process in self._shuffled_members()[:1]:
            self._clients.leases.change(process, lease)
            await self._clients.leases.check_all(process)
            await self._clients.quotas.request(process)

    async def _read(self, deadline: float) -> None:
        for offset in (-0.003, 0.003, 0.03, 0.1, 0.3, 1, 2, 4):
            await trio.sleep_until(deadline + offset)
            for process in self._shuffled_members():
                await self._clients.leases.check_all(process)

    async def _disturb(self, variant: str, deadline: float) -> None:
        members = self._shuffled_members()
        if variant != "missed deadline":
            await self._sleep_until_near(deadline, 1)
        if variant in ("outage", "missed deadline"):
            with self._outage(members[0].host):
                await trio.sleep_until(deadline + self._random.choice([0.05, 0.5, 3, 12]))
        elif variant != "no fault":
            restarted = members[:1] if variant == "restart" else members
            downtime = self._random.choice([0, 0.1, 1.5])
            await self._restart(restarted, downtime, kill=variant == "power failure")
