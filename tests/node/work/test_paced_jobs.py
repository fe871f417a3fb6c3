"""`node.work(pace=…)` on each node class."""

import asyncio
import time
from collections import defaultdict
from itertools import pairwise

import pytest
import trio

from coterie.sim.app import SimulatedCluster, run
from tests.node.simulated import simulated

OPTIONS = {"pace": 1, "pace_by": lambda job: job.value, "timeout": 2, "attempts": 1}


@pytest.mark.parametrize("backend", ["trio", "asyncio", "blocking"])
def test_busy_key_keeps_its_distance_and_delays_no_other(backend):
    sleep = asyncio.sleep if backend == "asyncio" else trio.sleep
    starts = defaultdict(list)

    def do(job):
        starts[job.value].append(time.monotonic())
        job.done()

    async def program(node):
        async for job in node.work("todo", **OPTIONS):
            do(job)

    def blocking(node):
        for job in node.work("todo", **OPTIONS):
            do(job)

    async def main():
        chosen = blocking if backend == "blocking" else program
        async with SimulatedCluster(3, program=chosen) as cluster:
            await sleep(3)
            cluster["n0"].map("todo").update({str(number): "busy" for number in range(20)})
            await sleep(0.1)
            cluster["n0"].map("todo")["other"] = "quiet"
            await cluster["n0"].wait_drained("todo", timeout=30)
            assert not cluster["n0"].map("todo.failed")

    run(main, seed=1, backend=backend)
    assert len(starts["busy"]) == 20
    assert min(b - a for a, b in pairwise(starts["busy"])) > 0.95
    assert starts["quiet"][0] - starts["busy"][0] < 1.5


@simulated
async def test_job_without_a_key_fails_and_the_loop_gets_the_error():
    async with SimulatedCluster(1) as cluster:
        node = cluster["n0"]
        node.map("todo").update({"bad": {}, "good": {"host": "a"}})
        jobs = node.work("todo", pace=1, pace_by=lambda job: job.value["host"], attempts=1)
        with pytest.raises(KeyError):
            await jobs.get(5)
        assert (await jobs.get(5)).key == "good"
        assert [job.reason for job in node.failed_jobs("todo")] == ["KeyError: 'host'"]


@simulated
async def test_deleted_backlog_delays_no_new_job():
    async with SimulatedCluster(1) as cluster:
        todo = cluster["n0"].map("todo")
        todo.update(dict.fromkeys(map(str, range(100))))
        jobs = cluster["n0"].work("todo", pace=1)
        for _ in range(2):
            (await jobs.get(5)).done()
        todo.clear()
        todo.update({"a": 1, "b": 2})
        assert {(await jobs.get(5)).key for _ in range(2)} == {"a", "b"}


@simulated
async def test_many_keys_get_each_turn_once_and_their_first_turn_at_once():
    turns = defaultdict(list)

    async def call(node, key):
        for _ in range(2):
            await node.pace(key, every=5)
            turns[key].append(trio.current_time())

    async with SimulatedCluster(3) as cluster:
        await trio.sleep(3)
        began = trio.current_time()
        async with trio.open_nursery() as nursery:
            for name in cluster.names:
                for key in range(100):
                    nursery.start_soon(call, cluster[name], key)
    assert max(times[0] for times in turns.values()) - began < 1
    gaps = [b - a for times in turns.values() for a, b in pairwise(times)]
    assert gaps == pytest.approx([5] * 500, abs=0.1)


@simulated
async def test_pace_by_needs_pace():
    async with SimulatedCluster(1) as cluster:
        with pytest.raises(TypeError, match="needs pace"):
            cluster["n0"].work("todo", pace_by=str)


async def pace_fleet(cluster, starts, tasks, **options):
    """Work on all nodes until the queue is drained, and record when each job starts."""

    async def consume(node):
        async for job in node.work("todo", pace_by=lambda job: job.value, **options):
            starts[job.key] = trio.current_time()
            job.done()

    async with trio.open_nursery() as nursery:
        for name in cluster.names * tasks:
            nursery.start_soon(consume, cluster[name])
        await cluster["n0"].wait_drained("todo", timeout=100)
        nursery.cancel_scope.cancel()


@simulated
async def test_wait_for_a_turn_uses_no_timeout():
    async with SimulatedCluster(3) as cluster:
        cluster["n0"].map("todo").update(dict.fromkeys(map(str, range(20))))
        await pace_fleet(cluster, starts := {}, 2, pace=1, timeout=0.3, attempts=1)
    assert len(starts) == 20


@simulated
async def test_fast_pace_delays_no_other_key():
    async with SimulatedCluster(1) as cluster:
        cluster["n0"].map("todo").update(dict.fromkeys(map(str, range(200)), "busy"))
        await trio.sleep(0.1)
        cluster["n0"].map("todo")["other"] = "quiet"
        await pace_fleet(cluster, starts := {}, 1, pace=0.05)
    began = min(starts.values())
    assert starts["other"] - began < 1
    assert max(starts.values()) - began == pytest.approx(10, abs=0.5)


@simulated
async def test_leave_during_the_wait_for_a_turn_uses_no_attempt():
    async def program(node):
        if node.name == "n1":
            async for job in node.work("todo", pace=0.9, attempts=1):
                job.done()

    async with SimulatedCluster(2, program=program) as cluster:
        node = cluster["n0"]
        await trio.sleep(3)
        node.map("todo").update({"a": 1, "b": 2})
        await trio.sleep(0.5)
        # The appointment of "b" arrives while this call has the turn.
        with trio.move_on_after(0.1):
            await node.pace("todo", every=0.9)
        await trio.sleep(0.7)
        await cluster.leave("n1")
        job = await node.work("todo", attempts=1).get(5)
        assert (job.key, job.attempt) == ("b", 1)
