"""`fast_forward` has the results of a sleep, and costs little while nothing happens."""

import asyncio
from datetime import timedelta

import pytest
import trio

from coterie.sim.app import SimulatedCluster, run
from tests.node.simulated import simulated

DAY = 86_400


@pytest.mark.slow
def test_results_equal_those_of_a_sleep():
    async def scenario(is_fast):
        seen = []

        async def watch(node):
            async for _ in node.watch():
                state = node.map("m").value, node.names()
                seen.append((round(trio.current_time()), state))

        async def work(node):
            async for job in node.work("todo", timeout=130, attempts=2):
                seen.append((round(trio.current_time()), job.attempt))  # noqa: PERF401

        async def crash_later():
            await trio.sleep_until(420)
            cluster.crash("n2")

        async with SimulatedCluster(3) as cluster, trio.open_nursery() as nursery:
            node = cluster["n0"]
            node.map("m").put("brief", 1, ttl=200)
            node.map("todo")["job"] = 1
            node.counter("c").increment()
            node.expire("c", 550)
            await trio.sleep_until(5.2)
            for task in (watch, work):
                nursery.start_soon(task, cluster["n1"])
            nursery.start_soon(crash_later)
            await (cluster.fast_forward if is_fast else trio.sleep)(600)
            nursery.cancel_scope.cancel()
            return seen, trio.current_time(), [member.state for member in node.members()]

    assert run(scenario, True, seed=1).value == run(scenario, False, seed=1).value


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["none", "crash", "partition"])
@simulated
async def test_idle_day_needs_few_datagrams(fault):
    async with SimulatedCluster(3) as cluster:
        cluster["n0"].map("m")["k"] = 1
        await cluster.converged()
        if fault == "crash":
            cluster.crash("n2")
        elif fault == "partition":
            cluster.partition({"n2"})
        await cluster.fast_forward(DAY)
        # A sleep would cause several hundred thousand.
        assert cluster["n0"].statistics().datagrams_sent < 10_000
        assert cluster["n0"].members(where=["n1"])[0].state == "alive"


async def wait_for_jobs(node):
    async for job in node.work("todo"):
        job.done()


async def write_brief_entry(node):
    node.map("m").put(node.name, 1, ttl=500)


async def restart_in_a_partition(cluster):
    await cluster.leave("n2")
    cluster.partition({"n2"})
    await cluster.restart("n2")


async def crash_the_majority(cluster):
    cluster.crash("n1")
    cluster.crash("n2")


async def isolate_one(cluster):
    cluster.partition({"n2"})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("fault", "options"),
    [
        (restart_in_a_partition, {"program": write_brief_entry}),
        (crash_the_majority, {}),
        (isolate_one, {"program": wait_for_jobs}),
        (crash_the_majority, {"data_dir": ":memory:"}),
    ],
    ids=["restart", "minority", "idle workers", "no disks"],
)
@simulated
async def test_wait_for_absent_members_or_jobs_is_skipped(fault, options):
    async with SimulatedCluster(3, **options) as cluster:
        await cluster.converged()
        await fault(cluster)
        before = cluster.messages
        await cluster.fast_forward(DAY / 8)
        assert cluster.messages - before < 3000


def test_timers_of_asyncio_fire_on_time():
    async def scenario():
        loop = asyncio.get_running_loop()
        fired = []
        async with SimulatedCluster(2) as cluster:
            due = loop.time() + 5000
            loop.call_at(due, lambda: fired.append(loop.time() - due))
            await cluster.fast_forward(timedelta(hours=2))
        assert fired == pytest.approx([0], abs=0.01)

    run(scenario, seed=1, backend="asyncio")
