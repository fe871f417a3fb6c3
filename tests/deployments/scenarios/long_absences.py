"""A member returns with older puts, long after the others have stopped waiting for it."""

from dataclasses import replace
from random import Random

import trio

from tests.deployments.scenarios.base import make_durable
from tests.deployments.scenarios.lost_hosts import HORIZON_SECONDS, LostHosts
from tests.deployments.setups import Setup


class LongAbsences(LostHosts):
    """Leaves `horizon` unset, so that the latest deletes outlast the wait (`late_returns.py`)."""

    VARIANTS = "outage", "restarts", "replaced hosts", "leave and offline start"

    @staticmethod
    def adjust_setup(setup: Setup, _variant: str, _random: Random) -> Setup:
        setup = replace(setup, hosts=5, seeds="dns", sets_expected=False, uses_shards=False)
        return replace(make_durable(setup), lowers_horizon=False)

    @staticmethod
    def draw_thresholds(_variant: str, _random: Random) -> dict[str, object]:
        return {"node.startup.peer_setup.DEFAULT_HORIZON_SECONDS": HORIZON_SECONDS}

    async def _play(self, variant: str) -> None:
        writer, deleter, *others = self._shuffled_members()
        if variant == "leave and offline start":
            await self._orchestrator.stop([writer])
        with self._outage(writer.host):
            if variant == "leave and offline start":
                await self._orchestrator.start(writer.host)
                await self._orchestrator.wait_until_ready()
                (writer,) = self._fleet.on(writer.host)
            self._write(writer, "renewed")
            await trio.sleep(1)
            self._write(deleter, "renewed")
            self._write(deleter, None)
            await self._keep_writing(deleter, 2 * HORIZON_SECONDS)
            if deleter.runtime.peer.components.roster.awaited():
                self._timeline.fail(f"{deleter} still waits for {writer}")
            if variant == "restarts":
                for each in (deleter, *others):
                    await self._restart([each], 3, kill=self._random.random() < 0.5)
            elif variant == "replaced hosts":
                await self._lose_hosts(2, spared=[writer, deleter])
