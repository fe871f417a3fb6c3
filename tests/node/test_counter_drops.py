"""A drop, an erasure or a restore of a counter is whole, or is refused before anything changes."""

from contextlib import nullcontext

import pytest
import trio

from coterie.crdt import CrdtError, GCounter, Store
from coterie.crdt.core.clock import HybridClock
from coterie.crdt.core.context import MAX_COUNTER
from coterie.crdt.core.fragment import dot_of
from coterie.gossip.expiry.cutoffs import Cutoff, decode_cutoffs
from coterie.gossip.expiry.deadlines import Deadlines
from coterie.node import BackupError, internal_api
from coterie.sim.app import SimulatedCluster
from tests.node.simulated import simulated
from tests.node.stock import stock_up, try_spend


async def share(cluster, name="stock"):
    await cluster.converged()
    cluster["n0"].bounded(name).increment(20)
    cluster["n0"].bounded(name).transfer(10, "n1")
    await cluster.converged()


def values(cluster, name="stock"):
    return {cluster[each].bounded(name).value for each in cluster.running}


@simulated
async def test_restock_in_the_batch_of_a_drop_survives():
    async with SimulatedCluster(2) as cluster:
        for name in "abcde":
            await share(cluster, name)
        with cluster["n0"].batch():
            for name in "abcde":
                cluster["n0"].drop(name)
                cluster["n0"].bounded(name).increment(50)
        await trio.sleep(30)
        assert [values(cluster, name) for name in "abcde"] == [{50}] * 5


@simulated
async def test_restock_in_a_batch_survives_the_earlier_drop_of_another_member():
    async with SimulatedCluster(2) as cluster:
        await share(cluster)
        cluster["n0"].drop("stock")
        await trio.sleep(1)
        with cluster["n1"].batch():
            # The commit keeps only the last of these writes, and renumbers the restock.
            for number in range(10):
                cluster["n1"].map("orders")["latest"] = number
            cluster["n1"].bounded("stock").increment(50)
        await trio.sleep(30)
        assert values(cluster) == {50}


@pytest.mark.parametrize("action", ["nothing", "increment", "batch"])
@simulated
async def test_member_that_left_during_a_drop_does_not_repeat_it(action):
    async with SimulatedCluster(4) as cluster:
        await share(cluster)
        cluster["n0"].drop("stock")
        await trio.sleep(0.05)
        await cluster.leave("n3")
        await trio.sleep(60)
        assert not Deadlines(internal_api.peer(cluster["n0"]).store).cutoffs("stock")
        cluster["n1"].bounded("stock").increment(50)
        cluster["n1"].bounded("stock").decrement(8)

        cluster.partition({"n3"})
        returning = await cluster.restart("n3")
        deadlines = Deadlines(internal_api.peer(returning).store)
        assert deadlines.may_have_stale_drop("stock")
        added = 0 if action == "nothing" else 100
        for _ in range(added):
            with returning.batch() if action == "batch" else nullcontext():
                returning.bounded("stock").increment()
        await trio.sleep(120)
        assert len(deadlines.leaves("stock")[1]) <= 3
        cluster.heal()
        await cluster.converged(120)
        await trio.sleep(60)
        assert values(cluster) == {42 + added}
        assert not deadlines.cutoffs("stock")


def test_batch_beside_a_stale_drop_keeps_its_own_drop_open():
    store = Store("new", HybridClock(lambda: 10**18))
    deadlines = Deadlines(store)

    def drop(deadlines, replica, time):
        held = {"other": MAX_COUNTER, replica: 1}
        cutoff = Cutoff((time, replica, 2, time), held, is_confirmed=True, is_final=True)
        deadlines.add_cutoff("stock", cutoff)
        return cutoff

    earlier = Store("old", HybridClock(lambda: 10**18))
    drop(Deadlines(earlier), "old", 1)
    store.join(earlier.state()._replace(complete=False))
    assert deadlines.may_have_stale_drop("stock")
    with store.batch():
        own = drop(deadlines, "new", 2)
        deadlines.add_cutoff("stock", own._replace(resumed={"new": 3}))

    writes = {dot_of(write)[0]: write for write in deadlines.leaves("stock")[1]}
    assert sorted(writes) == ["new", "old"]
    (cutoff,) = decode_cutoffs((writes["new"],)).values()
    assert (cutoff.time, cutoff.is_open, cutoff.resumed) == (2, True, {"new": 3})


