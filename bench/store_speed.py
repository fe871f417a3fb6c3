"""Measures how fast the store is: puts until all members have them, puts on a disk, a start with
many entries, and finding the few that differ.

Redis and SQLite, where they are there, do the same beside it, in turns with ours.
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
from coterie.bench.measure import Beside, Figure, Progress
from coterie.bench.store_members import SYNC_SECONDS_MAX, Member, Members, digest, sees
from coterie.crdt import LWWMap
from coterie.node import EntryPut
from coterie.sim import Simulation
from coterie.sim.environment.trace import Kind, Record

of = partial(Figure.of, "store")

# Until all members have a put.

MEMBERS = 16
PUT_INTERVAL_SECONDS = 0.05
"""Seconds between two puts."""
FILLED = 1_000
"""Bytes that are put again, to see how often each member gets them."""
MISSING_SECONDS = 10.0
"""Seconds without any put after which the rest counts as missing."""
COPIES_SECONDS = 0.2
"""Seconds in which further copies of the last put may arrive."""

# Puts on a disk.

TURNS = 5
TASKS = 64
BATCH = 100
"""Puts of a program between two of its awaits."""
ROWS = 2_000
"""Rows that SQLite saves one by one."""

# A quiet cluster.

IDLE_MEMBERS = 5
IDLE_ENTRIES = 1_000


def visible(number: int, say: Progress) -> Iterator[Figure]:
    """One of many members puts entries: milliseconds until the last of the others can read each."""
    say(f"{MEMBERS} members start")
    with Members(MEMBERS) as cluster:
        cluster.settle()
        say(f"{2 * number:,} puts")
        took, plain = put_for_all(cluster.running, number, 0)
        _, filled = put_for_all(cluster.running, number, FILLED)
    what = f"put on one of {MEMBERS} members, until all have it"
    say("the same puts with replicas of Redis")
    theirs = redis_replicas(number)
    beside = Beside("Redis") if theirs is None else Beside.of("Redis", took, theirs)
    yield of(what, took, "ms", [beside], "≤ 5")
    yield of(f"{what}, 99%", [quantiles(took, n=100)[-1]], "ms", bar="≤ 50")
    copies = (filled - plain) / (number * FILLED * (MEMBERS - 1))
    yield of(f"copies of a put that each of {MEMBERS} members gets", [copies], "", bar="≤ 1.5")


def put_for_all(members: Sequence[Member], number: int, size: int) -> tuple[list[float], int]:
    """The milliseconds until the last member has each put, and the bytes that the others got."""
    writer, *readers = members
    for reader in readers:
        reader.ask(read, f"puts of {size}", number)
    writer.call(put, f"puts of {size}", number, size, len(readers))
    arrived, received = zip(*[reader.answer() for reader in readers], strict=True)
    return [max(times) for times in zip(*arrived, strict=True)], sum(received)


async def put(node: Node, name: str, number: int, size: int, readers: int) -> None:
    """Put entries with the time, when that many others read them."""
    listening = node.set(f"readers of {name}")
    async for _ in node.watch(f"readers of {name}"):
        if len(listening) == readers:
            break
    for at in range(number):
        node.map(name)[f"{at:05}"] = [time.monotonic_ns(), "x" * size]
        await trio.sleep(PUT_INTERVAL_SECONDS)


async def read(node: Node, name: str, number: int) -> tuple[list[float], int]:
    """The milliseconds until each put could be read, and the bytes of all datagrams meanwhile."""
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
    """The milliseconds until as many replicas of a Redis server have a put."""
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


# Puts on a disk.


def writes(number: int, say: Progress) -> Iterator[Figure]:
    """Puts in a member with a disk."""
    rates: dict[str, list[float]] = {name: [] for name in ("at once", "saved", "waits", "SQLite")}
    with tempfile.TemporaryDirectory(prefix="coterie-") as folder, ExitStack() as running:
        rows = rows_of_puts(Path(folder) / "rows")
        member = running.enter_context(closing(Member("disk", data=Path(folder) / "disk")))
        later = running.enter_context(redis("--appendonly", "yes"))
        sure = running.enter_context(redis("--appendonly", "yes", "--appendfsync", "always"))
        theirs: dict[str, list[float]] = {"later": [], "sure": []}
        for turn in range(TURNS):
            say(f"puts on a disk, {turn + 1} of {TURNS}")
            at_once, saved = member.call(put_many, number, turn)
            rates["at once"].append(at_once)
            rates["saved"].append(saved)
            rates["waits"].append(member.call(put_and_wait, number // 10, turn))
            rates["SQLite"].append(insert(rows, Path(folder) / f"{turn}.db"))
            if later is not None and sure is not None:
                theirs["later"].append(redis_puts(later, number // 10, 1))
                theirs["sure"].append(redis_puts(sure, number // 10, TASKS))
    alone = Beside.of("SQLite", rates["waits"], rates["SQLite"])
    redises = [
        Beside.of("Redis", rates[ours], theirs[how]) if theirs[how] else Beside("Redis")
        for ours, how in (("at once", "later"), ("waits", "sure"))
    ]
    yield of("puts on a disk, not waiting", rates["at once"], "/s", redises[:1], "≥ 100,000")
    yield of("the same, until all are saved", rates["saved"], "/s")
    what = f"puts on a disk, {TASKS} tasks that wait for each"
    yield of(what, rates["waits"], "/s", [alone, redises[1]], "≥ 10,000")


async def put_many(node: Node, number: int, turn: int) -> tuple[float, float]:
    """Puts a second, until the last one has returned, and until all are saved."""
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
    """Puts a second of tasks that wait until each of theirs is saved."""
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
    """The rows that a member saves for some puts."""
    member = Member("rows", data=data)
    member.call(put_many, ROWS, 0)
    member.close()
    with closing(sqlite3.connect(data / "state.db")) as database:
        return database.execute("SELECT key, value FROM records LIMIT ?", [ROWS]).fetchall()


def insert(rows: Sequence[tuple[bytes, bytes]], path: Path) -> float:
    """Rows a second that SQLite saves, in a transaction each, as safely as a member does."""
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute("PRAGMA journal_mode=WAL")
        database.execute("PRAGMA synchronous=FULL")
        database.execute("CREATE TABLE records (key BLOB PRIMARY KEY, value BLOB) WITHOUT ROWID")
        began = time.perf_counter()
        for row in rows:
            database.execute("INSERT OR REPLACE INTO records VALUES (?, ?)", row)
        return len(rows) / (time.perf_counter() - began)


def redis_puts(client: Any, number: int, together: int) -> float:
    began = time.perf_counter()
    for first in range(0, number, together):
        with client.pipeline(transaction=False) as pipeline:
            for at in range(first, first + together):
                pipeline.set(f"{at:07}", at)
            pipeline.execute()
    return number / (time.perf_counter() - began)


# A quiet cluster.


def idle(seconds: int, say: Progress) -> Iterator[Figure]:
    """Datagrams of a cluster that has data and no writes, beyond those of one without data."""
    say(f"{seconds:,} s of {IDLE_MEMBERS} simulated members, without data and with it")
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


AT_ONCE = 10_000
"""Entries that are written in one call."""
SHORT, LONG = 16, 1_000
"""Characters in a value."""
HASHED = 50
"""Changes after which the digest is taken."""
ONE_IN = 1_000
"""One entry in that many differs."""
NEAR_SECONDS = 0.005
"""Virtual seconds: a timer that ends this soon after a datagram belongs to the answer to it."""


def pairs(numbers: Iterable[int], size: int) -> dict[str | bytes, str]:
    """Entries with values of that many characters."""
    return {f"key-{at:07}": f"{at:0{size}}" for at in numbers}


# Real members.


def entries(number: int, say: Progress) -> Iterator[Figure]:
    """A member with many entries starts from its disk, and a newcomer joins it."""
    with tempfile.TemporaryDirectory(prefix="coterie-") as folder:
        say(f"{number:,} entries are written")
        member = Member("full", data=Path(folder) / "full")
        member.call(fill, number)
        member.close()
        say("a member starts with them")
        with ExitStack() as running:
            empty = running.enter_context(closing(Member("empty")))
            member = running.enter_context(closing(Member("full", data=Path(folder) / "full")))
            held, wanted = member.memory, member.call(digest)
            say("a newcomer joins it")
            newcomer = running.enter_context(closing(Member("new", [member.address])))
            synced = newcomer.catch_up(wanted)
            memory = [held, newcomer.memory]
            wait_for(lambda: member.call(sees) == 2, "to see each other")
            hashed = member.call(digests)
            beside = len("key-0000000") + SHORT
            each = [(used - empty.memory) * 2**20 / number - beside for used in memory]
    what = f"{number:,} entries"
    yield of(f"{what}: start from a disk", [member.started], "s", bar="≤ 8")
    yield of(f"{what}: a newcomer has all", [synced], "s", bar="≤ 40")
    yield of(f"{what}: memory beside key and value", each, "bytes each", bar="≤ 500")
    yield of(f"{what}: digest after one change", hashed, "ms", bar="≤ 0.1")


async def fill(node: Node, number: int) -> None:
    """Write that many entries, and wait until they are on the disk."""
    for first in range(0, number, AT_ONCE):
        node.map("many").update(pairs(range(first, min(number, first + AT_ONCE)), SHORT))
        await node.sync(acks=1, timeout=SYNC_SECONDS_MAX)


async def digests(node: Node) -> list[float]:
    """The milliseconds of a digest after one change, again and again."""
    taken = []
    for number in range(HASHED):
        node.map("many")["key-0000000"] = f"{number:0{SHORT}}"
        began = time.perf_counter()
        node.digest()
        taken.append(1e3 * (time.perf_counter() - began))
        await trio.sleep(0.01)
    return taken


# Simulated members.


def few_differ(number: int, say: Progress) -> Iterator[Figure]:
    """Of many large entries, some differ: two members find and exchange them."""
    changed = pairs(range(0, number, ONE_IN), LONG)
    what = f"{len(changed)} of {number:,} entries of {LONG:,} bytes differ"
    say(what)
    sim = filled(number, LONG)
    encoded = len(LWWMap("a").update(changed).to_bytes())
    for how, away, bar in (("log", cut_off, "≤ 1.2"), ("full comparison", absent, "≤ 2")):
        changed = {key: value[::-1] for key, value in changed.items()}
        sent, trips = exchange(sim, changed, away)
        yield of(f"{what}, by {how}", [sent / encoded], "times their bytes", bar=bar)
        yield of(f"{what}, by {how}: round trips", [trips], "", bar="≤ 3")


def one_differs(number: int, say: Progress) -> Iterator[Figure]:
    """Of very many entries, one differs."""
    say(f"{number:,} entries, one of which differs")
    sent, _ = exchange(filled(number, SHORT), {"key-0000000": "other"}, cut_off)
    yield of(f"1 of {number:,} entries differs, by log", [sent], "bytes", bar="≤ 4,000")


def filled(number: int, size: int) -> Simulation:
    sim = Simulation(nodes=2, keep=True)
    sim.run_until(Simulation.converged, timeout=60)
    for first in range(0, number, AT_ONCE):
        numbers = range(first, min(number, first + AT_ONCE))
        sim["n0"].map("many").update(pairs(numbers, size))
        sim.run_until(Simulation.converged, timeout=SYNC_SECONDS_MAX)
    sim.run(10.0)  # all logs are cut
    return sim


def cut_off(sim: Simulation, change: Callable[[], object]) -> None:
    """Let a member miss a change for a moment, so that the other one still has it in its log."""
    sim.partition({"n0"}, {"n1"})
    change()
    sim.run(0.1)
    sim.heal()


def absent(sim: Simulation, change: Callable[[], object]) -> None:
    """Let a member leave and come back: the other one has cut its log meanwhile."""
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
    """The bytes and the round trips until a member has what changed while it was `away`."""
    away(sim, lambda: sim["n0"].map("many").update(changed))
    first = len(sim.log)
    sim.run_until(Simulation.converged, timeout=SYNC_SECONDS_MAX)
    log = sim.log[first:]
    sent = sum(len(event.payload) for event in log if event.kind is Kind.DELIVER)
    return sent, round_trips(log, first)


def round_trips(log: Sequence[Record], first: int) -> float:
    """The most datagrams of which each answers the one before, as round trips. `first` is the place
    of these events in the whole log.
    """
    longest = 0
    depths: list[int] = []
    latest: dict[int, tuple[int, int]] = {}
    """By node, when it last got a datagram, and how many came before that."""
    for event in log:
        at, depth = latest.get(event.node, (0, 0))
        if event.kind is Kind.DELIVER:
            depth = 1 + (depths[event.cause - first] if event.cause >= first else 0)
            latest[event.node] = event.at, depth
            longest = max(longest, depth)
        elif event.at - at > NEAR_SECONDS * 1e9:
            depth = 0
        depths.append(depth)
    return longest / 2
