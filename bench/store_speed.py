"""Measures store speed: replication latency, durable writes, startup and anti-entropy.

Equivalent runs against SQLite, and against Redis if it is installed, are interleaved.
"""

from __future__ import annotations

import sqlite3
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from functools import partial
from math import inf
from pathlib import Path
from socket import SOCK_STREAM
from statistics import quantiles
from typing import Any

import trio

from coterie import Node
from coterie.bench.agents import free_port, wait_for
from coterie.bench.embed import redis
from coterie.bench.measure import Comparison, Measurement, Progress
from coterie.bench.store_members import SYNC_TIMEOUT_SECONDS, Member, Members, count_alive, digest
from coterie.crdt import LWWMap
from coterie.node import EntryPut
from coterie.sim import Simulation
from coterie.sim.environment.trace import Kind, Record

of = partial(Measurement.of, "store")

# Replication latency.

MEMBERS = 16
PUT_INTERVAL_SECONDS = 0.05
PADDING_BYTES = 1_000
"""Padding in bytes for a second series of puts, which reveals how many copies each member gets."""
MISSING_SECONDS = 10.0
"""Time without a put after which the remaining puts count as missing."""
COPIES_SECONDS = 0.2
"""Time allowed for duplicates of the last put to arrive."""

# Durable writes.

ROUNDS = 5
TASKS = 64
BATCH = 100
"""Number of puts between two checkpoints of the writing task."""
ROWS = 2_000
"""Number of rows that SQLite commits one at a time."""

# An idle cluster.

IDLE_MEMBERS = 5
IDLE_ENTRIES = 1_000


def visible(number: int, progress: Progress) -> Iterator[Measurement]:
    """Measure the milliseconds from a put until the last other member can read it."""
    progress(f"starting {MEMBERS} members")
    with Members(MEMBERS) as cluster:
        cluster.settle()
        progress(f"{2 * number:,} puts")
        took, plain = put_for_all(cluster.running, number, 0)
        _, filled = put_for_all(cluster.running, number, PADDING_BYTES)
    what = f"put on one of {MEMBERS} members, until fully replicated"
    progress("repeating the puts with Redis replicas")
    theirs = redis_replicas(number)
    beside = Comparison("Redis") if theirs is None else Comparison.of("Redis", took, theirs)
    yield of(what, took, "ms", [beside], "≤ 5")
    yield of(f"{what}, p99", [quantiles(took, n=100)[-1]], "ms", bar="≤ 50")
    copies = (filled - plain) / (number * PADDING_BYTES * (MEMBERS - 1))
    yield of(f"copies of a put received per member, {MEMBERS} members", [copies], "", bar="≤ 1.5")


def put_for_all(members: Sequence[Member], number: int, size: int) -> tuple[list[float], int]:
    """Return each put's latency to the last member in ms, and the bytes that the readers
    received.
    """
    writer, *readers = members
    for reader in readers:
        reader.ask(read, f"puts of {size}", number)
    writer.call(put, f"puts of {size}", number, size, len(readers))
    arrived, received = zip(*[reader.answer() for reader in readers], strict=True)
    return [max(times) for times in zip(*arrived, strict=True)], sum(received)


async def put(node: Node, name: str, number: int, size: int, readers: int) -> None:
    """Wait for `readers` members to start watching, then put `number` timestamped entries."""
    listening = node.set(f"readers of {name}")
    async for _ in node.watch(f"readers of {name}"):
        if len(listening) == readers:
            break
    for at in range(number):
        node.map(name)[f"{at:05}"] = [time.monotonic_ns(), "x" * size]
        await trio.sleep(PUT_INTERVAL_SECONDS)


async def read(node: Node, name: str, number: int) -> tuple[list[float], int]:
    """Return the latency of each put in milliseconds, and the total bytes received meanwhile."""
    took: dict[object, float] = {}
    changes, before = node.watch(name), node.statistics().bytes_received
    node.set(f"readers of {name}").add(node.name)
    with trio.move_on_after(MISSING_SECONDS) as scope:
        async for change in changes:
            scope.deadline = trio.current_time() + MISSING_SECONDS
            if isinstance(change, EntryPut):
                took[change.key] = (time.monotonic_ns() - change.value[0]) / 1e6
            if len(took) == number:
                break
    await trio.sleep(COPIES_SECONDS)
    received = node.statistics().bytes_received - before
    return [took.get(f"{at:05}", inf) for at in range(number)], received