@pytest.mark.parametrize("absence", ["cut off", "killed", "stopped keeper"])
@simulated
async def test_shared_counter_is_neither_dropped_nor_erased_while_a_member_is_absent(absence):
    async with SimulatedCluster(3, keep_rights=absence == "stopped keeper") as cluster:
        await share(cluster)
        cluster["n0"].bounded("private").increment(5)
        if absence == "cut off":
            cluster.partition({"n2"})
        elif absence == "killed":
            cluster.crash("n2")
        else:
            await cluster.leave("n2")
        await trio.sleep(10)
        with pytest.raises(CrdtError, match="while n2 cannot be reached"):
            cluster["n0"].drop("stock")
        with pytest.raises(CrdtError, match="while n2 cannot be reached"):
            await cluster["n0"].erase("sto", prefix=True)
        cluster["n0"].drop("private")
        assert cluster["n0"].names() == {"stock": "bounded"}
        cluster["n0"].force_leave("n2", disk_gone=True)
        cluster["n0"].drop("stock")


@simulated
async def test_member_that_has_left_with_nothing_unsent_blocks_no_drop():
    async with SimulatedCluster(3) as cluster:
        await share(cluster)
        await cluster.leave("n1")
        cluster["n0"].drop("stock")
        await trio.sleep(5)
        assert values(cluster) == {0}


@simulated
async def test_member_that_restarts_offline_after_everybody_has_left_drops_nothing():
    async with SimulatedCluster(2) as cluster:
        await share(cluster)
        for name in cluster.names:
            await cluster.leave(name)
        cluster.partition({"n1"})
        node = await cluster.restart("n1")
        await trio.sleep(60)
        with pytest.raises(CrdtError, match="while n0 cannot be reached"):
            node.drop("stock")


@simulated
async def test_cut_off_observer_blocks_a_drop():
    async with SimulatedCluster(3, observers=["n2"]) as cluster:
        await share(cluster)
        cluster.partition({"n2"})
        await trio.sleep(60)
        with pytest.raises(CrdtError, match="while n2 cannot be reached"):
            cluster["n0"].drop("stock")


@simulated
async def test_erasure_after_a_drop_revives_no_stock_of_a_cut_off_holder():
    async with SimulatedCluster(3) as cluster:
        cluster["n2"].bounded("stock").increment(100)
        await cluster.converged()
        cluster.partition({"n2"})
        cluster["n0"].drop("stock")
        cluster["n2"].bounded("stock").decrement()
        with pytest.raises(CrdtError, match="cannot erase"):
            await cluster["n0"].erase("stock")
        cluster.heal()
        await trio.sleep(60)
        assert values(cluster) == {0}
        assert (await cluster["n0"].erase("stock")).complete


@pytest.mark.parametrize("option", ["overwrite", "rollback"])
@pytest.mark.parametrize("name", ["stock", "odometer"])
@simulated
async def test_restore_that_falls_short_changes_nothing_without_a_report(tmp_path, name, option):
    async with SimulatedCluster(2) as cluster:
        node = cluster["n0"]
        await share(cluster)
        node.open_value("odometer", GCounter).increment(1)
        node.map("prices")["tea"] = 3
        await node.backup(tmp_path / "backup")
        await node.spend("stock", 5)
        node.open_value("odometer", GCounter).increment(1)
        node.map("prices")["tea"] = 0
        options = {"only": [name, "prices"], option: True}
        with pytest.raises(BackupError, match=f"nothing was changed.*in '{name}'"):
            await node.restore(tmp_path / "backup", **options)
        assert node.map("prices")["tea"] == 0
        report = await node.restore(tmp_path / "backup", report=True, **options)
        assert (node.map("prices")["tea"], len(report.problems)) == (3, 1)


@pytest.mark.parametrize("outage", [0, 20])
@pytest.mark.parametrize("option", ["overwrite", "rollback"])
@simulated
async def test_even_split_is_no_majority_for_adjusting_a_counter(tmp_path, option, outage):
    async with SimulatedCluster(2) as cluster:
        cluster["n0"].counter("visits").increment(10)
        await cluster["n0"].backup(tmp_path / "backup")
        cluster["n0"].counter("visits").increment(500)
        await cluster.converged()
        cluster.partition({"n1"})
        await trio.sleep(outage)
        for name in cluster.names:
            with pytest.raises(BackupError, match="cannot reach a majority"):
                await cluster[name].restore(tmp_path / "backup", only=["visits"], **{option: True})


@simulated
async def test_rollback_wins_against_an_older_put_of_an_absent_member(tmp_path):
    async with SimulatedCluster(3) as cluster:
        cluster["n0"].map("prices")["tea"] = 3
        await cluster.converged()
        await cluster["n0"].backup(tmp_path / "backup")
        cluster.partition({"n2"})
        for name in ("n2", "n0"):
            cluster[name].map("prices")["junk"] = name
            await trio.sleep(10)
        await cluster["n0"].restore(tmp_path / "backup", only=["prices"], rollback=True)
        cluster.heal()
        await cluster.converged()
        assert cluster["n2"].map("prices") == {"tea": 3}


@simulated
async def test_rollback_revives_no_expired_entry(tmp_path):
    async with SimulatedCluster(2) as cluster:
        node = cluster["n0"]
        node.map("cart")["tea"] = 1
        await node.backup(tmp_path / "backup")
        node.map("cart")["milk"] = 2
        node.expire("cart", 5)
        await trio.sleep(5.01)
        await node.restore(tmp_path / "backup", only=["cart"], rollback=True)
        await trio.sleep(30)
        assert cluster["n1"].map("cart") == node.map("cart") == {"tea": 1}


