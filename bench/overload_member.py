"""The writer and the replica of the overload benchmark, each of which runs as a process.

    python -m coterie.bench.overload_member OPTIONS_AS_JSON

A member prints its address, and then its latest `Mark` at short intervals. If the benchmark is
gone, the closed pipe ends the member.
"""

import asyncio
import itertools
import json
import sys
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

import trio

from coterie import AsyncioNode, BlockingNode, Config, Node
from coterie.node.storage.disk import Disk

AnyNode = Node | BlockingNode | AsyncioNode

LIVE_KEYS = 1000
TTL_SECONDS = 1.0
MARK_MAP = "overload-mark"
PRINT_INTERVAL_SECONDS = 0.05


class Mark(NamedTuple):
    """The writer's progress, which it stores after each step."""

    writes: int
    time: float


class Options(NamedTuple):
    data_dir: str | None
    join: str = ""
    workload: str = ""
    """Empty for the replica."""
    node_class: str = "BlockingNode"
    step: int = 0
    """The number of writes between two checkpoints."""
    stalls_disk: bool = False


# Each workload makes one write per number. Those with two writes per iteration skip every second.


def overwrite(node: AnyNode, numbers: range) -> None:
    entries = node.map("entries")
    for number in numbers:
        entries[f"key/{number % LIVE_KEYS}"] = number


def update_in_bulk(node: AnyNode, numbers: range) -> None:
    node.map("entries").update({f"key/{number % LIVE_KEYS}": number for number in numbers})


def put_and_delete(node: AnyNode, numbers: range) -> None:
    entries = node.map("entries")
    for number in numbers[::2]:
        entries[f"key/{number}"] = number
        entries.pop(f"key/{number - 2 * LIVE_KEYS}", None)


def add_and_discard(node: AnyNode, numbers: range) -> None:
    elements = node.set("elements")
    for number in numbers[::2]:
        elements.add(number)
        elements.discard(number - 2 * LIVE_KEYS)


def increment(node: AnyNode, numbers: range) -> None:
    for number in numbers:
        node.counter(f"counter/{number % LIVE_KEYS}").increment()


def put_with_ttl(node: AnyNode, numbers: range) -> None:
    entries = node.map("entries")
    for number in numbers:
        entries.put(f"key/{number}", number, ttl=TTL_SECONDS)


def expire_names(node: AnyNode, numbers: range) -> None:
    for number in numbers[::2]:
        node.counter(f"name/{number}").increment()
        node.expire(f"name/{number}", TTL_SECONDS)


def drop_names(node: AnyNode, numbers: range) -> None:
    for number in numbers[::2]:
        node.counter(f"name/{number}").increment()
        node.drop(f"name/{number}")


def hit_limiter(node: AnyNode, numbers: range) -> None:
    limiter = node.limiter("requests", rate=10, per=TTL_SECONDS)
    for number in numbers:
        limiter.hit(number)


def invalidate(node: AnyNode, numbers: range) -> None:
    cache = node.cache("pages")
    for number in numbers:
        cache.invalidate(number)


WORKLOADS: dict[str, Callable[[AnyNode, range], None]] = {
    "overwrites": overwrite,
    "bulk updates": update_in_bulk,
    "deletes": put_and_delete,
    "sets": add_and_discard,
    "counters": increment,
    "short TTLs": put_with_ttl,
    "expiring names": expire_names,
    "drops": drop_names,
    "limiter keys": hit_limiter,
    "invalidations": invalidate,
}


async def stall(*_: object) -> None:
    await trio.sleep_forever()


def write_steps(node: AnyNode, options: Options) -> Iterator[None]:
    """Run the workload forever, and yield after each step."""
    if options.stalls_disk:
        Disk.write = stall  # type: ignore[method-assign, assignment]
    print(node.address, flush=True)
    printed_at = 0.0
    for start in itertools.count(0, options.step):
        WORKLOADS[options.workload](node, range(start, start + options.step))
        mark = Mark(start + options.step, time.time())
        text = json.dumps(mark)
        node.map(MARK_MAP)["mark"] = text
        if mark.time >= printed_at + PRINT_INTERVAL_SECONDS:
            printed_at = mark.time
            print(text, flush=True)
        yield


def read_steps(node: AnyNode) -> Iterator[None]:
    print(node.address, flush=True)
    while True:
        print(node.map(MARK_MAP).get("mark", ""), flush=True)
        time.sleep(PRINT_INTERVAL_SECONDS)
        yield


async def write_under_trio(config: Config, options: Options) -> None:
    async with Node(config) as node:
        await node.wait_ready()
        for _ in write_steps(node, options):
            await trio.lowlevel.checkpoint()


async def write_under_asyncio(config: Config, options: Options) -> None:
    async with AsyncioNode(config) as node:
        for _ in write_steps(node, options):
            await asyncio.sleep(0)


def main(options: Options) -> None:
    config = Config(
        name="writer" if options.workload else "replica",
        bind="127.0.0.1:0",
        join=[options.join] if options.join else [],
        data_dir=options.data_dir,
    )
    if options.node_class == "Node":
        trio.run(write_under_trio, config, options)
    elif options.node_class == "AsyncioNode":
        asyncio.run(write_under_asyncio(config, options))
    else:
        with BlockingNode(config) as node:
            steps = write_steps(node, options) if options.workload else read_steps(node)
            for _ in steps:
                pass


if __name__ == "__main__":
    main(Options(*json.loads(sys.argv[1])))
