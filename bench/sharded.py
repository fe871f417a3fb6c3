"""Measures sharded maps across eight processes, compared with Redis if it is installed."""

import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack
from multiprocessing import get_context
from multiprocessing.connection import Connection
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

from coterie import BlockingNode, Config
from coterie.bench.agents import memory_mib
from coterie.bench.measure import Measurement, Progress, summarize
from coterie.bench.peers import has_redis, redis_server

PROCESSES = 8
ENTRIES = 20_000
"""Number of entries. `--full` uses 100,000."""
CALLS = 500
GET_MANY_KEYS = 100
MAP = "bench"


class Member:
    """A process that runs a node and executes functions on request."""

    def __init__(self, number: int, *join: str, **settings: Any) -> None:
        spawn = get_context("spawn")
        self._pipe, child_pipe = spawn.Pipe()
        self.process = spawn.Process(
            target=serve, args=(child_pipe, number, join, settings), daemon=True
        )
        self.process.start()
        self.address: str = self._pipe.recv()

    def submit(self, function: Callable[..., Any], *args: Any) -> None:
        """Start running `function(node, *args)` in the process, without waiting."""
        self._pipe.send((function, args))

    def result(self) -> Any:
        """Wait for the function started by `submit`, and return its result."""
        return self._pipe.recv()

    def call(self, function: Callable[..., Any], *args: Any) -> Any:
        """Run `function(node, *args)` in the process, and return its result."""
        self.submit(function, *args)
        return self.result()

    @property
    def memory_mib(self) -> float:
        assert self.process.pid is not None
        return memory_mib(self.process.pid)


def serve(pipe: Connection, number: int, join: tuple[str, ...], settings: dict[str, Any]) -> None:
    config = Config(name=f"p{number}", bind="127.0.0.1:0", join=join, profile="local", **settings)
    with BlockingNode(config) as node:
        pipe.send(str(node.address))
        while True:
            function, args = pipe.recv()
            pipe.send(function(node, *args))


LOCAL_GET = "get from a local replica"
REMOTE_GET = "get from a remote replica"
PUT = "put"
GET_MANY = f"get_many of {GET_MANY_KEYS} keys"

TARGETS = {
    LOCAL_GET: "≤ 0.1 times",
    GET_MANY: "≤ 6 times",
}
"""The targets of calls, relative to Redis."""


def measure(progress: Progress, *, full: bool = False) -> Iterator[Measurement]:
    count = 5 * ENTRIES if full else ENTRIES
    with ExitStack() as stack:

        def start(number: int, *join: str) -> Member:
            member = Member(number, *join)
            stack.callback(member.process.kill)
            return member

        progress(f"starting {PROCESSES} processes")
        seed = start(0)
        members = [seed, *(start(number, seed.address) for number in range(1, PROCESSES))]
        # The first write makes the members set up their shards, which is not measured.
        seed.call(put_some, 0, 1, 1)
        for member in members:
            member.call(wait_until_replicated, PROCESSES)
        memory_before = sum(member.memory_mib for member in members)

        progress(f"{count:,} entries")
        for index, member in enumerate(members):
            member.submit(put_some, index, count, PROCESSES)
        for member in members:
            member.result()
        timings = seed.call(time_calls, count)
        redis_timings = time_redis_calls(count) if has_redis() else {}
        for label, samples in timings.items():
            others = {"redis": redis_timings.get(label, [])}
            yield summarize("sharded", label, samples, "µs", TARGETS.get(label, ""), others)

        # Allow time for log truncation and for anti-entropy between the replicas.
        time.sleep(3)
        sharded_memory = sum(member.memory_mib for member in members) - memory_before
        unsharded = start(99)
        memory_before = unsharded.memory_mib
        unsharded.call(fill_map, count)
        ratio = sharded_memory / (unsharded.memory_mib - memory_before)
        label = f"total memory for {count:,} entries, relative to one node.map"
        yield summarize("sharded", label, [ratio], "times", "≤ 2.6")

        progress("adding a member")
        sent_before = sum(member.call(bytes_sent) for member in members)
        newcomer = start(PROCESSES, seed.address)
        members.append(newcomer)
        newcomer.call(wait_until_replicated, PROCESSES + 1)
        sent = sum(member.call(bytes_sent) for member in members) - sent_before
        label = "traffic of a join, relative to the new member's data"
        yield summarize("sharded", label, [sent / newcomer.call(bytes_held)], "times", "≤ 1.2")

        progress("killing a member")
        members.pop(3).process.kill()
        killed_at = time.monotonic()
        for member in members:
            member.call(wait_until_replicated, PROCESSES)
        label = "full redundancy after a member is killed"
        yield summarize("sharded", label, [time.monotonic() - killed_at], "s", "≤ 10")


def make_value(number: int) -> bytes:
    """Return a distinct 1 kB value, so that values do not share memory."""
    return b"%01000d" % number


def put_some(node: BlockingNode, first: int, count: int, step: int) -> None:
    entries = node.sharded(MAP)
    for index in range(first, count, step):
        entries.put(f"key {index}", make_value(index))


def fill_map(node: BlockingNode, count: int) -> None:
    entries = node.map(MAP)
    for index in range(count):
        entries.put(f"key {index}", make_value(index))


def wait_until_replicated(node: BlockingNode, members: int) -> None:
    # A new member counts its own shards as lacking only once it is ready, so test that first.
    while (
        not node.readiness.ready
        or sum(member.state == "alive" for member in node.members()) != members
        or node.shards().lacking
    ):
        time.sleep(0.02)


def bytes_sent(node: BlockingNode) -> int:
    return node.statistics().bytes_sent


def bytes_held(node: BlockingNode) -> int:
    return node.shards().bytes


def time_calls(node: BlockingNode, count: int) -> dict[str, list[float]]:
    entries = node.sharded(MAP)
    keys = [f"key {index}" for index in range(min(count, 8 * CALLS))]
    local_keys = [key for key in keys if node.name in entries.holders(key)][:CALLS]
    remote_keys = [key for key in keys if node.name not in entries.holders(key)][:CALLS]
    return {
        LOCAL_GET: timed(entries.get, local_keys),
        REMOTE_GET: timed(entries.get, remote_keys),
        PUT: timed(lambda key: entries.put(key, make_value(0)), keys[:CALLS]),
        GET_MANY: timed(
            lambda first: entries.get_many(keys[first : first + GET_MANY_KEYS]), range(50)
        ),
    }


def time_redis_calls(count: int) -> dict[str, list[float]]:
    with TemporaryDirectory() as directory, redis_server(directory) as server:
        keys = [f"key {index}" for index in range(min(count, 8 * CALLS))]
        for key in keys:
            server.client.set(key, make_value(0))
        get = timed(server.client.get, keys[:CALLS])
        return {
            LOCAL_GET: get,
            REMOTE_GET: get,
            PUT: timed(lambda key: server.client.set(key, make_value(0)), keys[:CALLS]),
            GET_MANY: timed(
                lambda first: server.client.mget(keys[first : first + GET_MANY_KEYS]), range(50)
            ),
        }


def timed(call: Callable[[Any], object], arguments: Iterable[Any]) -> list[float]:
    """Time `call` on each argument, and return the median microseconds of five batches."""
    durations = []
    for argument in arguments:
        started_at = time.perf_counter()
        call(argument)
        durations.append((time.perf_counter() - started_at) * 1e6)
    batch_size = max(1, len(durations) // 5)
    return [median(durations[batch * batch_size :][:batch_size]) for batch in range(5)]
