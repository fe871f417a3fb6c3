"""Simulated clusters with a filled sharded map."""

import functools

import trio

from coterie.sim.app import run

ENTRIES = {f"key {number}": number for number in range(40)}


def simulated(scenario, **options):
    """Turn an async scenario into a test that runs in virtual time, with the `options` of `run`."""

    @functools.wraps(scenario)
    def test(**arguments):
        run(functools.partial(scenario, **arguments), seed=1, **options)

    test.is_simulated = True
    return test


async def settle(cluster, names=None):
    """Wait until the members `names` are ready, and no replica is missing or moving."""
    nodes = [cluster[name] for name in names or cluster.names]
    await trio.sleep(1)
    await cluster.until(
        lambda: all(
            n.readiness.ready and n.shards().lacking == n.shards().moving == 0 for n in nodes
        ),
        timeout=150,
    )


async def fill(cluster, entries=ENTRIES, ttl=None, names=None):
    await cluster.converged(timeout=60)
    for key, value in entries.items():
        await cluster["n0"].sharded("m").put(key, value, ttl)
    await settle(cluster, names)


async def contents(node):
    return {key: value async for key, value in node.sharded("m").items()}
