"""A put arrives long after a later delete of its key, and must still lose to the tombstone."""

from dataclasses import replace
from random import Random

import trio

from tests.deployments.fleet import Process
from tests.deployments.scenarios.base import Scenario, make_durable
from tests.deployments.setups import Setup
from tests.deployments.thresholds import HORIZON_EVENTS

LARGE_VALUE = Random(0).randbytes(2000).hex()
"""Needs several full datagrams, even if it is compressed."""


class LatePuts(Scenario):
    """Gives the other members every reason to collect tombstones while the writer is absent."""

    VARIANTS = (
        "outage",
        "slow puts",
        "crash",
        "second absence",
        "relayed puts",
        "restart of the others",
        "leave",
        "replacement of the others",
        "force-leave",
    )

    @staticmethod
    def adjust_setup(setup: Setup, variant: str, random: Random) -> Setup:
        if variant in ("replacement of the others", "second absence", "relayed puts"):
            setup = replace(setup, seeds="dns", sets_expected=False)
        else:
            setup = replace(setup, hosts=random.choice([2, 3]))
        setup = replace(setup, uses_shards=random.random() < 0.6)
        if variant in ("outage", "relayed puts"):
            return replace(setup, has_disks=False)
        return make_durable(setup)

    async def _play(self, variant: str) -> None:
        random = self._random
        if variant == "second absence":
            await self._nearly_exhaust_a_wait()
        absent, deleter, *_ = self._shuffled_members()
        keys = [f"login {number}" for number in range(12)]
        await self._write(deleter, keys, "created")
        await self._clients.sync(deleter, "all")
        await trio.sleep(self._draw_delay(3))
        with self._outage(absent.host):
            await self._write(deleter, keys[:3], "renewed")
            await self._write(absent, keys[3:], "renewed")
            self._clients.maps.write(absent, keys[-1], LARGE_VALUE)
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
            if variant == "second absence":
                self._clients.ledger.write(deleter, _make_tombstones, "second", HORIZON_EVENTS // 2)
            elif variant in ("force-leave", "restart of the others"):
                # These displace the deletes kept for a late return, so only the wait helps.
                self._clients.ledger.write(deleter, _make_tombstones, "later", HORIZON_EVENTS // 4)
            elif random.random() < 0.5:
                self._clients.maps.flood(deleter)
            await self._encourage_collection(variant, absent)
        if variant in ("slow puts", "relayed puts"):
            await self._hold_back_puts(variant, absent, deleter)
        await self._orchestrator.start(absent.host)

    async def _nearly_exhaust_a_wait(self) -> None:
        """Lose a member for good. The deletes that are kept for it must not count for the next."""
        lost, deleter, _ = self._shuffled_members()
        with self._timeline.fault(f"loss of {lost}", is_split=False):
            await self._orchestrator.kill([lost], lost_disks=[lost])
            await self._recovery.wait_for_membership()
            self._clients.ledger.write(deleter, _make_tombstones, "first", HORIZON_EVENTS - 50)
        await self._recovery.recover()

    async def _hold_back_puts(self, variant: str, writer: Process, deleter: Process) -> None:
        """Let `writer` report that it has the deletes, while its puts cannot reach `deleter`."""
        others = [each for each in self._fleet.running if each is not deleter]
        with self._timeline.fault(f"loss of large datagrams to {deleter}", is_split=True):
            heals = [self._fleet.drop_large_datagrams(each, deleter) for each in others]
            await trio.sleep(8)
            if variant == "relayed puts":
                await self._orchestrator.stop([writer])
                self._clients.maps.write_short_lived(deleter, 1)
            elif self._random.random() < 0.5:
                await self._orchestrator.restart([deleter])
            await trio.sleep(self._random.choice([2, 6]))
            for heal in heals:
                heal()

    async def _encourage_collection(self, variant: str, absent: Process) -> None:
        others = [each for each in self._shuffled_members() if each is not absent]
        await trio.sleep(self._random.choice([8, 12]))
        if variant == "force-leave":
            others[0].node.force_leave(absent.name, lose_shards=True)
        elif variant == "restart of the others":
            await self._restart(others, 0.1, kill=self._random.random() < 0.5)
        elif variant == "replacement of the others":
            await self._orchestrator.start(self._fleet.new_host())
            await self._orchestrator.stop_hosts(*(each.host for each in others))
        # A member truncates its log only after a write.
        for _ in range(2):
            for process in self._shuffled_members():
                self._clients.maps.write_short_lived(process, 1)
            await trio.sleep(self._random.choice([3, 3, 8, 30]))

    async def _write(self, process: Process, keys: list[str], value: str | None) -> None:
        self._clients.values.change_all(process)
        async with trio.open_nursery() as nursery:
            for key in keys:
                self._clients.maps.write(process, key, value)
                if self._setup.uses_shards:
                    nursery.start_soon(self._clients.shards.write, process, key, value)


def _make_tombstones(node, name: str, count: int) -> str:
    table = node.map(name)
    for key in map(str, range(count)):
        table[key] = 0
        del table[key]
    return "tombstones"
