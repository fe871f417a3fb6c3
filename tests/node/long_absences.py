"""Runs simulated clusters for days."""

import trio

from coterie.sim.app import SimulatedCluster, run


def simulate(scenario, **settings):
    async def main():
        async with SimulatedCluster(nodes=3, **settings) as cluster:
            await scenario(cluster)

    run(main, limit=200 * 86400)


async def skip_days(cluster, days):
    names = cluster.running
    for name in names:
        cluster.pause(name)
    await trio.sleep(days * 86400)
    for name in names:
        cluster.resume(name)
    await trio.sleep(700)  # The cluster clock must confirm the jump.
