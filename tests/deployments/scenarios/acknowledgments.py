"""A member calls `sync` for writes that it has received, and that their writers cannot spread."""

from dataclasses import replace
from random import Random

import trio

from tests.deployments.scenarios.base import Scenario
from tests.deployments.setups import Setup

ROUNDS = 25


class ThirdMemberAcks(Scenario):
    """Relies on the check at the return of each `sync`, that enough members have the writes."""

    VARIANTS = ("any disks", "caller without a disk", "restarts")

    @staticmethod
    def adjust_setup(setup: Setup, variant: str, random: Random) -> Setup:
        setup = replace(setup, hosts=random.choice([3, 4, 4]), uses_shards=False)
        if variant == "caller without a disk":
            return replace(setup, has_disks=True, handicap="no disk", handicaps_new_hosts=False)
        return setup

    @staticmethod
    def draw_thresholds(_variant: str, random: Random) -> dict[str, int]:
        # A request for more writers than this carries a hash instead of a list.
        return {"gossip.replication.ack_client.MAX_LISTED_SPANS": random.choice([1, 4])}

    async def _play(self, variant: str) -> None:
        for number in range(ROUNDS):
            if variant == "restarts" and number % 10 == 5:
                await self._restart(self._shuffled_members()[:1], 0)
                await self._recovery.recover()
            await self._relay_writes()
            await trio.sleep(self._random.choice([0, 0.05, 1.1]))

    async def _relay_writes(self) -> None:
        random = self._random
        caller, *others = self._shuffled_members()
        writers = others[: random.randrange(1, len(others))]
        unaware = [each for each in others if each not in writers]
        with self._timeline.fault(f"broken links from {writers} to {unaware}", is_split=False):
            heal = self._fleet.cut({each.host for each in writers}, {each.host for each in unaware})
            async with trio.open_nursery() as nursery:
                # Overlapping calls can share a request or a response.
                for _ in range(random.randint(1, 3)):
                    for process in writers + [caller] * random.randrange(2):
                        await self._clients.maps.request(process)
                    await trio.sleep(random.choice([0.001, 0.03, 0.07]))
                    acks = random.choice([2, 3, self._setup.size, "majority", "all", "all"])
                    nursery.start_soon(self._clients.sync, caller, acks)
                await trio.sleep(self._draw_delay(0.3))
                heal()
