"""A queue whose jobs are done, postponed, failed and retried. No job may vanish undone."""

from collections import defaultdict

import trio

from coterie.node import CallTimeout
from tests.deployments.fleet import Process
from tests.deployments.workloads.base import Workload

QUEUE = "todo"

ATTEMPTS = 1000
"""Only a request sets a job aside, so that the ledger has every move."""


class Jobs(Workload):
    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self._moves = defaultdict(list)
        """The writes that have put each job into the queue, or among the failed jobs."""
        self._done = set()

    async def request(self, process: Process) -> None:
        draw = self._random.random()
        if draw < 0.35 or process.is_observer:
            key = self._unique("job")
            self._move(process, key, lambda node: node.map(QUEUE).put(key, key))
        elif draw < 0.85:
            await self._work(process)
        elif draw < 0.95:
            for job in self._sample([*process.node.failed_jobs(QUEUE)], 1):
                self._move(process, job.key, lambda _, job=job: job.retry())
        else:
            await self._wait_drained(process)

    async def _work(self, process: Process) -> None:
        with process.node.work(QUEUE, timeout=3, attempts=ATTEMPTS) as jobs:
            try:
                job = await jobs.get(self._random.choice([0, 0.5]))
            except CallTimeout:
                return
        await trio.sleep(self._random.choice([0, 0.01, 0.4]))
        await trio.lowlevel.checkpoint_if_cancelled()
        self._timeline.counts["jobs"] += 1
        match self._random.choice(["done", "done", "postpone", "fail", "set aside"]):
            case "done":
                self._done.add(job.key)
                job.done()
            case "postpone":
                job.postpone(0.5)
            case "fail":
                job.fail("try again", retry_in=0.5)
            case "set aside":
                self._move(process, job.key, lambda _: job.fail(f"no {job.key}", final=True))

    async def _wait_drained(self, process: Process) -> None:
        with trio.move_on_after(0.5):
            await process.node.wait_drained(QUEUE)
            if process.node.map(QUEUE):
                self._fail(f"the queue is drained at {process}, but has jobs")

    def _move(self, process: Process, key: str, change) -> None:
        self._moves[key].append(self._ledger.write(process, change))

    async def check_all(self, process: Process) -> None:
        is_known = self._ledger.knowledge_of(process)
        failed = list(process.node.failed_jobs(QUEUE))
        for job in failed:
            # A restore may omit the reason.
            if job.value != job.key or job.reason not in (f"no {job.key}", None):
                self._fail(f"{process} has {job}")
        present = {*process.node.map(QUEUE), *(job.key for job in failed)}
        for key, moves in self._moves.items():
            if key not in present | self._done and all(map(is_known, moves)):
                self._fail(f"{key!r} is gone at {process}, after {moves}")
