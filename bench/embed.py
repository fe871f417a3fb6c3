"""Measures embedded nodes: call latency, startup time, and the effect of a CPU-bound application.

The measuring process forms a cluster with one worker process on the same host. If redis-py and
redis-server are installed, equivalent calls to a local Redis server are interleaved.
"""

from __future__ import annotations

import asyncio
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from shutil import which
from statistics import quantiles
from typing import Any

from coterie import AsyncioNode, BlockingNode, Config
from coterie.bench.agents import wait_for
from coterie.bench.measure import RUNS, Measurement, Prepare, Progress, compare
from coterie.node import EntryPut, MemberSuspected

CALLS = 5_000
"""Number of calls per run."""

WRITES = 400
"""Number of writes whose replication latency is measured."""

BUSY_SECONDS = 10.0
"""How long the application keeps the CPU busy."""

THREADS = 8

WORKERS = 16


def config(name: str, *others: Any) -> Config:
    join = [str(other.address) for other in others]
    return Config(name=name, bind="127.0.0.1:0", profile="local", join=join)


def measure(progress: Progress) -> Iterator[Measurement]:
    progress("import, start and memory")
    yield from startup_costs()
    with BlockingNode(config("here")) as node, worker(OTHER, str(node.address)):
        node.sync(acks=2, timeout=20)
        progress("BlockingNode calls")
        yield from calls(node)
    progress("AsyncioNode calls")
    yield asyncio.run(writes_under_asyncio())
    progress("writes that another process reads")
    yield from visible()
    progress(f"a program that is busy for {BUSY_SECONDS:g} s")
    yield from busy()
    progress(f"{WORKERS} workers that start concurrently")
    yield concurrent_start()


BEGINS = """
import time
def private():
    return sum(int(l.split()[1]) for l in open("/proc/self/smaps_rollup") if l[:8] == "Private_")
before, memory = time.perf_counter(), private()
from coterie import BlockingNode, Config
loaded = time.perf_counter()
with BlockingNode(Config(name="a", bind="127.0.0.1:0")) as node:
    node.counter("visits").increment()
    started = time.perf_counter()
    print(loaded - before, started - loaded, private() - memory)
"""


def startup_costs() -> Iterator[Measurement]:
    """Measure the import time, startup time and memory of a node."""
    taken = [[float(each) for each in run(BEGINS).split()] for _ in range(RUNS)]
    loads, starts, memory = zip(*taken, strict=True)
    names = "import of BlockingNode", "start until the first write"
    for what, samples, bar in zip(names, (loads, starts), ("≤ 150", "≤ 300"), strict=True):
        yield Measurement.of("embed", what, [1e3 * x for x in samples], "ms", bar=bar)
    sizes = [x / 1024 for x in memory]
    yield Measurement.of("embed", "private memory of a node", sizes, "MiB", bar="≤ 22")


