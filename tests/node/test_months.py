"""A month in the life of a cluster, with the default settings."""

import pytest
import trio

from tests.node.long_absences import simulate

DAY = 86_400

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("how", ["crash", pytest.param("leave", marks=pytest.mark.long)])
def test_absence_of_a_month_with_many_deletes_revives_and_loses_nothing(how):
    async def scenario(cluster):
        office = cluster["n0"]
        orders = office.map("orders")
        keys = [f"{number:05}" for number in range(12_000)]
        orders.update(dict.fromkeys(keys, "open"))
        await cluster.converged(timeout=120)
        cluster.partition({"n2"})
        cluster["n2"].map("orders").update({"unsent": "open", keys[-1]: "edited"})
        await cluster["n2"].sync()
        await cluster.leave("n2") if how == "leave" else cluster.crash("n2")
        for day in range(30):
            await cluster.fast_forward(DAY)
            for key in keys[day * 400 : (day + 1) * 400]:
                del orders[key]
        await trio.sleep(60)
        cluster.heal()
        await cluster.restart("n2")
        await cluster.converged(timeout=600)
        for name in cluster.names:
            assert cluster[name].map("orders").value == {"unsent": "open"}

    simulate(scenario)


def test_month_of_churn_keeps_counts_exact_and_leaves_no_garbage():
    async def scenario(cluster):
        for day in range(30):
            name = cluster.names[day % 3]
            node = cluster[name]
            node.counter("visits").increment()
            node.map("sessions").put(str(day), name, ttl=2.5 * DAY)
            node.map("flags")[str(day)] = 1
            del node.map("flags")[str(day)]
            await cluster.leave(name)
            await cluster.restart(name, lose_disk=day % 2 == 1)
            await cluster.fast_forward(DAY)
        await cluster.converged()
        for name in cluster.names:
            node = cluster[name]
            assert node.counter("visits").value == 30
            assert list(node.map("sessions")) == ["28", "29"]
            assert node.map("sessions").residue == 0
            assert node.map("flags").residue <= 30
            assert [member.state for member in node.members()] == ["alive"] * 3

    simulate(scenario)
