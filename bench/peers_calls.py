"""Compares the calls of a `BlockingNode` with those of redis-py, by the CPU time of all processes.

The node has two further members, and Redis has no replica. Neither uses a disk. The time of a
write ends once the other members have it, and includes the work that they do a little later.
"""

import json
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

from coterie import BlockingNode, Config
from coterie.bench.agents import cpu_seconds
from coterie.bench.measure import Measurement, summarize
from coterie.bench.store_members import SYNC_TIMEOUT_SECONDS, Members

ROUNDS = 3
SECONDS = 1.0
"""How long each call is repeated in a round."""

CALLS_PER_CLOCK_READ = 100
SLOW_RATE = 100
AFTERMATH_SECONDS = 0.3

RECORD = {"name": "ann", "age": 31, "tags": ["a", "b"], "theme": "dark"}


class Call(NamedTuple):
    label: str
    target: int
    """The goal, as a multiple of Redis's rate."""
    own: Callable[[], object]
    redis: Callable[[], object]


def reads_and_writes(node: BlockingNode, client: Any) -> tuple[list[Call], list[Call]]:
    """Write the data, and return the calls on it. `client` is None if Redis is not installed."""
    users, admins = node.map("users"), node.set("admins")
    visits, carts = node.counter("visits"), node.ormap("carts")
    users.update(number=1, record=RECORD)
    admins.add("ann")
    if client is not None:
        client.mset({"number": 1, "record": json.dumps(RECORD)})
        client.sadd("admins", "ann")
    reads = [
        Call("read a number", 50, lambda: users["number"], lambda: int(client.get("number"))),
        Call(
            "read a record", 20, lambda: users["record"], lambda: json.loads(client.get("record"))
        ),
        Call(
            "look up in a set",
            20,
            lambda: "ann" in admins,
            lambda: client.sismember("admins", "ann"),
        ),
    ]
    writes = [
        Call("put", 2, lambda: users.put("number", 2), lambda: client.set("number", 2)),
        Call("increment", 2, visits.increment, lambda: client.incr("visits")),
        Call(
            "update a cart",
            2,
            lambda: carts.map("ann").counter("tea").increment(),
            lambda: client.hincrby("cart:ann", "tea"),
        ),
    ]
    return reads, writes


def measure(client: Any, server_pid: int | None) -> Iterator[Measurement]:
    """Measure each call back to back, and each write also at `SLOW_RATE` per second."""
    with Members(2) as members:
        join = [members.running[0].address]
        with BlockingNode(Config(name="caller", bind="127.0.0.1:0", join=join)) as node:

            def own_cpu() -> float:
                node.sync(acks="all", timeout=SYNC_TIMEOUT_SECONDS)
                time.sleep(AFTERMATH_SECONDS)
                return time.process_time() + sum(each.cpu_seconds for each in members.running)

            def redis_cpu() -> float:
                # The process's time would include that of the node's thread.
                return time.thread_time() + cpu_seconds(server_pid or 0)

            reads, writes = reads_and_writes(node, client)
            cases: Sequence[tuple[Call, float]] = [
                *((call, 0) for call in reads + writes),
                *((call, 1 / SLOW_RATE) for call in writes),
            ]
            for call, pause in cases:
                own, redis = list[float](), list[float]()
                for _ in range(ROUNDS):
                    own.append(calls_per_cpu_second(call.own, own_cpu, pause))
                    if client is not None:
                        redis.append(calls_per_cpu_second(call.redis, redis_cpu, pause))
                label = f"{call.label}, {SLOW_RATE} per second" if pause else call.label
                target = "" if pause else f"≥ {call.target} times"
                yield summarize("peers", label, own, "calls per CPU s", target, {"redis": redis})


def calls_per_cpu_second(
    call: Callable[[], object], cpu: Callable[[], float], pause: float
) -> float:
    before, count = cpu(), 0
    ends_at = time.monotonic() + SECONDS
    while time.monotonic() < ends_at:
        for _ in range(CALLS_PER_CLOCK_READ):
            call()
            if pause:
                time.sleep(pause)
        count += CALLS_PER_CLOCK_READ
    return count / (cpu() - before)
