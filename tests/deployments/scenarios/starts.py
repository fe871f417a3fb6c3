"""The network fails just before or during a start, in a rollout that waits for readiness."""

from __future__ import annotations

from random import Random

from tests.deployments.scenarios.base import Scenario
from tests.deployments.setups import Setup


class StartOutage(Scenario):
    VARIANTS = ("x",)

    @staticmethod
    def adjust_setup(setup: Setup, variant: str, random: Random) -> Setup:
        return setup

    async def _play(self, variant: str) -> None:
        pass
