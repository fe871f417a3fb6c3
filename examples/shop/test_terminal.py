"""Takes a terminal offline for three weeks, in virtual time. Run with: pytest examples/shop"""

from datetime import UTC, datetime, timedelta

import pytest
import trio
from terminal import Office, Terminal

from coterie.crdt import InsufficientRights
from coterie.sim.app import SimulatedCluster
from coterie.sim.plugin import SimulatedClusters

NOON = datetime(2027, 1, 9, 12, tzinfo=UTC)


async def offline_for_weeks(cluster: SimulatedCluster) -> None:
    """Sell on both sides of a long outage, and check the merged result."""
    office, kiosk = Office(cluster["n0"]), Terminal(cluster["n1"])
    office.prices.update({"bread": 3, "cheese": 8})
    kiosk.receive("bread", 5)
    await cluster.converged()

    # The office supplies the shop while it is closed.
    await cluster.leave("n2")
    await office.supply("n2", "bread", 2)
    await cluster.restart("n2")
    await cluster.converged()
    assert office.stock("bread") == {"n1": 5, "n2": 2}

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

    # The kiosk sells its own bread, and the office later recalls the cheese.
    await kiosk.sell("bread", NOON + timedelta(minutes=1))
    await trio.sleep(60)
    del office.prices["cheese"]
    await cluster.fast_forward(timedelta(days=21))

    cluster.heal()
    await cluster.converged(timeout=600)
    assert office.stock("bread") == {"n1": 4}
    for terminal in (kiosk, shop):
        assert terminal.prices.value == {"bread": 3}
        assert terminal.node.bounded("stock/bread").value == 4
        assert [sale["terminal"] for sale in terminal.sales_on(NOON.date())] == ["n2", "n1", "n2"]
    await cluster.until(lambda: shop.node.unsent_writes() == 0, timeout=30)


def test_a_terminal_sells_offline_and_loses_nothing(simulated_cluster: SimulatedClusters) -> None:
    """No bread is sold twice, every sale is in the log, and the recall holds."""
    terminals = {name: {"keep_rights": True} for name in ("n1", "n2")}
    simulated_cluster(offline_for_weeks, per_node=terminals)
