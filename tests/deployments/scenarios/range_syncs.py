"""A fault strikes when a range sync has delivered only a part of the keys."""

from bisect import bisect_left
from dataclasses import replace
from random import Random

import trio

from tests.deployments.fleet import Process
from tests.deployments.scenarios.bulk import BulkScenario, list_variants
from tests.deployments.setups import Setup

KEYS = 1100

DELETE_EVERY = 8
"""An absent member misses fewer than `horizon_events` deletes (P10)."""

TRUNCATION_SECONDS = 3
"""After this time, the writes have left the logs, so only a range sync can deliver them."""


class InterruptedRangeSync(BulkScenario):
    """Strikes either end of the sync of a new member, or of a member that has fallen behind."""

    VARIANTS = list_variants(["source", "receiver"])

    @staticmethod
    def adjust_setup(setup: Setup, variant: str, random: Random) -> Setup:
        # A fast disk has a part of the ranges when the fault strikes.
        return replace(BulkScenario.adjust_setup(setup, variant, random), commit_seconds=0.001)

    @staticmethod
    def draw_thresholds(variant: str, random: Random) -> dict[str, object]:
        # The sync takes many round trips, and usually merges ranges before it has all of them.
        return BulkScenario.draw_thresholds(variant, random) | {
            "gossip.replication.range_sync_server.MAX_RESPONSE_KEYS": 128,
            "gossip.wiring.commit_scheduler.MAX_DELAYED_KEYS": 100,
            "gossip.replication.range_sync_client.MAX_BUFFERED_BYTES": random.choice([1, 1, 2**20]),
        }

    async def _interrupt_work(self, target: str, fault: str) -> None:
        writer, receiver, third = self._shuffled_members()
        for number in range(KEYS):
            self._clients.maps.write(writer, f"bulk {number}", "old")
        await self._recovery.wait_for_replication()
        # A new member cannot leave during its first sync, because its start waits for the data.
        if (target, fault) == ("receiver", "leave") or self._random.random() < 0.5:
            with self._outage(receiver.host):
                await self._overwrite(writer)
                # The members keep their logs for an absent member, until the logs overflow.
                for process in [writer, third] * 2:
                    self._clients.maps.flood(process)
                await trio.sleep(TRUNCATION_SECONDS)
        else:
            await self._overwrite(writer)
            receiver = self._orchestrator.spawn(self._fleet.new_host(), 0)
        keys = sorted(writer.runtime.peer.store.entries)
        await self._wait_until_inside(
            "the range sync", lambda: _count_synced(receiver, keys), len(keys)
        )
        source = self._find_member(_client_of(receiver).server)
        await self._strike(source if target == "source" else receiver, fault)

    async def _overwrite(self, writer: Process) -> None:
        for number in self._random.sample(range(KEYS), KEYS):
            value = f"new {number}" if number % DELETE_EVERY else None
            self._clients.maps.write(writer, f"bulk {number}", value)
        await trio.sleep(TRUNCATION_SECONDS)


def _client_of(process: Process):
    return process.runtime.peer.components.replication.range_sync_client


def _count_synced(process: Process, keys: list[bytes]) -> int:
    """Return how many of the sorted `keys` the running sync of `process` has delivered."""
    if not (process.runtime.peer and process.runtime.peer.is_range_syncing):
        return 0
    return sum(
        (len(keys) if high is None else bisect_left(keys, high)) - bisect_left(keys, low)
        for low, high in _client_of(process)._received.done
    )
