"""Members collect garbage through checkpoints, while an absent member holds an older put."""

from dataclasses import replace
from random import Random

import trio

from tests.deployments.fleet import Process
from tests.deployments.scenarios.base import Scenario, make_durable
from tests.deployments.setups import Setup

HORIZON_SECONDS = 90

KEYS = [f"login {number}" for number in range(4)]


class LostHosts(Scenario):
    """Lets absences overlap until the rounds of confirmations end (`checkpoint_rounds.py`)."""

    VARIANTS = "handed puts", "handed puts and a disk that is gone", "unsent puts"

    @staticmethod
    def adjust_setup(setup: Setup, _variant: str, _random: Random) -> Setup:
        setup = replace(setup, hosts=5, seeds="dns", sets_expected=False, uses_shards=False)
        return replace(make_durable(setup), horizon=HORIZON_SECONDS)

    async def _play(self, variant: str) -> None:
        writer, carrier, deleter, *_ = self._shuffled_members()
        if variant == "unsent puts":
            await self._lose_hosts(2, spared=[writer, deleter])
        with self._outage(writer.host):
            self._write(writer, "renewed")
            await trio.sleep(1)
            self._write(deleter, "renewed")
            self._write(deleter, None)
            await trio.sleep(12)
            # The second absence makes the members take a checkpoint, which `carrier` confirms.
            await self._interrupt_a_member(spared=[writer, carrier, deleter])
            await self._keep_writing(deleter, 12)
            if variant == "handed puts and a disk that is gone":
                # The wait for `writer` will end before anyone notices the absence of `carrier`.
                await self._lose_hosts(1, spared=[writer, carrier, deleter], seconds=25)
            if variant == "unsent puts":
                await self._lose_hosts(1, spared=[writer, deleter])
                return
        # No time passes between the two outages, so `writer` reaches only `carrier`.
        with self._outage(writer.host, carrier.host):
            await self._timeline.wait_until(
                lambda: _has_everything(carrier, writer), "the puts are handed on"
            )
            await self._orchestrator.kill([writer], lost_disks=[writer])
            if variant == "handed puts and a disk that is gone":
                deleter.node.force_leave(writer.name, disk_gone=True)
            await self._keep_writing(deleter, HORIZON_SECONDS - 15)
        await self._recovery.recover()
        await self._lose_hosts(3, spared=[deleter])
        if deleter.runtime.peer.components.replication.stability.rounds.released is None:
            self._timeline.fail(f"{deleter} has not released any checkpoint")

    def _write(self, process: Process, value: str | None) -> None:
        for key in KEYS:
            self._clients.maps.write(process, key, value)

    async def _keep_writing(self, process: Process, seconds: float) -> None:
        """Let `seconds` pass with some writes, without which no member looks for stable updates."""
        with trio.move_on_after(seconds):
            while True:
                self._clients.maps.write_short_lived(process, 1)
                await trio.sleep(5)

    def _choose_member(self, spared: list[Process]) -> Process:
        return next(each for each in self._shuffled_members() if each not in spared)

    async def _interrupt_a_member(self, spared: list[Process]) -> None:
        await self._restart([self._choose_member(spared)], self._random.uniform(3, 6), kill=True)

    async def _lose_hosts(
        self, count: int, spared: list[Process], seconds=HORIZON_SECONDS / 2
    ) -> None:
        """Replace `count` hosts, with `seconds` between them."""
        for _ in range(count):
            lost = self._choose_member(spared)
            with self._timeline.fault(f"loss of {lost}", is_split=False):
                await self._orchestrator.kill([lost], lost_disks=[lost])
                await trio.sleep(2)
                await self._orchestrator.start(lost.host)
            await self._keep_writing(spared[-1], seconds)


def _has_everything(process: Process, other: Process) -> bool:
    return process.runtime.peer.store.context.covers(other.runtime.peer.store.context)
