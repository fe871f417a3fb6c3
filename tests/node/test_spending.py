"""Tests rights on demand with whole nodes."""

import asyncio
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from random import Random

import pytest
import trio

from coterie.crdt import CrdtError
from coterie.node import AsyncioNode, BlockingNode, Config, internal_api
from coterie.sim import Faults
from coterie.sim.app import SimulatedCluster, run
from tests.node.simulated import simulated
from tests.node.stock import stock_up, try_spend


@simulated
async def test_reserve_grows_with_the_sales_of_the_requester():
    async with SimulatedCluster(3) as cluster:
        await stock_up(cluster, "n0", 90)
        reserves = []
        for n in (1, 1, 4, 30):
            await cluster["n1"].spend("stock", n)
            reserves.append(cluster["n1"].bounded("stock").rights)
        assert reserves == [0, 1, 2, 6]


@simulated
async def test_sale_asks_twelve_distant_holders_together():
    async with SimulatedCluster(13, profile="wan", faults=Faults(delay=0.15)) as cluster:
        for name in cluster.names[1:]:
            cluster[name].bounded("stock").increment(5)
        await cluster.converged()
        began = trio.current_time()
        await cluster["n0"].spend("stock", 60)
        assert trio.current_time() < began + 1


@simulated
async def test_sale_takes_from_a_keeper_only_what_the_others_lack():
    async with SimulatedCluster(3, per_node={"n2": {"keep_rights": True}}) as cluster:
        await stock_up(cluster, "n1", 10)
        await stock_up(cluster, "n2", 100)
        for n in (8, 5):
            await cluster["n0"].spend("stock", n)
        await cluster.converged()
        assert cluster["n0"].bounded("stock").shares() == {"n2": 97}


@simulated
async def test_sale_waits_for_a_holder_that_pauses_and_asks_it_once():
    async with SimulatedCluster(2) as cluster:
        await stock_up(cluster, "n0", 100)
        cluster.pause("n0")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster["n1"].spend, "stock", 10)
            await trio.sleep(1.2)
            cluster.resume("n0")
        await cluster.converged()
        assert cluster["n0"].bounded("stock").shares() == {"n0": 90}


@pytest.mark.parametrize("data_dir", [{}, {"data_dir": ":memory:"}], ids=["disk", "no disk"])
@simulated
async def test_returned_sale_survives_a_kill_of_everybody(data_dir):
    async with SimulatedCluster(2, per_node={"n1": data_dir}) as cluster:
        await stock_up(cluster, "n1", 10)
        await trio.sleep(5)
        await cluster["n1"].spend("stock", 4)
        cluster.crash("n0")
        cluster.crash("n1")
        node = await cluster.restart("n0" if data_dir else "n1")
        assert node.bounded("stock").value == 6


@pytest.mark.parametrize("other", [{"keep_rights": True}, {"data_dir": ":memory:"}])
@simulated
async def test_stopping_member_lends_to_no_keeper_and_no_member_without_a_disk(other):
    async with SimulatedCluster(2, per_node={"n1": other}) as cluster:
        await stock_up(cluster, "n0", 10)
        await cluster.leave("n0")
        await trio.sleep(5)
        assert cluster["n1"].bounded("stock").shares() == {"n0": 10}


@simulated
async def test_member_without_a_disk_leaves_its_rights_to_a_keeper_only_as_the_last_resort():
    settings = {name: {"data_dir": ":memory:"} for name in ("n1", "n2")}
    async with SimulatedCluster(3, per_node=settings | {"n0": {"keep_rights": True}}) as cluster:
        await stock_up(cluster, "n2", 10)
        for leaver, heir in (("n2", "n1"), ("n1", "n0")):
            await cluster.leave(leaver)
            await trio.sleep(5)
            assert cluster["n0"].bounded("stock").shares() == {heir: 10}


@simulated
async def test_stopped_keeper_receives_its_first_stock():
    async with SimulatedCluster(3, per_node={"n2": {"keep_rights": True}}) as cluster:
        await cluster.converged()
        await cluster.leave("n2")
        await cluster.leave("n1")
        stock = cluster["n0"].bounded("stock")
        stock.increment(10)
        stock.transfer(7, "n2")
        with pytest.raises(CrdtError, match="no running member is named 'n1'"):
            stock.transfer(1, "n1")
        assert stock.shares() == {"n0": 3, "n2": 7}
        till = await cluster.restart("n2")
        await cluster.until(lambda: till.bounded("stock").rights == 7, 30)


@simulated
async def test_keeper_with_a_new_disk_is_told_apart_from_its_old_disk():
    async with SimulatedCluster(2, per_node={"n1": {"keep_rights": True}}) as cluster:
        await stock_up(cluster, "n1", 10)
        await stock_up(cluster, "n0", 90)
        cluster.crash("n1")
        await trio.sleep(30)
        await (await cluster.restart("n1", lose_disk=True)).wait_ready()
        await cluster.converged()
        await cluster.leave("n1")
        stock = cluster["n0"].bounded("stock")
        stock.transfer(20, "n1")
        assert (stock.shares()["n1"], sum(stock.shares().values())) == (20, 100)
        cluster["n0"].force_leave("n1", disk_gone=True)
        await trio.sleep(30)
        assert stock.shares() == {"n0": 80, "n1": 20}


