"""Takes a terminal offline for three weeks, in virtual time. Run with: pytest examples/shop"""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import pytest
import trio
from terminal import Terminal

from coterie.crdt import InsufficientRights
from coterie.sim.app import SimulatedCluster
from coterie.sim.plugin import SimulatedClusters

NOON = datetime(2027, 1, 9, 12, tzinfo=UTC)


async def skip_days(cluster: SimulatedCluster, days: int) -> None:
    """Pause the nodes while the days pass, because every running day takes CPU time."""
    names = cluster.running
    for name in names:
        cluster.pause(name)
    await trio.sleep(days * 86400)
    for name in names:
        cluster.resume(name)
    await trio.sleep(900)


async def offline_for_weeks(cluster: SimulatedCluster) -> None:
    """Sell on both sides of a long outage, and check the merged result."""
    office, shop = Terminal(cluster["n0"]), Terminal(cluster["n2"])
    office.prices.update({"bread": 3, "cheese": 8})
    office.receive("bread", 5)
    shop.receive("bread", 2)
    await cluster.converged()

    # The shop closes in the evening, and opens without a network.
    await cluster.leave("n2")
    cluster.partition({"n0", "n1"}, {"n2"})
    shop = Terminal(await cluster.restart("n2"))
    await shop.sell("bread", NOON)
    await shop.sell("bread", NOON + timedelta(minutes=2))
    with pytest.raises(InsufficientRights):
        await shop.sell("bread", NOON + timedelta(minutes=3))
    shop.prices["cheese"] = 6
    assert shop.node.unsent_writes() >= 3

    # The office sells its own bread, and later recalls the cheese.
    await office.sell("bread", NOON + timedelta(minutes=1))
    await trio.sleep(60)
    del office.prices["cheese"]
    await skip_days(cluster, 21)

    cluster.heal()
    await cluster.converged(timeout=600)
    for terminal in (office, shop):
        assert terminal.prices.value == {"bread": 3}
        assert terminal.node.bounded("stock/bread").value == 4
        assert [sale["terminal"] for sale in terminal.sales_on(NOON.date())] == ["n2", "n0", "n2"]
    await cluster.until(lambda: shop.node.unsent_writes() == 0, timeout=30)


def test_a_terminal_sells_offline_and_loses_nothing(simulated_cluster: SimulatedClusters) -> None:
    """No bread is sold twice, every sale is in the log, and the recall holds."""
    simulated_cluster(offline_for_weeks, limit=timedelta(days=22), keep_rights=True)
