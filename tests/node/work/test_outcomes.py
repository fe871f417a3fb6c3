"""`fail`, `postpone`, the failed jobs, and the wait for a drained queue."""

import logging
import random
from contextlib import nullcontext, suppress

import pytest
import trio

from coterie.gossip.work.waiting_time import scan_waiting_time
from coterie.node import CallTimeout, EntryPut, NodeError
from coterie.node.coordination.handles import runtime_of
from coterie.node.logs.events import event_of
from coterie.sim import Faults
from coterie.sim.app import SimulatedCluster
from coterie.sim.app.runner import current_run
from tests.node.simulated import disk_bytes, simulated


async def first_job(node, value="value", **options):
    node.map("todo")["a"] = value
    jobs = node.work("todo", **options)
    return jobs, await jobs.get(5)


@simulated
async def test_failed_job_backs_off_and_is_set_aside_with_its_reason(caplog):
    async with SimulatedCluster(2) as cluster:
        jobs, job = await first_job(cluster["n1"], attempts=3)
        for delay in 2, 4:
            began = trio.current_time()
            job.fail("not yet")
            job = await jobs.get(10)
            assert trio.current_time() - began == pytest.approx(delay, abs=0.1)
        job.fail(OSError("ann's <b>host</b> is down"))
        await trio.sleep(0.2)
        [failed] = cluster["n0"].failed_jobs("todo")
        assert (failed.key, failed.value, failed.attempts, failed.member) == ("a", "value", 3, "n1")
        assert failed.reason == "OSError: ann's <b>host</b> is down"
        assert not cluster["n0"].map("todo")
    [record] = [each for each in caplog.records if event_of(each)[0] == "job.failed"]
    values = event_of(record)[1]
    assert (record.levelno, values["member"], values["reason"]) == (
        logging.WARNING,
        "n1",
        "OSError",
    )
    assert "ann" not in record.getMessage()


@pytest.mark.parametrize("first", ["fail", "postpone"])
@simulated
async def test_first_outcome_counts(first):
    async with SimulatedCluster(1) as cluster:
        jobs, job = await first_job(cluster["n0"])
        job.fail("no") if first == "fail" else job.postpone(2)
        job.done()
        job.fail("again", final=True)
        job = await jobs.get(3)
        assert job.attempt == (2 if first == "fail" else 1)
        job.retry_in(100)
        job.done()
        job.fail("late", final=True)
        assert not cluster["n0"].map("todo")
        assert not cluster["n0"].map("todo.failed")


