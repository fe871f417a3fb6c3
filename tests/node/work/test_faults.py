"""A crawler whose jobs put further jobs loses none of them under random faults."""

import asyncio
import random
import time
from collections import Counter
from contextlib import nullcontext

import pytest
import trio

from coterie.node.coordination.handles import runtime_of
from coterie.sim.app import SimulatedCluster, run

FAULTS = "partition", "crash", "restart", "pause", "loss", "lost_disk", "clock"

ROOTS = list("abcdef")
PAGES = [root + path for root in ROOTS for path in ("", "0", "1", "00", "01", "10", "11")]

OPTIONS = {"timeout": 3, "attempts": 6}


class Crawler:
    """Some attempts fail, hang or put their own key again, and the job "poison" always fails."""

    def __init__(self, *, uses_batches):
        self.uses_batches = uses_batches
        self.finished = Counter()
        self.put_again = set()

    def duration(self, node):
        return 1e6 if node.name == "n1" and random.random() < 0.02 else random.uniform(0, 2)

    def finish(self, node, job):
        if job.key == "poison" or random.random() < 0.03:
            outcomes = job.retry_in, job.postpone, lambda _: job.fail("no", retry_in=1), bool
            with node.batch() if self.uses_batches else nullcontext():
                random.choice(outcomes)(1)
            return
        self.finished[job.key, job.value] += 1
        with node.batch() if self.uses_batches else nullcontext():
            if job.value == 0 and len(job.key) < 3:
                node.map("todo").update({job.key + digit: 0 for digit in "01"})
            elif job.value == 0 and job.key.endswith("00"):
                self.put_again.add(job.key)
                node.map("todo")[job.key] = 1
            job.done()

    async def consume(self, node, sleep):
        async for job in node.work("todo", **OPTIONS):
            await sleep(self.duration(node))
            self.finish(node, job)

    async def with_trio(self, node):
        async with trio.open_nursery() as nursery:
            for _ in range(2):
                nursery.start_soon(self.consume, node, trio.sleep)

    async def with_asyncio(self, node):
        await asyncio.gather(*(self.consume(node, asyncio.sleep) for _ in range(2)))

    def with_blocking(self, node):
        for job in node.work("todo", **OPTIONS):
            time.sleep(self.duration(node))
            self.finish(node, job)


@pytest.mark.slow
@pytest.mark.parametrize("backend", ["trio", "asyncio", "blocking"])
@pytest.mark.parametrize(
    "seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.sweep) for seed in range(2, 20))]
)
def test_no_job_is_lost(backend, seed):
    crawler = Crawler(uses_batches=seed % 2)
    sleep = asyncio.sleep if backend == "asyncio" else trio.sleep

    async def scenario():
        program = getattr(crawler, f"with_{backend}")
        async with SimulatedCluster(3 + seed % 3, program=program) as cluster:
            await cluster.converged()
            cluster["n0"].map("todo").update(dict.fromkeys([*ROOTS, "poison"], 0))
            await cluster["n0"].sync(acks="all", timeout=30)
            async with cluster.random_faults(*FAULTS):
                await sleep(15)
            await cluster.until(lambda: not any(cluster[n].map("todo") for n in cluster.names), 150)
            await sleep(4)
            await cluster.converged()
            assert list(cluster["n0"].map("todo.failed")) == ["poison"]
            store = runtime_of(cluster["n0"]).peer.store
            assert not [key for key in store.keys(b"") if b" claims" in key]

    run(scenario, seed=seed, backend=backend)
    assert [page for page in PAGES if not crawler.finished[page, 0]] == []
    assert [page for page in crawler.put_again if not crawler.finished[page, 1]] == []
