"""Compares coterie with whichever other products are installed, using interleaved runs.

Their executables must be on the PATH. CPU time is measured in the servers, which reduces the
influence of other load on the host.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from multiprocessing import Pipe, Process
from multiprocessing.connection import Connection
from pathlib import Path
from resource import RUSAGE_CHILDREN, getrusage
from shutil import which
from socket import SOCK_STREAM
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import trio

from coterie import Node
from coterie.bench import crdt, embed, peers_clusters
from coterie.bench.against import release_name
from coterie.bench.agents import cpu_seconds, free_port, wait_for
from coterie.bench.measure import RUNS, Measurement, Progress, row
from coterie.bench.peers_requests import over_grpc, over_http
from coterie.bench.store_members import Member, Members, digest
from coterie.bench.store_speed import fill
from coterie.node import EntryPut

ROUNDS = 3
ENTRIES = 100_000
"""Number of entries in the large data set cases. `--full` uses ten times as many."""

WATCHERS = 1000
PUTS = 20_000
WRITES = 300
"""Number of writes whose notification latency is measured."""
PAUSE_SECONDS = 0.005

IDLE_SECONDS = 0.05
"""A member counts as idle when it uses less CPU time than this per second."""

REDIS_BATCH_ENTRIES = 10_000
"""Number of entries sent to Redis per command."""


def measure(progress: Progress, *, full: bool = False, against: str = "") -> Iterator[Measurement]:
    """Run all comparisons, including one with the release in the interpreter `against`, if set."""
    cases: dict[str, Callable[[], Iterator[Measurement]]] = {
        "startup from disk and initial sync": partial(large_data_set, ENTRIES * 10**full),
        "watchers of other names": watchers,
        "writes that another process reads": notified,
        "HTTP": over_http,
        "gRPC": partial(over_grpc, against),
        "process startup and shutdown": partial(process_lifetime, against),
        "values": partial(values, progress),
        "idle members": peers_clusters.idle,
        "members that start concurrently": partial(peers_clusters.started, 48 if full else 16),
    }
    for size in (5, 16, 48) if full else (5,):
        cases[f"faults among {size} agents"] = partial(peers_clusters.faults, size)
    if against:
        cases["the simulator"] = partial(simulator, against)
    for what, case in cases.items():
        progress(what)
        yield from case()


# Redis.


class Redis(NamedTuple):
    pid: int
    port: int
    client: Any
    started: float
    """The CPU seconds that the server used before it first responded."""


def has_redis() -> bool:
    return which("redis-server") is not None and find_spec("redis") is not None


@contextmanager
def redis_server(directory: str, *options: str) -> Iterator[Redis]:
    import redis  # type: ignore[import-not-found,unused-ignore]

    port = free_port(SOCK_STREAM)
    argv = ["redis-server", "--bind", "127.0.0.1", "--save", "", "--dir", directory]
    argv += ["--port", str(port), "--repl-diskless-sync-delay", "0", *options]
    with subprocess.Popen(argv, stdout=subprocess.DEVNULL) as server:
        try:
            client = redis.Redis(port=port)

            def answers() -> bool:
                try:
                    return bool(client.ping())
                except redis.ConnectionError:
                    return False

            wait_for(answers, "for Redis to respond")
            yield Redis(server.pid, port, client, cpu_seconds(server.pid))
        finally:
            server.kill()


# Large data sets.


def large_data_set(number: int) -> Iterator[Measurement]:
    """Measure startup from disk, for both the writer and a replica, and a new member's sync."""
    ours, theirs = our_data(number), their_data(number) if has_redis() else ()
    about = [
        ("startup of the writer", "s", "≤ 8 times", 1.0),
        ("startup of a replica", "s", "≤ 8 times", 1.0),
        ("initial sync, per entry", "µs", "≤ 22 times", 1e6 / number),
    ]
    for at, (what, unit, bar, scale) in enumerate(about):
        mine, others = ([each * scale for each in taken[at : at + 1]] for taken in (ours, theirs))
        yield row(f"{number:,} entries: {what}, CPU time", unit, bar, mine, {"redis": others})


def our_data(number: int) -> tuple[float, float, float]:
    with TemporaryDirectory() as directory, ExitStack() as stack:

        def member(name: str, *join: str) -> Member:
            started = Member(name, join, Path(directory, name))
            stack.callback(started.close)
            return started

        nothing = member("nothing")
        idle = nothing.cpu_seconds
        writer = member("writer")
        writer.call(fill, number)
        wanted, before = writer.call(digest), writer.cpu_seconds
        other = member("other", writer.address)
        other.catch_up(wanted)
        sync = writer.cpu_seconds - before + other.cpu_seconds - idle
        used = 0.0
        # Wait until the member has finished writing a compact copy of the received data.
        while other.cpu_seconds - used > IDLE_SECONDS:
            used = other.cpu_seconds
            time.sleep(1.0)
        other.close()
        writer.close()
        again = [member(name).cpu_seconds - idle for name in ("writer", "other")]
        return again[0], again[1], sync


def their_data(number: int) -> tuple[float, float, float]:
    with TemporaryDirectory() as directory, TemporaryDirectory() as empty:
        with redis_server(directory) as first:
            for low in range(0, number, REDIS_BATCH_ENTRIES):
                keys = range(low, min(number, low + REDIS_BATCH_ENTRIES))
                first.client.mset({f"key-{key:07}": f"{key:016}" for key in keys})
            first.client.save()
        with redis_server(directory) as again:
            before = cpu_seconds(again.pid)
            with redis_server(empty, "--replicaof", "127.0.0.1", str(again.port)) as copy:
                wait_for(lambda: copy.client.dbsize() == number, "for the replica")
                sync = cpu_seconds(again.pid) - before + cpu_seconds(copy.pid)
            return again.started, again.started, sync


