"""Runs a web service for many horizons, and checks that its costs level off.

Every simulated day lasts one horizon. It has new visitors, recycles one worker and kills another.
The third worker never restarts.
"""

import random
from typing import NamedTuple

import pytest
import trio

from coterie.gossip.clock.cluster_clock import TRUSTED_AFTER_NS
from coterie.gossip.sharding import shard_numbers
from coterie.node import internal_api
from coterie.sim.app import SimulatedCluster, run
from tests.node.simulated import disk_bytes

DAY_SECONDS = 60
PERIODS = 3
DAYS_PER_PERIOD = 6
VISITORS_PER_DAY = 60
SHARDS = 16
WORKERS, NEWCOMER = ("n0", "n1", "n2"), "n3"

# The permanent costs that docs/internals/guarantees.md allows.
BYTES_PER_PROCESS = 300
BYTES_PER_KILL = 2 * VISITORS_PER_DAY + 20 * SHARDS
ENTRIES_PER_KILL = 3
"""The record of the lane, and an archive block for each of its last two owners."""


class Costs(NamedTuple):
    entries: int
    disk_bytes: int
    download_bytes: int


async def serve(node, day, visitor, rng):
    user = f"{day}/{visitor}"
    node.limiter("requests", rate=100, per=DAY_SECONDS).hit(user)
    node.map("sessions").put(user, "x" * 40, ttl=DAY_SECONDS)
    await node.sharded("carts").put(user, [visitor], ttl=DAY_SECONDS)
    node.counter(name := f"visits/{user}").increment(rng.randint(1, 20))
    if node.ttl(name) is None:
        node.expire(name, DAY_SECONDS)
    node.counter("requests").increment()
    if visitor % 5 == 0:
        node.map("sessions").delete(user)
        await node.sharded("carts").delete(user)


async def run_day(cluster, day, rng, *, lose_disk):
    end = trio.current_time() + DAY_SECONDS
    recycled, killed = WORKERS[day % 2], WORKERS[(day + 1) % 2]
    for stopping in (recycled, killed):
        for visitor in range(VISITORS_PER_DAY):
            await serve(cluster[rng.choice(WORKERS)], day, visitor, rng)
        if stopping == recycled:
            await cluster.leave(stopping)
        else:
            await cluster[stopping].sync(acks="all", timeout=30)
            cluster.crash(stopping)
        await (await cluster.restart(stopping, lose_disk=lose_disk)).wait_ready(timeout=120)
        await trio.sleep(5)
    await trio.sleep_until(end)


async def measure(cluster):
    """Return the costs once the data of all visitors has expired."""
    await trio.sleep(3 * DAY_SECONDS)
    entries = 0
    for name in WORKERS:
        peer = internal_api.peer(cluster[name])
        assert [*cluster[name].names()] == ["requests"]
        assert not any(
            len(each.shard) for each in peer.components.rebalancer.replicas.by_shard.values()
        )
        entries = max(entries, len(peer.store.entries))
    disk = sum(disk_bytes(cluster, name) for name in WORKERS) // len(WORKERS)
    newcomer = await cluster.restart(NEWCOMER, lose_disk=True)
    await newcomer.wait_ready(timeout=60)
    download = newcomer.statistics().bytes_received
    await cluster.leave(NEWCOMER)
    return Costs(entries, disk, download)


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("lose_disk", [False, True])
def test_costs_of_a_web_service_level_off(monkeypatch, lose_disk):
    monkeypatch.setattr(shard_numbers, "SHARDS", SHARDS)

    async def main():
        rng, costs = random.Random(1), []
        async with SimulatedCluster(4, horizon=DAY_SECONDS) as cluster:
            await cluster.converged(timeout=30)
            await cluster.leave(NEWCOMER)
            # Until a clock is trusted, a restarted worker keeps the expired entries on its disk.
            await trio.sleep(TRUSTED_AFTER_NS / 1e9 - DAYS_PER_PERIOD * DAY_SECONDS)
            for day in range(1, PERIODS * DAYS_PER_PERIOD + 1):
                await run_day(cluster, day, rng, lose_disk=lose_disk)
                if day % DAYS_PER_PERIOD == 0:
                    costs.append(await measure(cluster))
                    assert cluster["n0"].counter("requests").value == 2 * VISITORS_PER_DAY * day
        return costs

    first, *_, last = costs = run(main, seed=1).value
    kills = (PERIODS - 1) * DAYS_PER_PERIOD
    allowed_bytes = kills * (2 * BYTES_PER_PROCESS + BYTES_PER_KILL)
    # Each kill also leaves a part in the counter that is never dropped.
    assert last.entries - first.entries <= kills * (ENTRIES_PER_KILL + 1), costs
    assert last.disk_bytes - first.disk_bytes <= allowed_bytes, costs
    assert last.download_bytes - first.download_bytes <= allowed_bytes, costs
