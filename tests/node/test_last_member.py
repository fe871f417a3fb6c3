"""Tests that the last member without a disk warns of its data, whatever became of the others."""

import pytest
import trio

from coterie import BlockingNode, Config
from coterie.node.threaded.log_thread import log_thread
from coterie.sim.app import SimulatedCluster
from tests.marks import few
from tests.node.simulated import leave_together, logged, ready, simulated

SILENT, CERTAIN, UNCERTAIN = ([], []), (["ERROR"], []), ([], ["WARNING"])


def reports(caplog):
    return logged(caplog, "data.unheld"), logged(caplog, "data.unconfirmed")


async def write(cluster):
    await ready(cluster, *cluster.names)
    cluster["n0"].map("m")["key"] = 1
    await trio.sleep(3)


@pytest.mark.parametrize("seconds", few([0, 70, 660], 2))
@simulated
async def test_last_member_warns_after_a_silent_loss_of_the_other_host(caplog, seconds):
    async with SimulatedCluster(2, data_dir=None) as cluster:
        await write(cluster)
        cluster.partition(["n1"])
        cluster.crash("n1")
        await trio.sleep(seconds)
        await cluster.leave("n0")
        assert reports(caplog) == UNCERTAIN


@simulated
async def test_last_member_warns_although_it_has_not_noticed_a_kill(caplog):
    async with SimulatedCluster(2, data_dir=None) as cluster:
        await write(cluster)
        cluster.crash("n1")
        await cluster.leave("n0")
        assert reports(caplog) in (CERTAIN, UNCERTAIN)


@pytest.mark.parametrize("is_sharded", [False, True])
@simulated
async def test_members_that_leave_together_after_a_kill_report_the_loss(caplog, is_sharded):
    async with SimulatedCluster(3, data_dir=None) as cluster:
        await ready(cluster, *cluster.names)
        cluster.crash("n2")
        await trio.sleep(10)
        if is_sharded:
            await cluster["n0"].sharded("m").put("key", 1)
        else:
            cluster["n0"].map("m")["key"] = 1
        await trio.sleep(3)
        await leave_together(cluster, "n0", "n1")
        assert {*logged(caplog, "data.unheld")} == {"ERROR"}


@simulated
async def test_leaver_is_silent_if_another_member_stays_or_there_is_no_data(caplog):
    async with SimulatedCluster(3, data_dir=None) as cluster:
        await write(cluster)
        cluster.crash("n2")
        await cluster.leave("n1")
        cluster["n0"].drop("m")
        await cluster.leave("n0")
        assert reports(caplog) == SILENT


@pytest.mark.parametrize(
    ("seconds", "writes_again", "expected"),
    few([(10, False, SILENT), (10, True, CERTAIN), (660, False, SILENT), (660, True, CERTAIN)], 2),
)
@simulated
async def test_last_member_relies_on_the_disk_of_a_killed_member_only_for_older_writes(
    caplog, seconds, writes_again, expected
):
    async with SimulatedCluster(3) as cluster:
        await ready(cluster, *cluster.names)
        cluster._settings["data_dir"] = None
        for name in ("n0", "n1"):
            await cluster.leave(name)
            await cluster.restart(name, lose_disk=True)
        await write(cluster)
        cluster.crash("n2")
        await trio.sleep(5)
        if writes_again:
            cluster["n0"].map("m")["later"] = 2
        await trio.sleep(seconds)
        await cluster.leave("n1")
        await cluster.leave("n0")
        assert reports(caplog) == expected


@pytest.mark.parametrize("has_fixed_port", [False, True])
def test_only_the_node_of_a_unit_test_closes_without_an_error(caplog, port, has_fixed_port):
    with BlockingNode(Config(bind=f"127.0.0.1:{port * has_fixed_port}")) as node:
        node.map("m")["k"] = 1
    log_thread.flush(30)
    assert ("its data is lost" in caplog.text) == has_fixed_port