# Change notifications.


def watchers() -> Iterator[Measurement]:
    """Measure the cost of a put while other names are being watched."""
    member = Member("watched")
    with closing(member):
        taken = [[member.call(puts, number) for number in (0, WATCHERS)] for _ in range(RUNS)]
    none, many = zip(*taken, strict=True)
    what = f"a put, with {WATCHERS:,} watchers of other names"
    yield row(what, "µs", "≤ 1.2 times", many, {"without watchers": none})


async def puts(node: Node, number: int) -> float:
    """Return the CPU microseconds per put with `number` watchers on other names."""
    watching = [node.watch(f"other-{each}") for each in range(number)]
    carts, began = node.map("carts"), time.process_time()
    for each in range(PUTS):
        carts["cart"] = each
    del watching
    return (time.process_time() - began) / PUTS * 1e6


def notified() -> Iterator[Measurement]:
    """Measure the time from a write until another process has read the value."""
    ours, theirs = list[float](), list[float]()
    for _ in range(ROUNDS):
        with Members(2) as members:
            writer, reader = members.running
            reader.ask(median_latency)
            writer.call(write)
            ours.append(reader.answer())
        if has_redis():
            theirs.append(redis_notified())
    what = "a write until another process has read it"
    yield row(what, "ms", "≤ 1 times", ours, {"redis": theirs})


async def median_latency(node: Node) -> float:
    """Watch for writes, and return their median latency in milliseconds."""
    took = list[float]()
    async for change in node.watch("times"):
        if isinstance(change, EntryPut):
            took.append((time.monotonic_ns() - change.value) / 1e6)
            if len(took) == WRITES:
                break
    return median(took)


async def write(node: Node) -> None:
    times = node.map("times")
    # Give the reader time to start watching.
    await trio.sleep(0.5)
    for number in range(WRITES):
        times[f"{number}"] = time.monotonic_ns()
        await trio.sleep(PAUSE_SECONDS)


def redis_notified() -> float:
    with TemporaryDirectory() as directory, redis_server(directory) as server:
        pipe, theirs = Pipe()
        reader = Process(target=redis_subscriber, args=(server.port, theirs))
        reader.start()
        pipe.recv()
        for _ in range(WRITES):
            with server.client.pipeline(transaction=False) as both:
                both.set("time", time.monotonic_ns()).publish("changed", "time").execute()
            time.sleep(PAUSE_SECONDS)
        took: float = pipe.recv()
        reader.join()
        return took


def redis_subscriber(port: int, pipe: Connection) -> None:
    """Subscribe to changes, read each changed key, and send the median latency to `pipe`."""
    import redis

    client, took = redis.Redis(port=port), list[float]()
    subscription = client.pubsub()
    subscription.subscribe("changed")
    for message in subscription.listen():  # type: ignore[no-untyped-call,unused-ignore]
        if message["type"] != "message":
            pipe.send(None)
            continue
        value: Any = client.get(message["data"])
        took.append((time.monotonic_ns() - int(value)) / 1e6)
        if len(took) == WRITES:
            break
    pipe.send(median(took))


# An earlier release.


def earlier(
    what: str,
    unit: str,
    bar: str,
    against: str,
    measured: Callable[[Sequence[str]], float],
    turns: int = RUNS,
) -> Measurement:
    """Compare a measurement with the release in `against`, if that release supports it.

    `measured` is called with the command that starts each interpreter.
    """
    ours, theirs = list[float](), list[float]()
    for _ in range(turns):
        ours.append(measured([sys.executable]))
        if against:
            with suppress(subprocess.CalledProcessError):
                theirs.append(measured([against, "-E", "-P"]))
    return row(what, unit, bar, ours, {release_name(against): theirs} if against else {})


def process_lifetime(against: str) -> Iterator[Measurement]:
    def lived(python: Sequence[str]) -> float:
        before = getrusage(RUSAGE_CHILDREN)
        embed.run(embed.BEGINS, python=python)
        after = getrusage(RUSAGE_CHILDREN)
        return 1e3 * (after.ru_utime - before.ru_utime + after.ru_stime - before.ru_stime)

    what = "a process that imports coterie, starts a node, writes and leaves: CPU time"
    yield earlier(what, "ms", "≤ 0.7 times", against, lived)


SIMULATOR = """
import time
try:
    from coterie.bench import sim
except ImportError:  # release 0.1.0
    from bench import sim
sim.perf_counter = time.process_time
sim.WINDOW_SECONDS = sim.WINDOWS = {100: 3.0}
sim.swarm = lambda: [1.0]
print(*[each.value for each in sim.measure(lambda _: None) if each.what == "100 members, bare"])
"""


def simulator(against: str) -> Iterator[Measurement]:
    """Measure one case of `coterie bench sim` per second of CPU time."""

    def speed(python: Sequence[str]) -> float:
        return float(embed.run(SIMULATOR, python=python))

    what = "simulator, 100 members, bare"
    yield earlier(what, "virtual s/s", "≥ 1 times", against, speed, turns=5)


# Values.


def values(progress: Progress) -> Iterator[Measurement]:
    """Compare counters with loro, and full-state encoding with pycrdt."""
    pairs = [(f"k{number:07}", f"v{number:015}") for number in range(ENTRIES)]
    yield from (replace(each, bar="≥ 1 times") for each in crdt.increments(pairs, progress))
    for each in crdt.encodings(pairs, progress):
        yield replace(each, bar="≥ 0.15 times" if "to_bytes" in each.what else "")
