"""A put arrives long after a later delete of its key, and must still lose to the tombstone."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import trio

from tests.deployments.fleet import Process
from tests.deployments.scenarios.base import Scenario, make_durable
from tests.deployments.setups import Setup


class LatePuts(Scenario):
    """Gives the other members every reason to collect tombstones while the writer is absent."""

    VARIANTS = (
        "outage",
        "crash",
        "restart of the others",
        "leave",
        "replacement of the others",
        "force-leave",
    )

    @staticmethod
    def adjust_setup(setup: Setup, variant: str, random: Random) -> Setup:
        if variant == "replacement of the others":
            setup = replace(setup, seeds="dns", sets_expected=False)
        else:
            setup = replace(setup, hosts=random.choice([2, 3]))
        setup = replace(setup, uses_shards=random.random() < 0.6)
        return replace(setup, has_disks=False) if variant == "outage" else make_durable(setup)

    async def _play(self, variant: str) -> None:
        random = self._random
        absent, deleter, *_ = self._shuffled_members()
        keys = [f"login {number}" for number in range(12)]
        await self._write(deleter, keys, "created")
        await self._clients.sync(deleter, "all")
        await trio.sleep(self._draw_delay(3))
        with self._outage(absent.host):
            await self._write(deleter, keys[:3], "renewed")
            await self._write(absent, keys[3:], "renewed")
            await trio.sleep(0.1)
            await self._write(absent, keys[:3], None)
            await self._write(deleter, keys[3:6], None)
            await self._clients.sync(absent, 1)
            if variant in ("crash", "force-leave"):
                await self._orchestrator.kill([absent])
            elif variant == "leave":
                await self._orchestrator.stop([absent])
            await trio.sleep(random.choice([0.1, 8]))
            await self._write(deleter, keys[6:], None)
            await self._clients.sync(deleter, 1)
            if random.random() < 0.5:
                self._clients.maps.flood(deleter)
            await self._encourage_collection(variant, absent)
        await self._orchestrator.start(absent.host)

    async def _encourage_collection(self, variant: str, absent: Process) -> None:
        others = [each for each in self._shuffled_members() if each is not absent]
        await trio.sleep(self._random.choice([8, 12]))
        if variant == "force-leave":
            others[0].node.force_leave(absent.name)
        elif variant == "restart of the others":
            await self._restart(others, 0.1, kill=self._random.random() < 0.5)
        elif variant == "replacement of the others":
            await self._orchestrator.start(self._fleet.new_host())
            await self._orchestrator.stop_hosts(*(each.host for each in others))
        # A member truncates its log only after a write.
        for _ in range(2):
            for process in self._shuffled_members():
                self._clients.maps.write_short_lived(process, 1)
            await trio.sleep(self._random.choice([3, 8, 35]))

    async def _write(self, process: Process, keys: list[str], value: str | None) -> None:
        self._clients.values.change_all(process)
        async with trio.open_nursery() as nursery:
            for key in keys:
                self._clients.maps.write(process, key, value)
                if self._setup.uses_shards:
                    nursery.start_soon(self._clients.shards.write, process, key, value)
