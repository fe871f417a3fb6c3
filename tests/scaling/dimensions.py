"""The quantities that grow in a long-running service. Each function adds the items `numbers`."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

import trio

DAY_SECONDS = 86_400


async def add_names(service, numbers):
    for number in numbers:
        service.member(number).counter(f"visits/{number}").increment()


async def add_entries(service, numbers):
    for number in numbers:
        node, key = service.member(number), f"item {number}"
        node.map("map").put(key, number, ttl=DAY_SECONDS + number if number % 3 else None)
        node.set("set").add(key)
        node.ormap("ormap").counter(key).increment()
        node.cache("cache").invalidate(key)
        service.node.cache("cache").put(f"cached {number}", number)


async def add_sharded_entries(service, numbers):
    for number in numbers:
        await service.node.sharded("sharded").put(f"item {number}", number, ttl=DAY_SECONDS)


async def add_deadlines(service, numbers):
    await add_names(service, numbers)
    for number in numbers:
        service.member(number).expire(f"visits/{number}", DAY_SECONDS + number)


async def add_watchers(service, numbers):
    node = service.node
    for number in numbers:
        name = f"tenant-{number}"
        readers = [
            node.watch(prefix=name),
            node.watch(name, exact=True),
            node.broadcasts(name),
            node.presence(name).watch(),
            node.services.watch(name),
        ]
        for reader in readers:
            reader.poll()
        service.readers += readers


async def add_presence_entries(service, numbers):
    for number in numbers:
        service.member(number).presence("lobby").add(f"user {number}")
        service.member(number).presence(f"room {number}").add("user")


async def add_services(service, numbers):
    for number in numbers:
        service.member(number).services.register(f"service-{number}", port=80)


async def add_limiter_keys(service, numbers):
    for number in numbers:
        node = service.member(number)
        node.limiter("limiter", rate=1000, per=DAY_SECONDS).hit(f"client {number}")
        await node.exact_limiter("exact", rate=1000, per=DAY_SECONDS).hit(f"client {number}")


async def add_past_processes(service, numbers):
    cluster = service.cluster
    for number in numbers:
        node = cluster["n2"]
        await node.wait_ready(timeout=60)
        node.counter("counter").increment()
        node.map("map")["worker"] = number
        node.presence("lobby").add("worker")
        await node.sharded("sharded").put("key", number)
        await node.sync(acks="all", timeout=60)
        if number % 2:
            cluster.crash("n2")
        else:
            await cluster.leave("n2")
        await trio.sleep(0.1)
        await cluster.restart("n2")


class Dimension(NamedTuple):
    add: Callable[..., Awaitable[None]]
    usual_size: int
    growing_results: tuple[str, ...] = ()
    """The operations whose result grows with this dimension. Their cost may grow in proportion."""


DIMENSIONS = {
    "names": Dimension(add_names, 200, ("names: all",)),
    "entries": Dimension(add_entries, 200, ("map: read all",)),
    "sharded entries": Dimension(add_sharded_entries, 200, ("sharded: read all",)),
    "deadlines": Dimension(add_deadlines, 200, ("names: all",)),
    "watchers": Dimension(add_watchers, 100),
    "presence entries": Dimension(add_presence_entries, 200, ("presence: read all",)),
    "services": Dimension(add_services, 40, ("services: read all",)),
    "limiter keys": Dimension(add_limiter_keys, 200),
    # An exported value includes the causal context, which names every past writer.
    "past processes": Dimension(add_past_processes, 10, ("map: export",)),
}
