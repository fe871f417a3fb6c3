"""Tests that kills, restores and forks neither strand nor duplicate bounded-counter rights."""

import pytest
import trio

from coterie import BlockingNode, Config
from coterie.sim.app import SimulatedCluster, run, system


@pytest.mark.parametrize("is_lent", [False, True])
def test_kill_right_after_a_start_strands_no_rights(monkeypatch, is_lent):
    monkeypatch.setattr(system, "FLUSH_SECONDS", 0.2)

    async def main():
        async with SimulatedCluster(2) as cluster:
            for name in cluster.names:
                await cluster[name].wait_ready(timeout=60)
                cluster[name].bounded("stock").increment(30)
                await cluster[name].sync(acks="all", timeout=10)
            if is_lent:
                await cluster.leave("n1")
            else:
                cluster.crash("n1")
            await cluster.restart("n1")
            await trio.sleep(0.02)
            cluster["n0"].bounded("stock").transfer(5, "n1")
            cluster.crash("n1")
            node = await cluster.restart("n1")
            await cluster.until(lambda: node.bounded("stock").rights == 35, 30)

    run(main, seed=1)


@pytest.mark.parametrize("only", [None, ["stock"]])
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("sold", "left"), [(0, 40), (10, 30), (50, 0)])
def test_later_backup_leaves_no_rights_beyond_the_value(tmp_path, sold, left, restarts, only):
    async def main():
        async with SimulatedCluster(1) as cluster:
            node = cluster["n0"]
            node.bounded("stock").increment(100)
            await node.backup(tmp_path / "earlier")
            if restarts:
                await cluster.leave("n0")
                node = await cluster.restart("n0")
                await node.wait_ready(timeout=60)
            node.bounded("stock").decrement(60)
            await node.backup(tmp_path / "later")
            cluster.crash("n0")
            node = await cluster.restart("n0", lose_disk=True)
            await node.wait_ready(timeout=60)
            await node.restore(tmp_path / "earlier", only=only, take_rights=True)
            stock = node.bounded("stock")
            stock.decrement(sold)
            for name in ("later", "later", "earlier"):
                await node.restore(tmp_path / name, only=only, take_rights=True)
                assert (stock.value, stock.rights) == (left, left)

    run(main, seed=1)


@pytest.mark.parametrize("takes_again", [False, True])
@pytest.mark.parametrize("restorer", ["n0", "n1"])
def test_later_backup_lowers_the_rights_from_any_member(tmp_path, restorer, takes_again):
    async def main():
        async with SimulatedCluster(1, seed=1) as lost:
            lost["n0"].bounded("stock").increment(100)
            await lost["n0"].backup(tmp_path / "earlier")
            lost["n0"].bounded("stock").decrement(60)
            await lost["n0"].backup(tmp_path / "later")
        async with SimulatedCluster(2, seed=2) as cluster:
            await cluster.converged(timeout=30)
            await cluster["n0"].restore(tmp_path / "earlier", take_rights=True)
            cluster["n0"].bounded("stock").decrement(10)
            await cluster.converged(timeout=30)
            await cluster[restorer].restore(tmp_path / "later", take_rights=takes_again)
            await cluster.converged(timeout=30)
            assert [cluster[name].bounded("stock").rights for name in cluster.names] == [30, 0]

    run(main, seed=1)


def test_takeover_includes_a_counter_whose_deadline_it_extends(tmp_path):
    async def main():
        async with SimulatedCluster(1, seed=1) as primary:
            node = primary["n0"]
            node.bounded("stock").increment(50)
            for name, ttl in [("earlier", 5), ("later", 900)]:
                node.expire("stock", ttl)
                await node.backup(tmp_path / name)
        async with SimulatedCluster(1, seed=2) as standby:
            node = standby["n0"]
            await node.restore(tmp_path / "earlier")
            await trio.sleep(6)
            assert not node.names()
            await node.restore(tmp_path / "later", take_rights=True)
            assert node.bounded("stock").rights == 50

    run(main, seed=1)


def test_next_worker_sells_the_rights_that_its_master_has_inherited():
    with BlockingNode(Config(name="master", bind="127.0.0.1:0")) as master:
        master._before_server_fork()
        join = [str(master.address)]
        config = Config(name="worker", bind="127.0.0.1:0", join=join, data_dir=":memory:")
        with BlockingNode(config) as worker:
            worker.bounded("stock").increment(100)
        with BlockingNode(config) as worker:
            worker.spend("stock", 100, timeout=30)
            assert worker.bounded("stock").value == 0