def redis_replicas(number: int) -> list[float] | None:
    """Return the latency of each put to all Redis replicas in ms, or None without Redis."""
    with ExitStack() as running:
        port = str(free_port(SOCK_STREAM))
        client = running.enter_context(redis("--bind", "127.0.0.1", "--port", port))
        if client is None:
            return None
        for _ in range(MEMBERS - 1):
            running.enter_context(redis("--replicaof", "127.0.0.1", port))
        wait_for(lambda: client.wait(MEMBERS - 1, 100) == MEMBERS - 1, "for the replicas")
        taken = []
        for at in range(number):
            began = time.perf_counter()
            client.set(f"{at:05}", at)
            client.wait(MEMBERS - 1, 1000)
            taken.append(1e3 * (time.perf_counter() - began))
            time.sleep(PUT_INTERVAL_SECONDS)
        return taken


# Durable writes.


def writes(number: int, progress: Progress) -> Iterator[Measurement]:
    """Measure the write throughput of a member with a data directory."""
    rates: dict[str, list[float]] = {name: [] for name in ("at once", "saved", "waits", "SQLite")}
    with tempfile.TemporaryDirectory(prefix="coterie-") as directory, ExitStack() as running:
        rows = rows_of_puts(Path(directory) / "rows")
        member = running.enter_context(closing(Member("disk", data=Path(directory) / "disk")))
        redis_buffered = running.enter_context(redis("--appendonly", "yes"))
        redis_fsync = running.enter_context(redis("--appendonly", "yes", "--appendfsync", "always"))
        theirs: dict[str, list[float]] = {"later": [], "sure": []}
        for turn in range(ROUNDS):
            progress(f"durable puts, {turn + 1} of {ROUNDS}")
            unsynced, saved = member.call(put_many, number, turn)
            rates["at once"].append(unsynced)
            rates["saved"].append(saved)
            rates["waits"].append(member.call(put_and_wait, number // 10, turn))
            rates["SQLite"].append(insert(rows, Path(directory) / f"{turn}.db"))
            if redis_buffered is not None and redis_fsync is not None:
                theirs["later"].append(redis_puts(redis_buffered, number // 10, 1))
                theirs["sure"].append(redis_puts(redis_fsync, number // 10, TASKS))
    alone = Comparison.of("SQLite", rates["waits"], rates["SQLite"])
    redises = [
        Comparison.of("Redis", rates[ours], theirs[how]) if theirs[how] else Comparison("Redis")
        for ours, how in (("at once", "later"), ("waits", "sure"))
    ]
    yield of("durable puts, without waiting", rates["at once"], "/s", redises[:1], "≥ 100,000")
    yield of("durable puts, until all are saved", rates["saved"], "/s")
    what = f"durable puts, {TASKS} tasks that await each put"
    yield of(what, rates["waits"], "/s", [alone, redises[1]], "≥ 10,000")


async def put_many(node: Node, number: int, turn: int) -> tuple[float, float]:
    """Return puts per second, measured until the last put returns and until all are persisted."""
    values = node.map("puts")
    began = time.perf_counter()
    for at in range(number):
        values.put(f"{turn}/{at:07}", at)
        if at % BATCH == BATCH - 1:
            await trio.lowlevel.checkpoint()
    returned = time.perf_counter()
    await node.sync(acks=1, timeout=60)
    return number / (returned - began), number / (time.perf_counter() - began)


async def put_and_wait(node: Node, number: int, turn: int) -> float:
    """Return puts per second for concurrent tasks that wait for each put to be persisted."""
    values, numbers = node.map("puts"), iter(range(number))

    async def work() -> None:
        for at in numbers:
            values.put(f"{turn}/{at:07}", -at)
            await node.sync(acks=1, timeout=60)

    began = time.perf_counter()
    async with trio.open_nursery() as nursery:
        for _ in range(TASKS):
            nursery.start_soon(work)
    return number / (time.perf_counter() - began)


def rows_of_puts(data: Path) -> list[tuple[bytes, bytes]]:
    """Return the database rows that a member writes for `ROWS` puts."""
    member = Member("rows", data=data)
    member.call(put_many, ROWS, 0)
    member.close()
    with closing(sqlite3.connect(data / "state.db")) as database:
        return database.execute("SELECT key, value FROM records LIMIT ?", [ROWS]).fetchall()


def insert(rows: Sequence[tuple[bytes, bytes]], path: Path) -> float:
    """Return SQLite's rows per second, with one transaction each and a member's durability."""
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute("PRAGMA journal_mode=WAL")
        database.execute("PRAGMA synchronous=FULL")
        database.execute("CREATE TABLE records (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID")
        began = time.perf_counter()
        for row in rows:
            database.execute("INSERT OR REPLACE INTO records VALUES (?, ?)", row)
        return len(rows) / (time.perf_counter() - began)


def redis_puts(client: Any, number: int, pipeline_size: int) -> float:
    began = time.perf_counter()
    for first in range(0, number, pipeline_size):
        with client.pipeline(transaction=False) as pipeline:
            for at in range(first, first + pipeline_size):
                pipeline.set(f"{at:07}", at)
            pipeline.execute()
    return number / (time.perf_counter() - began)


# An idle cluster.


def idle(seconds: int, progress: Progress) -> Iterator[Measurement]:
    """Count the extra datagrams that an idle cluster with data sends compared with an empty one."""
    progress(f"{seconds:,} s of {IDLE_MEMBERS} simulated members, with and without data")
    sent = []
    for number in (0, IDLE_ENTRIES):
        sim = Simulation(nodes=IDLE_MEMBERS)
        sim.run_until(Simulation.converged, timeout=60)
        for node in sim.nodes:
            node.map("quiet").update({f"{node.name} {at}": at for at in range(number)})
        sim.run_until(Simulation.converged, timeout=60)
        sim.run(60.0)
        before = sim.messages
        sim.run(float(seconds))
        sent.append(sim.messages - before)
    what = f"datagrams for data in {seconds:,} s without writes"
    yield of(what, [sent[1] - sent[0]], "", bar="0")


UPDATE_BATCH_ENTRIES = 10_000
"""Number of entries written per call."""
SHORT, LONG = 16, 1_000
"""Value lengths, in characters."""
DIGEST_SAMPLES = 50
"""Number of times that the digest is timed, each after one change."""
ONE_IN = 1_000
"""One in every `ONE_IN` entries differs."""
RESPONSE_WINDOW_SECONDS = 0.005
"""A timer that fires within this virtual time after a datagram is part of the response to it."""


def pairs(numbers: Iterable[int], size: int) -> dict[str | bytes, str]:
    """Return one entry per number, with values of `size` characters."""
    return {f"key-{at:07}": f"{at:0{size}}" for at in numbers}


# Real members.


def entries(number: int, progress: Progress) -> Iterator[Measurement]:
    """Measure startup from disk with `number` entries, and the initial sync of a new member."""
    with tempfile.TemporaryDirectory(prefix="coterie-") as directory:
        progress(f"writing {number:,} entries")
        member = Member("full", data=Path(directory) / "full")
        member.call(fill, number)
        member.close()
        progress("starting a member from disk")
        with ExitStack() as running:
            empty = running.enter_context(closing(Member("empty")))
            member = running.enter_context(closing(Member("full", data=Path(directory) / "full")))
            held, wanted = member.memory, member.call(digest)
            progress("adding a member")
            newcomer = running.enter_context(closing(Member("new", [member.address])))
            synced = newcomer.catch_up(wanted)
            memory = [held, newcomer.memory]
            wait_for(lambda: member.call(count_alive) == 2, "to see each other")
            hashed = member.call(digests)
            beside = len("key-0000000") + SHORT
            each = [(used - empty.memory) * 2**20 / number - beside for used in memory]
    what = f"{number:,} entries"
    yield of(f"{what}: startup from disk", [member.started], "s", bar="≤ 8")
    yield of(f"{what}: initial sync", [synced], "s", bar="≤ 40")
    yield of(f"{what}: memory excluding key and value", each, "bytes/entry", bar="≤ 500")
    yield of(f"{what}: digest after one change", hashed, "ms", bar="≤ 0.1")


async def fill(node: Node, number: int) -> None:
    """Write `number` entries, and wait until they are persisted."""
    for first in range(0, number, UPDATE_BATCH_ENTRIES):
        node.map("many").update(
            pairs(range(first, min(number, first + UPDATE_BATCH_ENTRIES)), SHORT)
        )
        await node.sync(acks=1, timeout=SYNC_TIMEOUT_SECONDS)


async def digests(node: Node) -> list[float]:
    """Return samples of the milliseconds needed to compute the digest after one change."""
    taken = []
    for number in range(DIGEST_SAMPLES):
        node.map("many")["key-0000000"] = f"{number:0{SHORT}}"
        began = time.perf_counter()
        node.digest()
        taken.append(1e3 * (time.perf_counter() - began))
        await trio.sleep(0.01)
    return taken


# Simulated members.


def few_differ(number: int, progress: Progress) -> Iterator[Measurement]:
    """Measure the sync of two members when a few of many large entries differ."""
    changed = pairs(range(0, number, ONE_IN), LONG)
    what = f"{len(changed)} of {number:,} entries of {LONG:,} bytes differ"
    progress(what)
    sim = filled(number, LONG)
    encoded = len(LWWMap("a").update(changed).to_bytes())
    for how, away, bar in (("pull", cut_off, "≤ 1.2"), ("range sync", absent, "≤ 2")):
        changed = {key: value[::-1] for key, value in changed.items()}
        sent, trips = exchange(sim, changed, away)
        yield of(f"{what}, by {how}", [sent / encoded], "times their size", bar=bar)
        yield of(f"{what}, by {how}: round trips", [trips], "", bar="≤ 3")


def one_differs(number: int, progress: Progress) -> Iterator[Measurement]:
    """Measure the sync of two members when one of `number` entries differs."""
    progress(f"{number:,} entries, one of which differs")
    sent, _ = exchange(filled(number, SHORT), {"key-0000000": "other"}, cut_off)
    yield of(f"1 of {number:,} entries differs, by pull", [sent], "bytes", bar="≤ 4,000")


def filled(number: int, size: int) -> Simulation:
    sim = Simulation(nodes=2, keep=True)
    sim.run_until(Simulation.converged, timeout=60)
    for first in range(0, number, UPDATE_BATCH_ENTRIES):
        numbers = range(first, min(number, first + UPDATE_BATCH_ENTRIES))
        sim["n0"].map("many").update(pairs(numbers, size))
        sim.run_until(Simulation.converged, timeout=SYNC_TIMEOUT_SECONDS)
    # Let all members truncate their logs.
    sim.run(10.0)
    return sim


def cut_off(sim: Simulation, change: Callable[[], object]) -> None:
    """Apply `change` during a brief partition, so that it is still in the writer's log."""
    sim.partition({"n0"}, {"n1"})
    change()
    sim.run(0.1)
    sim.heal()


def absent(sim: Simulation, change: Callable[[], object]) -> None:
    """Apply `change` while a member is away long enough for the writer to truncate its log."""
    sim["n1"].leave()
    sim.run(5.0)
    change()
    sim.run(5.0)
    sim["n1"].restart()


def exchange(
    sim: Simulation,
    changed: Mapping[str | bytes, str],
    away: Callable[[Simulation, Callable[[], object]], None],
) -> tuple[int, float]:
    """Return the bytes and round trips that a member needs to catch up after being `away`."""
    away(sim, lambda: sim["n0"].map("many").update(changed))
    first = len(sim.log)
    sim.run_until(Simulation.converged, timeout=SYNC_TIMEOUT_SECONDS)
    log = sim.log[first:]
    sent = sum(len(event.payload) for event in log if event.kind is Kind.DELIVER)
    return sent, round_trips(log, first)


def round_trips(log: Sequence[Record], first: int) -> float:
    """Return the length of the longest request-response chain, in round trips.

    `first` is the index of `log[0]` in the complete log.
    """
    longest = 0
    depths: list[int] = []
    latest: dict[int, tuple[int, int]] = {}
    """For each node, the time of its last datagram and the chain length at that point."""
    for event in log:
        at, depth = latest.get(event.node, (0, 0))
        if event.kind is Kind.DELIVER:
            depth = 1 + (depths[event.cause - first] if event.cause >= first else 0)
            latest[event.node] = event.at, depth
            longest = max(longest, depth)
        elif event.at - at > RESPONSE_WINDOW_SECONDS * 1e9:
            depth = 0
        depths.append(depth)
    return longest / 2
