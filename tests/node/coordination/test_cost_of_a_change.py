"""One member's change costs each other member the same in a cluster of any size."""

import cProfile
import pstats
from functools import partial
from pathlib import Path

import trio

from coterie.sim.app import SimulatedCluster, run

MODULES = "services.py", "presence.py", "announced_data.py"


def count_calls(profile):
    """Return the number of calls that each of the `MODULES` has made."""
    counts = dict.fromkeys(MODULES, 0)
    for *_, callers in pstats.Stats(profile).stats.values():
        for caller, counts_of_caller in callers.items():
            path = Path(caller[0])
            if path.name in MODULES and "gossip" in path.parts:
                counts[path.name] += counts_of_caller[0]
    return counts


async def offer_service(node):
    node.services.register("web", port=80)
    node.presence("room").add(node.name)


async def form_and_split(size):
    """Return the calls per member in the formation of a cluster, and in a partition."""
    formation = cProfile.Profile()
    formation.enable()
    async with SimulatedCluster(size, program=offer_service) as cluster:
        await cluster.converged(timeout=60)
        await trio.sleep(2)
        formation.disable()
        cluster.partition(cluster.names[: size // 2])
        with cProfile.Profile() as partition:
            await trio.sleep(6)
        cluster.heal()
    return [
        {module: count // size for module, count in count_calls(each).items()}
        for each in (formation, partition)
    ]


def test_calls_of_a_member_grow_in_proportion_to_the_changes():
    small, large = (run(partial(form_and_split, size), seed=1).value for size in (6, 24))
    for few, many in zip(small, large, strict=True):
        for module in MODULES:
            assert many[module] <= 1.5 * 4 * few[module], module
