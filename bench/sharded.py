"""Measures sharded maps across eight processes, compared with Redis if it is installed."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from multiprocessing import get_context
from multiprocessing.connection import Connection
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from coterie import BlockingNode, Config
from coterie.bench.agents import mebibytes
from coterie.bench.measure import Comparison, Measurement, Progress
from coterie.bench.peers import has_redis, redis_server

PROCESSES = 8
ENTRIES = 20_000
"""Number of entries. `--full` uses 100,000."""
CALLS = 500
MANY = 100
MAP = "bench"


class Member:
    """A process that runs a node and executes functions on request."""

    def __init__(self, number: int, *join: str, **settings: Any) -> None:
        spawn = get_context("spawn")
        self._pipe, theirs = spawn.Pipe()
        self.process = spawn.Process(
            target=serve, args=(theirs, number, join, settings), daemon=True
        )
        self.process.start()
        self.address: str = self._pipe.recv()

    def begin(self, function: Callable[..., Any], *args: Any) -> None:
        """Start running `do(node, *args)` in the process, without waiting."""
        self._pipe.send((function, args))

    def end(self) -> Any:
        """Wait for the function started by `begin`, and return its result."""
        return self._pipe.recv()

    def call(self, function: Callable[..., Any], *args: Any) -> Any:
        """Run `do(node, *args)` in the process, and return its result."""
        self.begin(function, *args)
        return self.end()

    @property
    def memory(self) -> float:
        """The private memory of the process, in MiB."""
        assert self.process.pid is not None
        return mebibytes(self.process.pid, "Private_")


def serve(pipe: Connection, number: int, join: tuple[str, ...], settings: dict[str, Any]) -> None:
    config = Config(name=f"p{number}", bind="127.0.0.1:0", join=join, profile="local", **settings)
    with BlockingNode(config) as node:
        pipe.send(str(node.address))
        while True:
            function, args = pipe.recv()
            pipe.send(function(node, *args))


def measure(progress: Progress, *, full: bool = False) -> Iterator[Measurement]:
    number = 5 * ENTRIES if full else ENTRIES
    with ExitStack() as stack:
        progress(f"starting {PROCESSES} processes")
        members = [Member(0)]
        members += [Member(each, members[0].address) for each in range(1, PROCESSES)]
        for member in members:
            stack.callback(member.process.kill)
        members[0].call(put_some, 0, 1, 1)
        for member in members:
            member.call(wait_until_replicated, PROCESSES)
        before = sum(member.memory for member in members)
        progress(f"{number:,} entries")
        for each, member in enumerate(members):
            member.begin(put_some, each, number, PROCESSES)
        for member in members:
            member.end()
        calls = members[0].call(time_calls, number)
        redis = theirs(number) if has_redis() else {}
        bars = {"here": "≤ 0.1 times", "elsewhere": "≤ 10 times", "put": "≤ 12 times"}
        for what, times in calls.items():
            beside = Comparison.of("redis", times, redis[what]) if redis else Comparison("redis")
            yield Measurement.of(
                "sharded", LABELS[what], times, "µs", [beside], bars.get(what, "≤ 6 times")
            )
        # Allow time for log truncation and for anti-entropy between the replicas.
        time.sleep(3)
        held = sum(member.memory for member in members) - before
        alone = Member(99)
        stack.callback(alone.process.kill)
        empty = alone.memory
        alone.call(fill_map, number)
        one = alone.memory - empty
        what = f"total memory for {number:,} entries, relative to one node.map"
        yield Measurement.of("sharded", what, [held / one], "times", [], "≤ 2.6")
        progress("adding a member")
        sent = sum(member.call(bytes_sent) for member in members)
        members.append(Member(PROCESSES, members[0].address))
        stack.callback(members[-1].process.kill)
        members[-1].call(wait_until_replicated, PROCESSES + 1)
        sent = sum(member.call(bytes_sent) for member in members) - sent
        what = "traffic of a join, relative to the new member's data"
        yield Measurement.of(
            "sharded", what, [sent / members[-1].call(bytes_held)], "times", [], "≤ 1.2"
        )
        progress("killing a member")
        members.pop(3).process.kill()
        began = time.monotonic()
        for member in members:
            member.call(wait_until_replicated, PROCESSES)
        what = "full redundancy after a member is killed"
        yield Measurement.of("sharded", what, [time.monotonic() - began], "s", [], "≤ 10")


LABELS = {
    "here": "get from a local replica",
    "elsewhere": "get from a remote replica",
    "put": "put",
    "many": f"get_many of {MANY} keys",
}


def value(number: int) -> bytes:
    """Return a distinct 1 kB value, so that values do not share memory."""
    return b"%01000d" % number


def put_some(node: BlockingNode, first: int, number: int, step: int) -> None:
    entries = node.sharded(MAP)
    for each in range(first, number, step):
        entries.put(f"key {each}", value(each))


def fill_map(node: BlockingNode, number: int) -> None:
    entries = node.map(MAP)
    for each in range(number):
        entries.put(f"key {each}", value(each))


def wait_until_replicated(node: BlockingNode, members: int) -> None:
    while (
        sum(member.state == "alive" for member in node.members()) != members
        or node.shards().lacking
        or not node.readiness.ready
    ):
        time.sleep(0.02)


def bytes_sent(node: BlockingNode) -> int:
    return node.statistics().bytes_sent


def bytes_held(node: BlockingNode) -> int:
    return node.shards().bytes


def time_calls(node: BlockingNode, number: int) -> dict[str, list[float]]:
    entries = node.sharded(MAP)
    keys = [f"key {each}" for each in range(min(number, 8 * CALLS))]
    here = [key for key in keys if node.name in entries.holders(key)][:CALLS]
    elsewhere = [key for key in keys if node.name not in entries.holders(key)][:CALLS]
    return {
        "here": timed(entries.get, here),
        "elsewhere": timed(entries.get, elsewhere),
        "put": timed(lambda key: entries.put(key, value(0)), keys[:CALLS]),
        "many": timed(lambda at: entries.get_many(keys[at : at + MANY]), range(50)),
    }


def theirs(number: int) -> dict[str, list[float]]:
    with TemporaryDirectory() as directory, redis_server(directory) as server:
        keys = [f"key {each}" for each in range(min(number, 8 * CALLS))]
        for key in keys:
            server.client.set(key, value(0))
        get = timed(server.client.get, keys[:CALLS])
        return {
            "here": get,
            "elsewhere": get,
            "put": timed(lambda key: server.client.set(key, value(0)), keys[:CALLS]),
            "many": timed(lambda at: server.client.mget(keys[at : at + MANY]), range(50)),
        }


def timed(call: Callable[[Any], object], each: Any) -> list[float]:
    """Time `call` on each argument, and return the median microseconds of five batches."""
    found = list[float]()
    for one in each:
        began = time.perf_counter()
        call(one)
        found.append((time.perf_counter() - began) * 1e6)
    size = max(1, len(found) // 5)
    return [median(found[at : at + size]) for at in range(0, size * 5, size)]
