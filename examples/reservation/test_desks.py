"""Tests the desks under a partition, in virtual time. Run with: pytest examples/reservation

coterie provides the `simulated_cluster` fixture. The same scenario runs against both kinds of desk,
and the naive desk is expected to fail. To try other patterns of packet loss, add --sim-seed 0:100.
"""

from collections.abc import Awaitable, Callable

import pytest
import trio
from desks import SHARE, CarefulDesk, NaiveDesk

from coterie.sim import Faults
from coterie.sim.app import SimulatedCluster
from coterie.sim.plugin import SimulatedClusters

CUSTOMERS = 10
"""Customers per desk: more than one desk's share of the seats, but fewer than the hall holds."""


def rush(kind: type[NaiveDesk | CarefulDesk]) -> Callable[[SimulatedCluster], Awaitable[int]]:
    """Build a scenario that sells at every desk while n0 is isolated and returns the seats sold."""

    async def scenario(cluster: SimulatedCluster) -> int:
        desks = [kind(cluster[name]) for name in cluster.names]
        for desk in desks:
            desk.open()
        await cluster.converged(timeout=30)
        cluster.partition({"n0"}, {"n1", "n2"})
        sold = 0
        for _ in range(CUSTOMERS):
            for desk in desks:
                sold += await desk.sell()
            await trio.sleep(0.5)
        cluster.heal()
        await cluster.converged(timeout=60)
        seats = SHARE * len(desks)
        assert sold <= seats, f"sold {sold} of {seats} seats"
        return sold

    return scenario


def test_a_naive_desk_sells_seats_twice(simulated_cluster: SimulatedClusters) -> None:
    """Each side of the partition sells the whole hall, plus one seat per lost datagram."""
    with pytest.raises(AssertionError, match=r"sold 2[2-4] of 12 seats"):
        simulated_cluster(rush(NaiveDesk), faults=Faults(loss=0.05))


def test_a_careful_desk_sells_every_seat_once(simulated_cluster: SimulatedClusters) -> None:
    """The rights are divided among the desks, so no seat is sold twice or left unsold."""
    assert simulated_cluster(rush(CarefulDesk), faults=Faults(loss=0.05)).value == 12
