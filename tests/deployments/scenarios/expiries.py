"""More entries and names expire at one instant than a member processes in a slice, or retains."""

from dataclasses import replace
from random import Random

import trio
from trio import current_time

from tests.deployments.fleet import Process
from tests.deployments.scenarios.base import Scenario, make_durable
from tests.deployments.setups import Setup
from tests.deployments.thresholds import HORIZON_EVENTS

TTL_SECONDS = 4

ENTRIES = HORIZON_EVENTS + 30
"""If expired entries counted as deletes, this many would end the wait for an absent member."""

SHARDED_ENTRIES = 40

NAMES = 12


class MassExpiry(Scenario):
    """Checks that exactly the expired data disappears at once, and that it is freed later."""

    VARIANTS = ("outage", "no fault", "shutdown", "missed writes", "pause", "new member")

    @staticmethod
    def adjust_setup(setup: Setup, variant: str, random: Random) -> Setup:
        setup = replace(setup, hosts=random.choice([2, 3]), uses_counters=True)
        return make_durable(setup) if variant == "shutdown" else setup

    @staticmethod
    def draw_thresholds(_variant: str, random: Random) -> dict[str, int]:
        keys_per_slice = random.choice([2, 5, 20])
        return {
            "gossip.expiry.entry_expiry.MAX_EXPIRED_KEYS_PER_SLICE": keys_per_slice,
            "gossip.sharding.expiry.MAX_EXPIRED_KEYS_PER_SLICE": keys_per_slice,
            "gossip.expiry.entry_expiry.MAX_RETAINED_KEYS": random.choice([10, 10, 10_000]),
        }

    async def _play(self, variant: str) -> None:
        maps = self._clients.maps
        writer, other, *_ = self._shuffled_members()
        # These entries must not reappear when the writes that replace them expire.
        for number in range(0, ENTRIES, 10):
            maps.write(other, f"token {number}", "replaced")
        await self._clients.sync(other, "all")
        # Expiry times are rounded up to tenths of a second.
        await trio.sleep_until(round(current_time() + 0.2, 1) - 0.0001)
        deadline = current_time() + TTL_SECONDS
        # These writes conflict with those of `_fill`, and must not return if the winner expires.
        for number in range(1, ENTRIES, 10):
            maps.write(other, f"token {number}", "concurrent", self._random.choice([None, 5, 3000]))
        # These expire before the writes that they lose to.
        for number in range(0, ENTRIES, 19):
            maps.write(other, f"token {number}", "concurrent", TTL_SECONDS)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._read_and_renew, deadline)
            if variant == "missed writes":
                nursery.start_soon(self._disturb, "outage", other, writer)
                await self._fill(writer)
            else:
                await self._fill(writer)
                await trio.sleep_until(deadline - self._draw_delay(1))
                await self._disturb(variant, other, writer)
        await self._recovery.recover()
        if self._setup.uses_shards:
            await self._clients.shards.check_listing(self._fleet.running[0])
        await self._recovery.wait_until_freed()

    async def _fill(self, writer: Process) -> None:
        clients = self._clients
        for _ in range(NAMES):
            clients.leases.create(writer, TTL_SECONDS)
        async with trio.open_nursery() as nursery:
            for number in range(ENTRIES):
                key = f"token {number}"
                ttl = TTL_SECONDS if number % 19 else self._random.choice([None, 5, 3000])
                clients.maps.write(writer, key, "issued", ttl)
                if self._setup.uses_shards and number < SHARDED_ENTRIES:
                    nursery.start_soon(clients.shards.write, writer, key, "issued", ttl)

    async def _disturb(self, variant: str, victim: Process, other: Process) -> None:
        if variant == "outage":
            with self._outage(victim.host):
                self._clients.maps.write(victim, "cold 0", "renewed")
                await trio.sleep(0.1)
                self._clients.maps.write(other, "cold 0", None)
                await trio.sleep(self._random.choice([6, 15]))
        elif variant == "shutdown":
            await self._restart(self._fleet.running, self._draw_delay(5))
        elif variant == "pause":
            with self._timeline.fault(f"pause of {victim}", is_split=True):
                await self._fleet.pause([victim], 2)
        elif variant == "new member":
            await self._orchestrator.start(self._fleet.new_host())

    async def _read_and_renew(self, deadline: float) -> None:
        """Use the keys while they wait in each of the queues of the expiry."""
        clients = self._clients
        unrenewed = self._random.sample(range(ENTRIES), ENTRIES)
        for offset in (-0.01, 0.003, 0.01, 0.1, 1.5, 3):
            await trio.sleep_until(deadline + offset)
            for process in self._shuffled_members():
                await clients.maps.check_all(process)
                await clients.leases.check_all(process)
                ttl = self._random.choice([None, 3000])
                clients.maps.write(process, f"token {unrenewed.pop()}", "renewed", ttl)
