"""A node that has resumed from a snapshot confirms no write that may have reused a dot."""

from contextlib import asynccontextmanager

import pytest
import trio

from coterie.gossip.replication.rewinds import QUARANTINE_NS
from coterie.node import Node, NodeError, internal_api
from coterie.node.logs.events import event_of
from coterie.node.threaded.promotion import Promotion
from coterie.sim.app import SimulatedCluster, run
from tests.node.rewinds import FORGOTTEN_WRITES, announce_forgotten_writes, plant_forgotten_writes
from tests.node.trio_nodes import config

AFTER_QUARANTINE_SECONDS = QUARANTINE_NS / 1e9 + 1


@asynccontextmanager
async def restored_node(**options):
    """Yield a cluster, and its node n0, whose forgotten writes only n1 has."""
    async with SimulatedCluster(3, **options) as cluster:
        node = cluster["n0"]
        await cluster.converged(60)
        node.map("m")["before"] = 1
        await node.sync(acks="all", timeout=30)
        await cluster.converged(60)
        plant_forgotten_writes(node, cluster["n1"])
        yield cluster, node


async def until_recovered(cluster, node):
    await cluster.until(lambda: len(node.map("forgotten")) >= FORGOTTEN_WRITES - 1, 60)
    await trio.sleep(AFTER_QUARANTINE_SECONDS)


async def sync_fails(node, acks):
    with pytest.raises(NodeError, match="snapshot of its virtual machine"):
        await node.sync(acks=acks, timeout=30)


def test_every_sync_in_progress_at_the_detection_fails(caplog):
    async def main():
        async with restored_node() as (_, node), trio.open_nursery() as nursery:
            node.map("m")["reused"] = 1
            # The cluster is too small for 4, so that call is still waiting at the detection.
            for acks in (3, 3, "all", 4):
                nursery.start_soon(sync_fails, node, acks)

    run(main, seed=1)
    errors = [record for record in caplog.records if record.levelname == "ERROR"]
    assert [event_of(record)[0] for record in errors] == ["data.rewound"]


def test_call_that_begins_just_after_another_call_has_failed_fails_too():
    async def main():
        async with restored_node() as (cluster, node):
            node.map("m")["reused"] = 1
            await cluster.until(lambda: len(node.map("forgotten")) > 0, 60)
            await sync_fails(node, 1)
            await sync_fails(node, 1)

    run(main, seed=1)


@pytest.mark.parametrize("acks", [1, 3])
def test_late_calls_fail_once_and_sync_then_works_without_a_new_write(acks):
    async def main():
        async with restored_node() as (cluster, node):
            node.map("m")["reused"] = 1
            await until_recovered(cluster, node)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(sync_fails, node, acks)
                nursery.start_soon(sync_fails, node, 4)
            await node.sync(acks=acks, timeout=30)
            node.map("m")["new"] = 1
            await node.sync(acks=3, timeout=30)
            assert "new" in cluster["n1"].map("m")

    run(main, seed=1)


def test_sync_works_again_if_the_holder_of_the_forgotten_writes_is_gone():
    async def main():
        async with restored_node() as (cluster, node):
            cluster.link("n1", "n2", loss=1.0)
            node.map("m")["reused"] = 1
            await sync_fails(node, 3)
            cluster.crash("n1")
            await trio.sleep(30)
            assert len(node.map("forgotten")) == 0
            await node.sync(acks=2, timeout=30)
            node.map("m")["new"] = 1
            await node.sync(acks=2, timeout=30)
            assert "new" in cluster["n2"].map("m")

    run(main, seed=1)


def test_wait_for_particular_writes_fails_only_if_they_may_have_reused_a_dot():
    async def write_and_wait(node, key):
        before = internal_api.latest_local_dot(node)
        node.map("m")[key] = 1
        await internal_api.wait_for_acks(node, internal_api.local_writes_since(node, before), 30)

    async def main():
        async with restored_node() as (cluster, node):
            with pytest.raises(NodeError, match="snapshot of its virtual machine"):
                await write_and_wait(node, "reused")
            await until_recovered(cluster, node)
            await write_and_wait(node, "new")

    run(main, seed=1)


async def test_leave_of_a_restored_worker_delivers_its_writes():
    async with Node(config("parent")) as parent:
        worker = Node(config("worker", join=[str(parent.address)], observer=True))
        async with worker:
            await worker.wait_ready(timeout=30)
            worker.map("m")["last"] = 1
            announce_forgotten_writes(worker)
            await Promotion(internal_api.runtime_of(worker), worker.config).deliver_writes()
            assert "last" in parent.map("m")
