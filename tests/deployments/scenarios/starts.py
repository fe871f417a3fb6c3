"""The network fails just before or during a start, in a rollout that waits for readiness."""

from contextlib import suppress
from dataclasses import replace
from random import Random

import trio

from coterie.gossip.timing import SECOND
from coterie.node import NodeError
from tests.deployments.fleet import Process
from tests.deployments.scenarios.base import Scenario, make_durable
from tests.deployments.setups import Setup
from tests.deployments.workloads import shards

OUTAGES_SECONDS = (2, 4, 8)
"""These outages end before the search of a member with `bootstrap` does (P3)."""

LONG_OUTAGES_SECONDS = (3, 12, 12, 30, 30, 70)


class StartOutage(Scenario):
    """Relies on the checks at each start and readiness, and then stops all the old members."""

    VARIANTS = (
        "new hosts",
        "firewall",
        "lone seed",
        "during the start",
        "chain",
        "restart",
        "crash",
        "last copy",
    )

    @staticmethod
    def adjust_setup(setup: Setup, variant: str, random: Random) -> Setup:
        setup = replace(
            setup,
            hosts=2,
            sets_expected=False,
            # The wait for shards can hide a bug in the wait for the cluster.
            uses_shards=random.random() < 0.4,
        )
        if variant in ("lone seed", "last copy"):
            forbids_bootstrap = variant == "last copy"
            return replace(setup, seeds="one", has_disks=False, forbids_bootstrap=forbids_bootstrap)
        if variant in ("firewall", "crash"):
            return replace(make_durable(setup), forbids_bootstrap=True)
        if variant == "restart":
            return replace(setup, has_fixed_names=False, seeds=random.choice(["several", "dns"]))
        if variant in ("new hosts", "chain"):
            return replace(setup, seeds="dns", forbids_bootstrap=False)
        return replace(setup, seeds="dns")

    @staticmethod
    def draw_thresholds(_variant: str, _random: Random) -> dict[str, int]:
        # Without `bootstrap`, not even the timeout of DATA-10 may end the wait.
        return {"gossip.lifecycle.announced_data.SOURCE_TIMEOUT_NS": 20 * SECOND}

    async def _play(self, variant: str) -> None:
        for _ in range(2 if variant == "during the start" else 1):
            for process in self._fleet.running:
                await self._write_some(process)
            await self._recovery.recover()
            if variant in ("lone seed", "last copy", "restart"):
                await self._orchestrator.stop_hosts(0)
                await trio.sleep(self._draw_delay(6))
                await self._roll_out([0], variant)
                await self._orchestrator.start(1)
            else:
                count = 3 if variant == "chain" else 2
                await self._roll_out([self._fleet.new_host() for _ in range(count)], variant)

    async def _roll_out(self, hosts: list[int], variant: str) -> None:
        """Start `hosts` in an outage, and stop the other members once the new ones are ready."""
        random = self._random
        orchestrator = self._orchestrator
        old = self._fleet.running
        lengths = LONG_OUTAGES_SECONDS if self._setup.forbids_bootstrap else OUTAGES_SECONDS
        if variant == "chain":
            self._fleet.join_overrides.update(zip(hosts, [old[0].host, *hosts], strict=False))
        if variant == "during the start":
            await orchestrator.start(*hosts)
            await trio.sleep(self._draw_delay(0.3 if self._setup.handicap == "slow link" else 0.02))
        async with trio.open_nursery() as nursery:
            with self._outage(*hosts, refuses=variant == "firewall"):
                for host in hosts:
                    await orchestrator.start(host)
                    await trio.sleep(self._draw_delay(0.3))
                if variant == "crash":
                    await trio.sleep(random.choice([1, 12]))
                    await orchestrator.kill(self._fleet.on(*hosts))
                    await orchestrator.start(*hosts)
                with trio.move_on_after(random.choice(lengths)) as wait:
                    await orchestrator.wait_until_ready()
                if self._setup.forbids_bootstrap and variant != "during the start":
                    for process in self._fleet.on(*hosts):
                        await self._check_still_waiting(process)
                # In "last copy", the new member must get its data from a member that is leaving.
                if variant == "last copy" or not wait.cancelled_caught:
                    await nursery.start(orchestrator.stop, old)
                    await trio.sleep(random.choice([1, 5, 20]))
        await orchestrator.stop_hosts(*(each.host for each in old))

    async def _check_still_waiting(self, process: Process) -> None:
        """Check that a member that has never reached its cluster takes no key for absent."""
        if process.is_ready:
            self._timeline.fail(f"{process} has founded a cluster without `bootstrap`")
        if process.node is None:
            return
        with suppress(NodeError):
            process.node.map("plain").setdefault("old 0", "default")
            self._timeline.fail(f"`setdefault` has succeeded at {process}, which has no data")
        if self._setup.uses_shards:
            with suppress(NodeError):
                await process.node.sharded(shards.NAME).get("old 0", timeout=1)
                self._timeline.fail(f"a sharded read has succeeded at {process}, which has no data")
