"""All members use the same sharded entries at once, while datagrams are lost and replicas move."""

from dataclasses import replace
from random import Random

import trio

from coterie.gossip.sharding.operations import Operation
from tests.deployments.allowances import MAX_BRIEF_FAULT_SECONDS
from tests.deployments.fleet import Process
from tests.deployments.scenarios.base import Scenario
from tests.deployments.setups import Setup


class ShardRaces(Scenario):
    """Concentrates the calls on the moments after each start, stop and interruption."""

    VARIANTS = ("interruptions", "scaling", "restarts", "crash", "replacement")

    @staticmethod
    def adjust_setup(setup: Setup, variant: str, random: Random) -> Setup:
        return replace(
            setup, uses_shards=True, uses_counters=False, sets_expected=False, seeds="dns"
        )

    async def _play(self, variant: str) -> None:
        clients = self._clients
        await clients.increments.fill(self._fleet.running[0])
        await trio.sleep(1)
        for number in range(4):
            await self._race_to_add(f"lock {number}")
        clients.focus_on([clients.shards.request, clients.shards.read, clients.increments.request])
        await self._disturb(variant)
        await self._recovery.recover()
        for process in self._fleet.running:
            await clients.increments.check_all(process)
        await clients.shards.check_listing(self._fleet.running[0])

    async def _race_to_add(self, key: str) -> None:
        winners = []

        async def add(process: Process) -> None:
            if await process.node.sharded("locks").write(key, process.name, None, 5, Operation.ADD):
                winners.append(process.name)

        members = self._shuffled_members()
        self._fleet.lose_datagrams(members[0].host, members[1].host, self._draw_delay(0.003))
        async with trio.open_nursery() as nursery:
            for process in members:
                nursery.start_soon(add, process)
        owner = await members[0].node.sharded("locks").get(key)
        if winners != [owner]:
            self._timeline.fail(f"{winners} have added {key!r}, whose value is {owner!r}")

    async def _disturb(self, variant: str) -> None:
        fleet = self._fleet
        orchestrator = self._orchestrator
        members = self._shuffled_members()
        self._timeline.record_step("the traffic begins")
        await trio.sleep(0.5)
        if variant == "interruptions":
            for process in members:
                await self._interrupt(process)
                await trio.sleep(0.3)
        elif variant == "scaling":
            await orchestrator.start(fleet.new_host())
            await orchestrator.stop_hosts(members[0].host)
            await orchestrator.stop_hosts(members[1].host)
        elif variant == "replacement":
            await orchestrator.start(fleet.new_host(), fleet.new_host())
            await orchestrator.stop_hosts(*(each.host for each in members))
        elif variant == "restarts":
            for process in members[:2]:
                await self._restart([process], self._draw_delay(1))
        else:
            await self._operator.injector.crash(members[:1])
        await trio.sleep(0.3)

    async def _interrupt(self, victim: Process) -> None:
        """Make `victim` miss some writes, but too briefly to excuse a stale read (A4)."""
        seconds = self._random.uniform(0.1, MAX_BRIEF_FAULT_SECONDS)
        with self._timeline.fault(f"interruption of {victim} for {seconds:.2f} s", is_split=False):
            if self._random.random() < 0.3:
                await self._fleet.pause([victim], seconds)
            else:
                other = self._random.choice([p for p in self._fleet.running if p is not victim])
                heal = self._fleet.cut({victim.host}, {other.host})
                await trio.sleep(seconds)
                heal()
