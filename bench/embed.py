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
from coterie.bench.measure import RUNS, Measurement, Prepare, Progress, compare, summarize
from coterie.node import EntryPut, MemberSuspected

CALLS = 5_000
"""Number of calls per run."""

WRITES = 400
"""Number of writes whose replication latency is measured."""

BUSY_SECONDS = 10.0
"""How long the application keeps the CPU busy."""

THREADS = 8

WORKERS = 16


def local_config(name: str, *others: Any) -> Config:
    join = [str(other.address) for other in others]
    return Config(name=name, bind="127.0.0.1:0", profile="local", join=join)


def measure(progress: Progress) -> Iterator[Measurement]:
    progress("import, start and memory")
    yield from startup_costs()
    with BlockingNode(local_config("here")) as node, worker(IDLE_PROGRAM, str(node.address)):
        node.sync(acks=2, timeout=20)
        progress("BlockingNode calls")
        yield from blocking_calls(node)
    progress("AsyncioNode calls")
    yield asyncio.run(writes_under_asyncio())
    progress("writes that another process reads")
    yield from replication_latency()
    progress(f"a program that is busy for {BUSY_SECONDS:g} s")
    yield from suspicions_while_busy()
    progress(f"{WORKERS} workers that start concurrently")
    yield concurrent_start()


STARTUP_PROGRAM = """
import time
def private():
    return sum(int(l.split()[1]) for l in open("/proc/self/smaps_rollup") if l[:8] == "Private_")
before, memory = time.perf_counter(), private()
from coterie import BlockingNode, Config
loaded = time.perf_counter()
with BlockingNode(Config(name="a", bind="127.0.0.1:0")) as node:
    node.counter("visits").increment()
    started = time.perf_counter()
    print(1e3 * (loaded - before), 1e3 * (started - loaded), (private() - memory) / 1024)
"""


def startup_costs() -> Iterator[Measurement]:
    """Measure the import time, startup time and memory of a node."""
    results = [map(float, run_python(STARTUP_PROGRAM).split()) for _ in range(RUNS)]
    import_ms, start_ms, memory_mib = zip(*results, strict=True)
    yield summarize("embed", "import of BlockingNode", import_ms, "ms", "≤ 150")
    yield summarize("embed", "start until the first write", start_ms, "ms", "≤ 300")
    yield summarize("embed", "private memory of a node", memory_mib, "MiB", "≤ 22")