@pytest.mark.parametrize("is_committed", [True, False])
@simulated
async def test_failure_counts_only_if_its_batch_succeeds(is_committed):
    async with SimulatedCluster(2) as cluster:
        node = cluster["n0"]
        _, job = await first_job(node)
        with suppress(ZeroDivisionError), node.batch():
            job.fail("no", final=True)
            node.counter("results").increment(1 // is_committed)
        job.done()
        await trio.sleep(1)
        assert [each.reason for each in cluster["n1"].failed_jobs("todo")] == ["no"] * is_committed
        assert not node.map("todo")


@simulated
async def test_postponed_jobs_keep_their_attempts_and_starve_no_later_job():
    async with SimulatedCluster(1) as cluster:
        node = cluster["n0"]
        node.map("todo").update(dict.fromkeys(map(str, range(50))))
        node.map("todo")["awaited"] = None
        with trio.fail_after(10):
            async for job in node.work("todo", attempts=1):
                await trio.sleep(0.05)
                if job.key == "awaited":
                    break
                job.postpone(0.1)
        assert not node.map("todo.failed")


@simulated
async def test_job_without_an_outcome_gets_a_reason_from_the_queue():
    async with SimulatedCluster(2) as cluster:
        jobs, _ = await first_job(cluster["n1"], timeout=1, attempts=1)
        with pytest.raises(TimeoutError):
            await jobs.get(3)
        [failed] = cluster["n0"].failed_jobs("todo")
        assert (failed.reason, failed.member) == ("the job was not done in time", "n1")


@simulated
async def test_reason_is_bounded_text():
    async with SimulatedCluster(1) as cluster:
        _, job = await first_job(cluster["n0"])
        job.fail("start \udc80" + "x" * 10**6 + " end", final=True)
        [failed] = cluster["n0"].failed_jobs("todo")
        assert len(failed.reason) == 1000
        assert failed.reason.startswith("start \\udc80x")
        assert failed.reason.endswith("x end")


@pytest.mark.parametrize("removal", ["delete", "put", "erase", "expire"])
@simulated
async def test_reason_is_no_value_and_goes_with_its_entry(removal):
    async with SimulatedCluster(2) as cluster:
        node, other = cluster["n0"], cluster["n1"]
        node.map("todo").put("a", [1], ttl=100)
        watches = [each.watch("todo.failed", exact=True) for each in (node, other)]
        for watch in watches:
            await watch.get(1)
        (await node.work("todo").get(5)).fail("a secret", final=True)
        for watch in watches:
            assert await watch.get(1) == EntryPut("todo.failed", "a", [1])
        await cluster.leave("n1")
        other = await cluster.restart("n1")
        assert other.map("todo.failed").value == {"a": [1]}
        assert [each.reason for each in other.failed_jobs("todo")] == ["a secret"]
        assert "a secret" not in repr([each.value for each in current_run().history.writes])
        match removal:
            case "delete":
                del other.map("todo.failed")["a"]
            case "put":
                other.map("todo.failed")["a"] = 2
            case "erase":
                await other.erase("todo.failed", "a")
        await trio.sleep(200 if removal == "expire" else 2)
        for each in node, other:
            assert "a secret" not in repr(runtime_of(each).peer.store.entries)


@pytest.mark.parametrize("is_put_again", [False, True])
@simulated
async def test_retry_keeps_the_ttl_and_a_newer_job(is_put_again):
    async with SimulatedCluster(1) as cluster:
        node = cluster["n0"]
        todo = node.map("todo")
        todo.put("a", "old", ttl=100)
        ends_at = todo.ends_at("a")
        jobs = node.work("todo")
        (await jobs.get(5)).fail("no", final=True)
        if is_put_again:
            todo["a"] = "new"
        [failed] = node.failed_jobs("todo")
        failed.retry()
        assert todo.ends_at("a") == (None if is_put_again else pytest.approx(ends_at, abs=0.1))
        job = await jobs.get(1)
        assert (job.value, job.attempt) == ("new" if is_put_again else "old", 1)
        job.done()
        failed.retry()
        assert (todo.value, node.map("todo.failed").value) == ({}, {})


@pytest.mark.parametrize("is_batch", [False, True])
@simulated
async def test_drained_queue_has_all_its_results(is_batch):
    async def program(node):
        if node.name != "n0":
            async for job in node.work("todo"):
                await trio.sleep(random.uniform(0.05, 0.3))
                with node.batch() if is_batch else nullcontext():
                    node.map("results")[job.key] = True
                job.done()

    async with SimulatedCluster(4, program=program, observers=["n0"]) as cluster:
        await trio.sleep(3)
        cluster.faults = Faults(loss=0.1)
        node = cluster["n0"]
        for number in range(25):
            keys = {f"{number} {letter}" for letter in "abc"}
            node.map("todo").update(dict.fromkeys(keys))
            await node.wait_drained("todo", timeout=60)
            assert keys <= set(node.map("results"))


@simulated
async def test_wait_ends_although_a_write_has_died_with_its_member():
    async with SimulatedCluster(2) as cluster:
        await cluster.converged()
        cluster.link("n1", "n0", loss=1.0)
        cluster["n1"].map("results")["lost"] = 1
        await trio.sleep(0.05)
        cluster.link("n1", "n0")
        cluster["n1"].map("results")["kept"] = 1
        await cluster.until(lambda: "kept" in cluster["n0"].map("results"), 1)
        cluster.crash("n1")
        await cluster["n0"].wait_drained("todo", timeout=30)


@simulated
async def test_postponed_job_is_not_drained_and_has_no_age():
    async with SimulatedCluster(2) as cluster:
        _, job = await first_job(cluster["n0"])
        await trio.sleep(10)
        store = runtime_of(cluster["n1"]).peer.store
        assert max(scan_waiting_time(store, "todo")) / 1e9 == pytest.approx(10, abs=1.5)
        job.postpone(100)
        with pytest.raises(CallTimeout):
            await cluster["n1"].wait_drained("todo", timeout=20)
        assert max(scan_waiting_time(store, "todo")) == 0
        await trio.sleep(85)
        assert max(scan_waiting_time(store, "todo")) / 1e9 == pytest.approx(5, abs=0.1)


@simulated
async def test_sharded_map_is_no_queue():
    async with SimulatedCluster(1) as cluster:
        node = cluster["n0"]
        await node.sharded("todo").put("a", 1)
        with pytest.raises(NodeError, match="sharded"):
            node.work("todo")
        with pytest.raises(NodeError, match="sharded"):
            await node.wait_drained("todo")


@pytest.mark.slow
@simulated
async def test_failures_and_postponements_leave_nothing_behind():
    async def program(node):
        async for job in node.work("todo", attempts=2):
            random.choice(
                [
                    job.done,
                    lambda job=job: job.postpone(0.1),
                    lambda job=job: job.fail("no", retry_in=0.1),
                ]
            )()

    async with SimulatedCluster(2, program=program) as cluster:
        node, sizes = cluster["n0"], []
        for turn in range(4):
            node.map("todo").update({f"{turn} {number}": 1 for number in range(300)})
            while node.map("todo"):
                await node.wait_drained("todo", timeout=60)
                for job in node.failed_jobs("todo"):
                    job.retry()
            await trio.sleep(120)
            sizes.append((len(runtime_of(node).peer.store.entries), disk_bytes(cluster, "n0")))
        assert sizes[3][0] <= sizes[1][0]
        assert sizes[3][1] <= sizes[1][1] * 1.1


@simulated
async def test_job_that_is_too_large_for_a_batch_can_be_retried():
    async with SimulatedCluster(1) as cluster:
        node = cluster["n0"]
        jobs, job = await first_job(node, "x" * 2**21)
        job.fail(ExceptionGroup("tasks", [OSError("the cause")]), final=True)
        [failed] = node.failed_jobs("todo")
        assert "OSError: the cause" in failed.reason
        failed.retry()
        with node.batch():
            failed.retry()
        assert len((await jobs.get(1)).value) == 2**21
        assert not node.map("todo.failed")


@simulated
async def test_leave_completes_a_failure_in_a_batch():
    async with SimulatedCluster(2) as cluster:
        _, job = await first_job(cluster["n1"])
        with cluster["n1"].batch():
            job.fail("no", final=True)
        await cluster["n1"].leave()
        assert (list(cluster["n0"].map("todo")), len(cluster["n0"].map("todo.failed"))) == ([], 1)


@simulated
async def test_rollback_keeps_the_time_that_an_earlier_batch_has_asked_for():
    async with SimulatedCluster(1) as cluster:
        node = cluster["n0"]
        jobs, job = await first_job(node, timeout=10)
        with node.batch():
            job.retry_in(15)
        with suppress(KeyError), node.batch():
            job.postpone(1)
            raise KeyError
        began = trio.current_time()
        await jobs.get(20)
        assert trio.current_time() - began == pytest.approx(15, abs=0.1)