def run(program: str, *args: str, python: Sequence[str] = (sys.executable,)) -> str:
    """Run `program` in a new Python process and return its output."""
    command = [*python, "-c", program, *args]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def repeat(call: Callable[[], object], threads: int = 1) -> Prepare:
    """Prepare runs that make one thread's share of `CALLS` calls."""

    def runs() -> None:
        for _ in range(CALLS // threads):
            call()

    return lambda: runs


def micro(seconds: float) -> float:
    """Convert the duration of a run in seconds to microseconds per call."""
    return 1e6 * seconds / CALLS


def calls(node: BlockingNode) -> Iterator[Measurement]:
    node.map("config")["theme"] = "dark"
    visits = node.counter("visits")

    def in_threads() -> Callable[[], None]:
        def runs() -> None:
            threads = [threading.Thread(target=repeat(visits.increment, 4)()) for _ in range(4)]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()

        return runs

    with redis() as server:
        if server is not None:
            server.set("theme", "dark")
        get = server and repeat(lambda: server.get("theme"))
        increment = server and repeat(lambda: server.incr("visits"))
        read = {'node.map("config")["theme"]': repeat(lambda: node.map("config")["theme"])}
        yield from compare("embed", read, {"redis GET": get}, "µs", micro, "≤ 3")
        write = {
            "increment of a counter": repeat(visits.increment),
            "increment of a counter, four threads": in_threads,
        }
        yield from compare("embed", write, {"redis INCR": increment}, "µs", micro, "≤ 30")


@contextmanager
def redis(*extra_options: str) -> Iterator[Any]:
    """Start a private Redis server with `extra_options` options and yield a client.

    Yields None if redis-server or redis-py is not installed.
    """
    program = which("redis-server")
    if program is None or find_spec("redis") is None:
        yield None
        return
    import redis as library  # type: ignore[import-not-found, unused-ignore]

    with tempfile.TemporaryDirectory() as directory:
        path = str(Path(directory) / "redis.sock")
        options = [
            "--port",
            "0",
            "--unixsocket",
            path,
            "--save",
            "",
            "--dir",
            directory,
            *extra_options,
        ]
        server = subprocess.Popen([program, *options], stdout=subprocess.DEVNULL)
        try:
            client = library.Redis(unix_socket_path=path)
            for _ in range(200):
                with suppress(library.ConnectionError):
                    client.ping()
                    break
                time.sleep(0.02)
            yield client
        finally:
            server.terminate()
            server.wait()


async def writes_under_asyncio() -> Measurement:
    """Measure how long a write blocks the application's event loop."""
    samples = []
    async with AsyncioNode(config("here")) as node:
        with worker(OTHER, str(node.address)):
            await node.sync(acks=2, timeout=20)
            visits = node.counter("visits")
            for _ in range(RUNS):
                began = time.perf_counter()
                for _ in range(CALLS):
                    visits.increment()
                samples.append(1e6 * (time.perf_counter() - began) / CALLS)
                await asyncio.sleep(0.05)
    return Measurement.of("embed", "increment under asyncio", samples, "µs", bar="≤ 30")


OTHER = """
import sys, threading
from coterie import BlockingNode, Config
with BlockingNode(Config(name="there", bind="127.0.0.1:0", profile="local", join=sys.argv[1:])):
    threading.Event().wait()
"""

READER = """
import sys, time
from coterie import BlockingNode, Config
from coterie.node import EntryPut
config = Config(name="reader", bind="127.0.0.1:0", profile="local", join=[sys.argv[1]])
with BlockingNode(config) as node:
    for change in node.watch("times"):
        if isinstance(change, EntryPut):
            node.map("answers")[change.key] = time.monotonic_ns() - change.value
        else:
            node.flag("reads").enable()
"""


@contextmanager
def worker(program: str, *args: str) -> Iterator[None]:
    """Run `program` in a new Python process, and kill the process when the block exits."""
    process = subprocess.Popen([sys.executable, "-c", program, *args])
    try:
        yield
    finally:
        process.kill()
        process.wait()


def visible() -> Iterator[Measurement]:
    """Measure the time from a write until another process has read it."""
    with BlockingNode(config("writer")) as node, worker(READER, str(node.address)):
        wait_for(lambda: node.flag("reads").value, "for the reader")
        answers = node.watch("answers")
        next(answers)
        taken = []
        for number in range(WRITES):
            node.map("times")[f"{number % 10}"] = time.monotonic_ns()
            while not isinstance(change := next(answers), EntryPut):
                pass
            taken.append(change.value / 1e6)
            time.sleep(0.005)
    yield Measurement.of("embed", "write until another process reads it", taken, "ms", bar="≤ 5")
    tail = quantiles(taken, n=100)[-1]
    yield Measurement.of(
        "embed", "write until another process reads it, p99", [tail], "ms", bar="≤ 50"
    )


BUSY_PROGRAM = """
import sys, time, threading
from coterie import BlockingNode, Config
config = Config(name="busy", bind="127.0.0.1:0", profile="local", join=[sys.argv[1]])
def compute(end):
    while time.monotonic() < end:
        sum(range(1000))
with BlockingNode(config) as node:
    node.sync(acks=2, timeout=20)
    end = time.monotonic() + float(sys.argv[3])
    threads = [threading.Thread(target=compute, args=[end]) for _ in range(int(sys.argv[2]))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
"""


def busy() -> Iterator[Measurement]:
    """Count how often a member is suspected while its application is CPU-bound."""
    with BlockingNode(config("watches")) as node:
        for threads in (1, THREADS):
            events = node.events()
            run(BUSY_PROGRAM, str(node.address), str(threads), str(BUSY_SECONDS))
            suspected = 0
            with suppress(TimeoutError):
                while True:
                    suspected += isinstance(events.get(timeout=0.1), MemberSuspected)
            what = f"suspicions, {threads} threads of pure Python"
            yield Measurement.of("embed", what, [suspected], "", bar="0")


LOCAL = """
import sys, time
from coterie import BlockingNode, Config
with BlockingNode(Config.local(sys.argv[1])) as node:
    up = time.monotonic()
    while sum(member.state == "alive" for member in node.members()) < int(sys.argv[2]):
        time.sleep(0.005)
    print(up, time.monotonic(), flush=True)
    sys.stdin.read()
"""


def concurrent_start() -> Measurement:
    """Measure the time from the start of the last local worker until all workers see each other."""
    name = f"bench-{time.time_ns()}"
    command = [sys.executable, "-c", LOCAL, name, str(WORKERS)]
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    workers: list[Any] = [subprocess.Popen(command, **pipes) for _ in range(WORKERS)]
    try:
        times = [[float(x) for x in worker.stdout.readline().split()] for worker in workers]
    finally:
        for worker in workers:
            worker.communicate("")
    took = max(seen for _, seen in times) - max(up for up, _ in times)
    what = f"{WORKERS} local workers, last start to convergence"
    return Measurement.of("embed", what, [took], "s", bar="≤ 1")