def run_python(program: str, *args: str, python: Sequence[str] = (sys.executable,)) -> str:
    """Run `program` in a new Python process and return its output."""
    command = [*python, "-c", program, *args]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def repeated(call: Callable[[], object], threads: int = 1) -> Prepare:
    """Prepare runs that make one thread's share of `CALLS` calls."""

    def run() -> None:
        for _ in range(CALLS // threads):
            call()

    return lambda: run


def compare_calls(
    topic: str, runs: dict[str, Prepare], other_runs: dict[str, Prepare | None], target: str = ""
) -> list[Measurement]:
    """Compare runs of `CALLS` calls each, in microseconds per call."""
    return compare(topic, runs, other_runs, "µs", lambda seconds: 1e6 * seconds / CALLS, target)


def blocking_calls(node: BlockingNode) -> Iterator[Measurement]:
    node.map("config")["theme"] = "dark"
    visits = node.counter("visits")

    def increment_in_threads() -> None:
        threads = [threading.Thread(target=repeated(visits.increment, 4)()) for _ in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()

    with unix_redis() as server:
        if server is not None:
            server.set("theme", "dark")
        get = server and repeated(lambda: server.get("theme"))
        increment = server and repeated(lambda: server.incr("visits"))
        read = {'node.map("config")["theme"]': repeated(lambda: node.map("config")["theme"])}
        yield from compare_calls("embed", read, {"redis GET": get}, "≤ 3")
        write = {
            "increment of a counter": repeated(visits.increment),
            "increment of a counter, four threads": lambda: increment_in_threads,
        }
        yield from compare_calls("embed", write, {"redis INCR": increment}, "≤ 30")


@contextmanager
def unix_redis(*extra_options: str) -> Iterator[Any]:
    """Start a private Redis server on a Unix socket with `extra_options`, and yield a client.

    Yields None if redis-server or redis-py is not installed.
    """
    program = which("redis-server")
    if program is None or find_spec("redis") is None:
        yield None
        return
    import redis as library  # type: ignore[import-not-found, unused-ignore]

    with tempfile.TemporaryDirectory() as directory:
        path = str(Path(directory) / "redis.sock")
        argv = [program, "--port", "0", "--unixsocket", path, "--save", "", "--dir", directory]
        server = subprocess.Popen([*argv, *extra_options], stdout=subprocess.DEVNULL)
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
    async with AsyncioNode(local_config("here")) as node:
        with worker(IDLE_PROGRAM, str(node.address)):
            await node.sync(acks=2, timeout=20)
            visits = node.counter("visits")
            for _ in range(RUNS):
                started_at = time.perf_counter()
                for _ in range(CALLS):
                    visits.increment()
                samples.append(1e6 * (time.perf_counter() - started_at) / CALLS)
                await asyncio.sleep(0.05)
    return summarize("embed", "increment under asyncio", samples, "µs", "≤ 30")


IDLE_PROGRAM = """
import sys, threading
from coterie import BlockingNode, Config
with BlockingNode(Config(name="there", bind="127.0.0.1:0", profile="local", join=sys.argv[1:])):
    threading.Event().wait()
"""

READER_PROGRAM = """
import sys, time
from coterie import BlockingNode, Config
from coterie.node import EntryPut
config = Config(name="reader", bind="127.0.0.1:0", profile="local", join=[sys.argv[1]])
with BlockingNode(config) as node:
    for change in node.watch("times"):
        if isinstance(change, EntryPut):
            node.map("latencies")[change.key] = time.monotonic_ns() - change.value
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


def replication_latency() -> Iterator[Measurement]:
    """Measure the time from a write until another process has read it."""
    with BlockingNode(local_config("writer")) as node, worker(READER_PROGRAM, str(node.address)):
        wait_for(lambda: node.flag("reads").value, "for the reader")
        reports = node.watch("latencies")
        next(reports)
        samples = []
        for number in range(WRITES):
            node.map("times")[f"{number % 10}"] = time.monotonic_ns()
            while not isinstance(change := next(reports), EntryPut):
                pass
            samples.append(change.value / 1e6)
            time.sleep(0.005)
    yield summarize("embed", "write until another process reads it", samples, "ms", "≤ 5")
    p99 = quantiles(samples, n=100)[-1]
    yield summarize("embed", "write until another process reads it, p99", [p99], "ms", "≤ 50")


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


def suspicions_while_busy() -> Iterator[Measurement]:
    """Count how often a member is suspected while its application is CPU-bound."""
    with BlockingNode(local_config("watches")) as node:
        for threads in (1, THREADS):
            events = node.events()
            run_python(BUSY_PROGRAM, str(node.address), str(threads), str(BUSY_SECONDS))
            suspected = 0
            with suppress(TimeoutError):
                while True:
                    if isinstance(events.get(timeout=0.1), MemberSuspected):
                        suspected += 1
            label = f"suspicions, {threads} threads of pure Python"
            yield summarize("embed", label, [suspected], "", "0")


LOCAL_WORKER_PROGRAM = """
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
    command = [sys.executable, "-c", LOCAL_WORKER_PROGRAM, name, str(WORKERS)]
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    workers: list[Any] = [subprocess.Popen(command, **pipes) for _ in range(WORKERS)]
    try:
        reports = [map(float, worker.stdout.readline().split()) for worker in workers]
    finally:
        for worker in workers:
            worker.communicate("")
    start_times, convergence_times = zip(*reports, strict=True)
    seconds = max(convergence_times) - max(start_times)
    label = f"{WORKERS} local workers, last start to convergence"
    return summarize("embed", label, [seconds], "s", "≤ 1")