@simulated
async def test_restarted_keeper_sells_its_own_stock_after_its_link_has_dropped():
    settings = {"profile": "wan", "per_node": {"n1": {"keep_rights": True}}}
    faults = Faults(delay=0.04, bandwidth=100_000)
    async with SimulatedCluster(2, faults=faults, **settings) as cluster:
        await stock_up(cluster, "n1", 20)
        await trio.sleep(10)
        cluster.crash("n1")
        random = Random(1)
        cluster["n0"].map("prices").update({f"{n}": random.randbytes(200) for n in range(2000)})
        await trio.sleep(300)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(cluster.restart, "n1")
            await trio.sleep(0.5)
            cluster.partition({"n1"})
        await cluster.until(lambda: cluster["n1"].bounded("stock").rights == 20, 20)


def test_asyncio_timeout_hides_no_sale(tmp_path):
    async def main():
        sold = 0
        async with AsyncioNode(Config(bind="127.0.0.1:0", data_dir=tmp_path)) as node:
            node.bounded("stock").increment(100)
            for number in range(100):
                with suppress(TimeoutError):
                    await asyncio.wait_for(node.spend("stock"), number / 50_000)
                    sold += 1
            assert node.bounded("stock").value == 100 - sold

    asyncio.run(main())


@simulated
async def test_only_adding_stock_needs_a_choice_of_storage():
    async with SimulatedCluster(2, per_node={"n1": {"data_dir": None}}) as cluster:
        with pytest.raises(CrdtError, match="set data_dir"):
            cluster["n1"].bounded("stock").increment(5)
        await stock_up(cluster, "n0", 3)
        await cluster["n1"].spend("stock", 2)
        assert cluster["n1"].bounded("stock").value == 1


@pytest.mark.parametrize("copy", [replace, deepcopy])
def test_choice_of_memory_survives_a_copy_of_the_settings(copy):
    with BlockingNode(copy(Config(bind="127.0.0.1:0", data_dir=":memory:"))) as node:
        node.bounded("stock").increment(5)
        assert node.bounded("stock").rights == 5


@simulated
async def test_sale_collects_the_rights_of_several_members():
    async with SimulatedCluster(4) as cluster:
        for name in cluster.names:
            await stock_up(cluster, name, 5)
        began = trio.current_time()
        assert await try_spend(cluster["n0"], 21) == 0
        assert trio.current_time() == began
        assert await try_spend(cluster["n0"], 20) == 20


@simulated
async def test_waiting_callers_share_their_requests():
    async with SimulatedCluster(2, faults=Faults(delay=0.05), observers=["n1"]) as cluster:
        await stock_up(cluster, "n0", 1000)
        async with trio.open_nursery() as nursery:
            for _ in range(400):
                nursery.start_soon(cluster["n1"].spend, "stock")
        assert cluster["n1"].bounded("stock").value == 600


@pytest.mark.parametrize("n", [1, 2])
@simulated
async def test_two_buyers_of_the_last_items_do_not_pass_them_around(n):
    async with SimulatedCluster(3, faults=Faults(delay=0.02)) as cluster:
        for name in ["n2"] if n == 1 else ["n0", "n1"]:
            await stock_up(cluster, name, 1)
        sold = []

        async def buy(name):
            sold.append(await try_spend(cluster[name], n))

        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(buy, "n0")
            nursery.start_soon(buy, "n1")
        assert sorted(sold) == [0, n]
        assert trio.current_time() < began + 0.5


@pytest.mark.parametrize("reason", ["stalled disk", "partition", "old release"])
@simulated
async def test_member_that_must_not_give_keeps_its_rights(reason, monkeypatch):
    async with SimulatedCluster(2) as cluster:
        await stock_up(cluster, "n0", 10)
        donor = internal_api.peer(cluster["n0"]).components
        if reason == "partition":
            cluster.partition({"n0"})
        elif reason == "old release":
            donor.messaging.queries.protocol_handlers.clear()
        elif reason == "stalled disk":
            monkeypatch.setattr(donor.persistence, "when_durable", lambda *_: None)
        assert await try_spend(cluster["n1"]) == 0
        assert cluster["n0"].bounded("stock").rights == 10
        monkeypatch.undo()


@pytest.mark.parametrize("seed", range(6))
def test_stock_is_sold_exactly_once_despite_partitions_and_kills(seed):
    random = Random(seed)
    sold = 0

    async def sell(node):
        nonlocal sold
        while True:
            amount = await try_spend(node, random.choice([1, 1, 3]))
            sold += amount
            await trio.sleep(random.expovariate(2))

    async def main():
        async with SimulatedCluster(4, faults=Faults(loss=0.03), program=sell) as cluster:
            cluster["n0"].bounded("stock").increment(150)
            await cluster["n0"].sync(acks=1, timeout=None)
            for _ in range(8):
                name = random.choice(cluster.names)
                cluster.partition(random.sample(cluster.names, random.randint(1, 2)))
                await trio.sleep(random.uniform(0, 2))
                cluster.crash(name)
                await cluster.restart(name)
                await trio.sleep(random.uniform(0, 2))
                cluster.heal()
                await trio.sleep(random.uniform(0, 2))
            await cluster.until(lambda: not cluster["n0"].bounded("stock").value, 120)
            await trio.sleep(10)
            assert not any(cluster[name].bounded("stock").rights for name in cluster.names)

    run(main, seed=seed)
    # A kill can come between the commit of a sale and its confirmation.
    assert 150 - 3 * 8 <= sold <= 150
