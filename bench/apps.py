"""Measures application features: rate limits, caches, sessions, key ownership and leader election.

If redis-py and redis-server are installed, runs against a local Redis server are interleaved.
"""

from __future__ import annotations

import os
import pickle
import time
from collections.abc import Iterator
from dataclasses import replace
from itertools import cycle
from secrets import token_hex
from typing import Any

import trio

from coterie import BlockingNode, Node
from coterie.adapters import use
from coterie.adapters.shared_values import SharedValues
from coterie.bench.agents import mebibytes, wait_for
from coterie.bench.embed import CALLS, config, micro, redis, repeat, run
from coterie.bench.measure import Measurement, Progress, compare
from coterie.bench.store_members import Members
from coterie.node.coordination.leadership import Candidate
from coterie.sim import Simulation

MEMBERS = 100

SUCCESSIONS = 5

SESSIONS = 10_000

SESSION = {"user": 17, "cart": "x" * 1000}
"""About 1 kB of session data."""

BENCH = "cachelib bench"
"""Name of the map that holds the sessions."""


def measure(progress: Progress) -> Iterator[Measurement]:
    with BlockingNode(config("here")) as node, redis() as server:
        use(node)
        progress("limits")
        yield from limits(node, server)
        progress("cached values")
        yield from hits(node, server)
        progress("sessions")
        yield from sessions(server)
    progress(f"owners of keys among {MEMBERS} members")
    yield from owners()
    progress("leader failover")
    yield from failover()
    progress(f"memory of two processes with {SESSIONS:,} sessions")
    yield from memory()


def owners() -> Iterator[Measurement]:
    """Measure how long it takes to look up the owner of a key in a large cluster."""
    sim, keys = Simulation(nodes=MEMBERS), cycle(f"job {number}" for number in range(10 * CALLS))
    sim.run_until(Simulation.converged, timeout=60)
    node = sim["n0"]
    ours = {
        f"owner(key), {MEMBERS} members": repeat(lambda: node.owner("job")),
        "owner(key), a different key per call": repeat(lambda: node.owner(next(keys))),
    }
    yield from compare("apps", ours, {}, "µs", micro, "≤ 5")


def failover() -> Iterator[Measurement]:
    """Measure the failover time after the leader's process is killed."""
    taken, leader = [], ""
    with Members(SUCCESSIONS + 3) as cluster:
        observer, *candidates = cluster.running
        for candidate in candidates:
            candidate.call(start_candidate)
        for _ in range(SUCCESSIONS):
            leader = observer.call(leader_after, leader)
            began = time.perf_counter()
            next(each for each in candidates if each.name == leader).kill()
            observer.call(leader_after, leader)
            taken.append(time.perf_counter() - began)
    yield Measurement.of("apps", "failover after the leader is killed", taken, "s", bar="≤ 1")


async def start_candidate(node: Node) -> None:
    Candidate(node, "job", majority=False)


async def leader_after(node: Node, previous: str) -> str:
    """Wait until a member other than `previous` is the leader, and return its name."""
    while True:
        leader = node.leader("job")
        if leader is not None and leader.name != previous:
            return leader.name
        await trio.sleep(0.005)


def limits(node: BlockingNode, server: Any) -> Iterator[Measurement]:
    """Measure a rate limit check, with a single key and with many keys."""
    limiter, clients = node.limiter("calls", rate=10**9, per=60.0), cycle(range(CALLS))
    ours = {
        "limiter.hit(key)": repeat(lambda: limiter.hit("ann")),
        f"limiter.hit(key), {CALLS:,} keys": repeat(lambda: limiter.hit(next(clients))),
    }

    def in_redis() -> bool:
        count: int = server.incr("ann")
        if count == 1:
            server.expire("ann", 60)
        return count <= 10**9

    beside = {"redis INCR": server and repeat(in_redis)}
    yield from compare("apps", ours, beside, "µs", micro, "≤ 40")


def hits(node: BlockingNode, server: Any) -> Iterator[Measurement]:
    """Measure a hit in the in-process cache."""
    cache = node.cache("prices")
    cache["milk"] = 120
    if server is not None:
        server.set("milk", 120)

    @cache.memoize
    def price(item: str) -> int:
        return len(item)

    ours = {
        "cache.get(key)": repeat(lambda: cache.get("milk")),
        "a memoized function": repeat(lambda: price("milk")),
    }
    theirs = {"redis GET": server and repeat(lambda: server.get("milk"))}
    yield from compare("apps", ours, theirs, "µs", micro, "≤ 2")


def sessions(server: Any) -> Iterator[Measurement]:
    """Measure loading and saving a session the way Flask-Session does."""
    values, key = SharedValues(BENCH), token_hex(16)

    def load_and_save() -> None:
        values.put(key, values.get(key, SESSION), 3600)

    def in_redis() -> None:
        held = server.get(key)
        session = pickle.loads(held) if held else SESSION  # noqa: S301
        server.set(key, pickle.dumps(session), ex=3600)

    ours = {"load and save a session": repeat(load_and_save)}
    beside = {"redis GET, SET": server and repeat(in_redis)}
    yield from compare("apps", ours, beside, "µs", micro)


def memory() -> Iterator[Measurement]:
    """Measure the private memory of a process that creates sessions and of one that replicates
    them.
    """
    program = "import sys; from coterie.bench import apps; apps.begin_sessions(int(sys.argv[1]))"
    began, received = map(float, run(program, str(SESSIONS)).split())
    for what, size in ("created", began), ("replicated", received):
        label = f"memory of a process that {what} {SESSIONS:,} sessions"
        yield Measurement.of("apps", label, [size], "MiB", bar="≤ 57")


def begin_sessions(number: int) -> None:
    """Create `number` sessions, and print the memory of this process and of a second replica."""
    with BlockingNode(config("here")) as node:
        use(node)
        values = SharedValues(BENCH, size=number)
        for _ in range(number):
            values.put(token_hex(16), SESSION | {"cart": token_hex(500)}, 3600)
        program = "import sys; from coterie.bench import apps; apps.receive_sessions(*sys.argv[1:])"
        received = run(program, str(node.address), str(number))
        print(mebibytes(os.getpid(), "Private_"), received)


def receive_sessions(address: str, number: str) -> None:
    """Join the node at `address`, wait for all sessions, and print this process's memory."""
    with BlockingNode(replace(config("there"), join=[address])) as node:
        wait_for(lambda: len(node.map(BENCH)) == int(number), "for all sessions")
        print(mebibytes(os.getpid(), "Private_"))
