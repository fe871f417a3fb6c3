"""Checks that no operation costs more, apart from its result, in a service ten times the size.

The costs are counts of function calls and of bytes on a simulated network, so every run gives the
same figures.
"""

from __future__ import annotations

import cProfile
from inspect import isawaitable
from itertools import count
from typing import NamedTuple

import pytest
import trio

from coterie import Node
from coterie.sim.app import SimulatedCluster, run
from tests.scaling.dimensions import DIMENSIONS
from tests.scaling.operations import NOT_MEASURED, OPERATIONS, WHOLE_STORE_OPERATIONS

FACTOR = 10

MAX_RATIO = 1.5

REPLICATION_SECONDS = 0.4
"""How long after an operation the work of all members still counts toward its cost."""

SAMPLES = 3
"""The cheapest sample counts, because probes and other periodic work fall into some samples."""


class Cost(NamedTuple):
    calls: int
    """The function calls until the operation returns."""
    later_calls: int
    sent_bytes: int


NOISE = Cost(calls=50, later_calls=1000, sent_bytes=300)


class Service:
    """A cluster of three members, in which the first member performs the operations."""

    def __init__(self, cluster):
        self.cluster, self.node = cluster, cluster["n0"]
        self.readers = []
        self._serials = count(10_000)

    def member(self, number):
        return self.cluster[f"n{number % 3}"]

    def _sent_bytes(self):
        return sum(self.member(number).statistics().bytes_sent for number in range(3))

    async def _sample(self, operation, seconds):
        bytes_before = self._sent_bytes()
        with cProfile.Profile() as during:
            result = operation(self.node, f"new-{next(self._serials)}")
            if isawaitable(result):
                await result
        with cProfile.Profile() as later:
            await trio.sleep(seconds)
        calls = (sum(row.callcount for row in each.getstats()) for each in (during, later))
        return Cost(*calls, self._sent_bytes() - bytes_before)

    async def measure(self):
        """Return the cost of each operation, and of an idle minute."""
        await self.cluster.converged(timeout=120)
        await trio.sleep(70)
        costs = {"idle minute": await self._sample(lambda *_: None, 60)}
        for label, operation in (OPERATIONS | WHOLE_STORE_OPERATIONS).items():
            samples = [await self._sample(operation, REPLICATION_SECONDS) for _ in range(SAMPLES)]
            costs[label] = Cost(*map(min, *samples))
        return costs


async def measure_both_sizes(dimensions):
    async with SimulatedCluster(nodes=3, expected=["n0", "n1", "n2"]) as cluster:
        await cluster.converged(timeout=60)
        service, costs = Service(cluster), []
        service.node.services.register("web", port=80)
        await service.node.sharded("sharded").put("key", 0)
        for start, stop in (0, 1), (1, FACTOR):
            for add, size, _ in dimensions:
                await add(service, range(start * size, stop * size))
            costs.append(await service.measure())
        return costs


def check_growth(*names):
    dimensions = [DIMENSIONS[name] for name in names]
    growing = [label for dimension in dimensions for label in dimension.growing_results]
    usual, large = run(measure_both_sizes, dimensions, seed=1).value
    excessive = []
    for label in usual:
        may_grow = label in growing or label in WHOLE_STORE_OPERATIONS
        ratio = MAX_RATIO * FACTOR if may_grow else MAX_RATIO
        figures = zip(usual[label], large[label], NOISE, strict=True)
        if any(after > ratio * before + noise for before, after, noise in figures):
            excessive.append(f"{label}: from {usual[label]} to {large[label]}")
    assert not excessive, "\n".join(excessive)


@pytest.mark.long
@pytest.mark.parametrize("name", DIMENSIONS)
def test_costs_grow_no_faster_than_results(name):
    check_growth(name)


def test_costs_stay_flat_when_several_dimensions_grow_together():
    check_growth("entries", "deadlines", "watchers", "presence entries", "services")


def test_every_public_operation_is_measured():
    covered = {label.partition(":")[0] for label in OPERATIONS | WHOLE_STORE_OPERATIONS}
    covered.update(*map(str.split, NOT_MEASURED))
    assert {name for name in dir(Node) if not name.startswith("_")} <= covered