@simulated
async def test_rollback_removes_a_later_stock_although_its_holder_is_selling(tmp_path):
    async with SimulatedCluster(3) as cluster:
        await cluster["n0"].backup(tmp_path / "backup")
        cluster["n1"].bounded("stock").increment(100)
        await cluster.converged()
        cluster.pause("n1")
        cluster["n1"].bounded("stock").decrement()
        await cluster["n0"].restore(tmp_path / "backup", only=["stock"], rollback=True)
        cluster.resume("n1")
        await trio.sleep(30)
        assert values(cluster) == {0}


@simulated
async def test_undelete_charges_no_old_sale_to_a_new_stock(tmp_path):
    async with SimulatedCluster(2) as cluster:
        await share(cluster)
        await cluster["n1"].spend("stock", 8)
        await cluster.converged()
        await cluster["n0"].backup(tmp_path / "backup")
        cluster["n0"].drop("stock")
        cluster["n0"].bounded("stock").increment(50)
        await trio.sleep(60)
        with pytest.raises(BackupError, match="used again after its drop"):
            await cluster["n0"].restore(tmp_path / "backup", undelete=True)
        await cluster.converged()
        assert values(cluster) == {50}


@pytest.mark.parametrize("restarts", [False, True])
@simulated
async def test_drop_wins_against_a_holder_that_is_cut_off(restarts):
    async with SimulatedCluster(3) as cluster:
        await stock_up(cluster, "n2", 100)
        cluster.partition({"n2"})
        cluster["n0"].drop("stock")
        cluster["n0"].bounded("stock").increment(5)
        if restarts:
            cluster.crash("n2")
            await (await cluster.restart("n2")).wait_ready()
            await trio.sleep(5)
        cluster["n2"].bounded("stock").decrement()
        cluster.heal()
        await cluster.converged()
        cluster["n2"].bounded("stock").increment(2)
        await trio.sleep(60)
        assert [cluster[name].bounded("stock").rights for name in cluster.names] == [5, 0, 2]
        assert not internal_api.peer(cluster["n1"]).store.timed_names


@simulated
async def test_drop_does_not_free_the_sales_from_a_stock_that_it_has_not_seen():
    async with SimulatedCluster(3) as cluster:
        await stock_up(cluster, "n2", 1)
        cluster.partition({"n0"})
        cluster["n0"].drop("stock")
        cluster["n1"].bounded("stock").increment(100)
        await trio.sleep(1)
        assert await try_spend(cluster["n2"], 101) == 101
        cluster.heal()
        await trio.sleep(30)
        assert [cluster[name].bounded("stock").rights for name in cluster.names] == [0, 0, 0]


@simulated
async def test_dropped_gcounter_keeps_only_the_counts_of_new_writers():
    async with SimulatedCluster(3) as cluster:
        cluster["n1"].open_value("g", GCounter).increment(100)
        await cluster.converged()
        cluster["n0"].drop("g")
        cluster["n1"].open_value("g", GCounter).increment(1)
        cluster["n2"].open_value("g", GCounter).increment(10)
        await trio.sleep(1)
        cluster["n1"].open_value("g", GCounter).increment(2)
        await trio.sleep(60)
        assert {cluster[name].open_value("g", GCounter).value for name in cluster.names} == {12}


@simulated
async def test_backup_from_the_middle_of_a_drop_leaves_a_later_stock_alone(tmp_path):
    async with SimulatedCluster(2) as cluster:
        await stock_up(cluster, "n1", 100)
        cluster["n0"].drop("stock")
        await cluster["n0"].backup(tmp_path / "backup")
        await trio.sleep(60)
        await stock_up(cluster, "n1", 7)
        await cluster["n0"].restore(tmp_path / "backup")
        await trio.sleep(60)
        assert cluster["n1"].bounded("stock").rights == 7


@simulated
async def test_member_without_data_restocks_while_an_absence_delays_the_end_of_a_drop():
    """The member that closes the cutoff must stop hiding the writes of other members."""
    async with SimulatedCluster(3) as cluster:
        await share(cluster)
        cluster["n0"].drop("stock")
        deadlines = Deadlines(internal_api.peer(cluster["n0"]).store)
        while any(cutoff.is_open for cutoff in deadlines.cutoffs("stock").values()):  # noqa: ASYNC110
            await trio.sleep(0.0001)
        cluster.crash("n1")
        cluster.crash("n2")
        # This process writes before it has heard of the drop, and so leaves the cutoff unchanged.
        cluster.partition({"n1"})
        (await cluster.restart("n1", lose_disk=True)).bounded("stock").increment(7)
        cluster.heal()
        await trio.sleep(20)
        assert values(cluster) == {7}
