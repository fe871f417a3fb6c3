"""Compares `node.work` with a Redis stream, by jobs per CPU second of all processes.

A producer fills the queue, and three asyncio workers then empty it. The CPU time includes the
producer and the Redis server. Neither system uses a disk. A Redis worker reads one job per call,
and acknowledges and deletes it in one round trip.
"""

import asyncio
import base64
import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from itertools import batched
from multiprocessing import get_context
from multiprocessing.connection import Connection
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

lazy from redis.asyncio import Redis  # type: ignore[import-not-found,unused-ignore]

from coterie import AsyncioNode, BlockingNode, Config
from coterie.bench.agents import cpu_seconds
from coterie.bench.measure import Measurement, Progress, summarize
from coterie.bench.peers import has_redis, redis_server

WORKERS = 3
VALUE = "x" * 60
JOBS_PER_PUT = 1000
POLL_SECONDS = 0.05
TIMEOUT_SECONDS = 600

AFTERMATH_SECONDS = 1.5
"""The time after the last job that still counts, because the members then collect the removals."""


class Load(NamedTuple):
    jobs: int
    tasks: int
    """The number of tasks in each worker."""
    seconds: float
    """How long each job sleeps."""

    def __str__(self) -> str:
        return f"{self.jobs:,} jobs of {self.seconds * 1000:g} ms, {self.tasks} per worker at once"


LOADS = Load(1000, 1, 0), Load(1000, 1, 0.01), Load(10_000, 20, 0.05), Load(100_000, 1, 0)


def measure(progress: Progress, *, only: str = "") -> Iterator[Measurement]:
    """Run each load on both systems."""
    for load in LOADS:
        if only in str(load):
            progress(str(load))
            rate = coterie_rate(load)
            others = {"redis": [redis_rate(load)] if has_redis() else []}
            yield summarize("work", str(load), [rate], "jobs per CPU s", "≥ 2 times", others)


def coterie_rate(load: Load) -> float:
    settings: dict[str, Any] = {
        "bind": "127.0.0.1:0",
        "secret": base64.b64encode(os.urandom(32)).decode(),
    }
    with BlockingNode(Config(name="producer", **settings)) as node:
        todo = node.map("todo")

        def fill() -> None:
            for keys in batched(map(str, range(load.jobs)), JOBS_PER_PUT, strict=False):
                todo.update(dict.fromkeys(keys, VALUE))
            node.sync(acks="all", timeout=TIMEOUT_SECONDS)

        address = settings | {"join": [str(node.address)]}
        return run_fleet(load, coterie_worker, address, fill, lambda: len(todo), [])


def redis_rate(load: Load) -> float:
    with TemporaryDirectory() as directory, redis_server(directory) as server:
        client = server.client

        def fill() -> None:
            for keys in batched(range(load.jobs), JOBS_PER_PUT, strict=False):
                pipeline = client.pipeline(transaction=False)
                for key in keys:
                    pipeline.xadd("todo", {"key": key, "value": VALUE})
                pipeline.execute()
            client.xgroup_create("todo", "workers", "0")

        def remaining() -> int:
            return int(client.xlen("todo"))

        return run_fleet(load, redis_worker, server.port, fill, remaining, [server.pid])


def run_fleet(
    load: Load,
    worker: Callable[[Load, Any, Connection], None],
    address: object,
    fill: Callable[[], None],
    remaining: Callable[[], int],
    server_pids: list[int],
) -> float:
    """Start the workers, fill the queue, let them empty it, and return the jobs per CPU second."""
    context = get_context("spawn")
    pids = list(server_pids)
    pipes = []
    with ExitStack() as stack:
        for _ in range(WORKERS):
            pipe, other_end = context.Pipe()
            process = context.Process(target=worker, args=(load, address, other_end))
            process.start()
            other_end.close()
            stack.callback(process.join)
            stack.callback(process.kill)
            pipes.append(stack.enter_context(pipe))
        pids += [pipe.recv() for pipe in pipes]
        before = time.process_time() + sum(map(cpu_seconds, pids))
        fill()
        for pipe in pipes:
            pipe.send(None)
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while remaining():
            if time.monotonic() > deadline:
                raise TimeoutError(f"{remaining()} jobs are not done")
            time.sleep(POLL_SECONDS)
        time.sleep(AFTERMATH_SECONDS)
        return load.jobs / (time.process_time() + sum(map(cpu_seconds, pids)) - before)


async def run_tasks(load: Load, pipe: Connection, consume: Callable[[], Any]) -> None:
    """Report that this worker is ready, and run its tasks once the queue is full."""
    pipe.send(os.getpid())
    await asyncio.to_thread(pipe.recv)
    await asyncio.gather(*(consume() for _ in range(load.tasks)))


def coterie_worker(load: Load, settings: dict[str, Any], pipe: Connection) -> None:
    node = AsyncioNode(Config(name=f"worker-{os.getpid()}", **settings))

    async def consume() -> None:
        async for job in node.work("todo"):
            if load.seconds:
                await asyncio.sleep(load.seconds)
            assert job.value == VALUE
            job.done()

    async def main() -> None:
        async with node:
            await run_tasks(load, pipe, consume)

    asyncio.run(main())


def redis_worker(load: Load, port: int, pipe: Connection) -> None:
    client: Any = Redis(port=port, protocol=2)

    async def consume() -> None:
        while True:
            found = await client.xreadgroup("workers", str(os.getpid()), {"todo": ">"}, 1, 500)
            for _, ((number, _),) in found:
                if load.seconds:
                    await asyncio.sleep(load.seconds)
                pipeline = client.pipeline(transaction=False)
                await pipeline.xack("todo", "workers", number).xdel("todo", number).execute()

    asyncio.run(run_tasks(load, pipe, consume))
