"""Steps for the tests of the remedies that the manual gives under "Limits".

Each scenario triggers one exception, and returns what the application observes. One test runs the
scenario without the remedy, which proves that the scenario reaches the fault. Another test follows
the remedy. Where the manual attaches a condition to a remedy, a test also violates the condition.
"""

import functools

import pytest
import trio

from coterie.sim.app import run
from tests.node.simulated import ready

FURTHER_SEEDS = [pytest.param(seed, marks=pytest.mark.sweep) for seed in range(2, 7)]

with_seeds = pytest.mark.parametrize("seed", [1, *FURTHER_SEEDS])


def scenario(function):
    """Make the async `function` callable as `function(seed, ...)`, which runs in virtual time."""

    @functools.wraps(function)
    def wrapper(seed, *args, **kwargs):
        return run(functools.partial(function, *args, **kwargs), seed=seed).value

    return wrapper


async def establish(cluster):
    """Wait until all members are ready, and have compared their clocks."""
    await ready(cluster, *cluster.names)
    await trio.sleep(5)


async def heal(cluster):
    """End the partition, and wait until the running members have the same data."""
    cluster.heal()
    await cluster.converged(120)
    await trio.sleep(10)


def configure(cluster, **settings):
    """Change the settings of the members that start from now on."""
    cluster._settings.update(settings)


def on_all(cluster, read):
    """Return the result of `read(node)`, which must be the same on all running members."""
    results = [read(cluster[name]) for name in cluster.running]
    assert all(result == results[0] for result in results), results
    return results[0]
