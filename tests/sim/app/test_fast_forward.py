"""`fast_forward` has the results of a sleep, and costs little while nothing happens."""

import asyncio
import time
from contextlib import suppress
from datetime import timedelta

import pytest
import trio
from hypothesis import example, given, settings
from hypothesis import strategies as st

from coterie.sim.app import SimulatedCluster, run
from coterie.sim.app.fast_forward import STEP_SECONDS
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


def record_ticks(backend, periods, seed, *, is_fast):
    """Return the times at which loops with `periods` tick on one node, from a common start."""
    ticks = {period: [] for period in periods}
    sleep = asyncio.sleep if backend == "asyncio" else trio.sleep

    async def tick(period):
        began = time.monotonic()
        while True:
            await sleep(period)
            ticks[period].append(round(time.monotonic() - began, 1))

    async def scenario():
        async with SimulatedCluster(1) as cluster:
            group = asyncio.TaskGroup() if backend == "asyncio" else trio.open_nursery()
            with suppress(BaseExceptionGroup):
                async with group as tasks:
                    for period in periods:
                        if backend == "asyncio":
                            tasks.create_task(tick(period))
                        else:
                            tasks.start_soon(tick, period)
                    await (cluster.fast_forward if is_fast else sleep)(90.05)
                    raise TimeoutError

    run(scenario, seed=seed, backend=backend)
    return ticks


@pytest.mark.slow
@settings(max_examples=30, deadline=None)
@example(backend="trio", periods={10}, seed=0)
@given(
    backend=st.sampled_from(["trio", "asyncio"]),
    # In thirds of the interval between the checks of `fast_forward`, so that many timers coincide.
    periods=st.sets(st.sampled_from([3, 6, 10, 15, 30, 90, 300]), min_size=1, max_size=2),
    seed=st.integers(0, 1000),
)
def test_timers_of_the_application_fire_as_during_a_sleep(backend, periods, seed):
    seconds = [round(period * STEP_SECONDS / 3, 1) for period in sorted(periods)]
    fast = record_ticks(backend, seconds, seed, is_fast=True)
    assert all(fast.values())
    assert fast == record_ticks(backend, seconds, seed, is_fast=False)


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
