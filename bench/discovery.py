"""Measures service discovery: check propagation, memory per instance, lookups and DNS/HTTP
queries.
"""

from __future__ import annotations

import json
import re
import resource
import selectors
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial

import trio
import trio.lowlevel

from coterie import Node
from coterie.bench import many_services
from coterie.bench.agents import Agents, wait_for
from coterie.bench.http import connected, read_response, request
from coterie.bench.measure import RUNS, Measurement, Progress, rates
from coterie.bench.store_members import Members
from coterie.gossip import Address

MEMBERS = 5
INSTANCES = 10_000
"""Total number of service instances across all members."""
SERVICES = 100
CALLS = 500

of = partial(Measurement.of, "discovery")


def measure(progress: Progress) -> Iterator[Measurement]:
    with Members(MEMBERS) as members:
        owner, *others = members.running
        progress("propagating a failed check")
        taken = []
        for _ in range(RUNS):
            owner.call(register_with_ttl_check)
            for member in members.running:
                member.call(until_status, "passing")
            for member in members.running:
                member.ask(until_status, "critical")
            knew = [member.answer() for member in members.running]
            taken.append((max(knew) - min(knew)) * 1000)
        what = f"propagation of a failed check, first to last of {MEMBERS} members"
        yield of(what, taken, "ms", bar="≤ 50")
        owner.call(deregister_checked)

        progress(f"registering {INSTANCES:,} instances")
        reader = others[-1]
        before = reader.memory
        owners = members.running[:-1]
        for number, member in enumerate(owners):
            member.call(register_many, number, INSTANCES // len(owners))
        wait_for(lambda: reader.call(count) == INSTANCES, "for all instances")
        more = reader.memory - before
        yield of(f"memory of a member for {INSTANCES:,} instances", [more], "MiB", bar="≤ 20")
        each = INSTANCES // SERVICES
        for what, samples in reader.call(look_up).items():
            yield of(f"{what}, of {each} instances", samples, "/s")
    yield from many_services.measure(progress)
    yield from measure_queries(progress)


async def register_with_ttl_check(node: Node) -> None:
    """Register a service with a TTL check that passes once and then expires."""
    node.services.register("checked", port=80, check={"ttl": "1s"})
    node.services.report("service:checked", "passing")


async def until_status(node: Node, status: str) -> float:
    """Wait until this member sees the service in `status`, and return the current time."""
    async for instances in node.services.watch("checked"):
        if instances and instances[0].status == status:
            break
    return time.time()


async def deregister_checked(node: Node) -> None:
    node.services.deregister("checked")


async def register_many(node: Node, member: int, number: int) -> None:
    """Register `number` instances with realistic tags and metadata."""
    for at in range(number):
        node.services.register(
            f"service-{at % SERVICES}",
            id=f"service-{at % SERVICES}-{at}",
            address=f"10.0.{member}.{at % 250 + 1}",
            port=8000 + at % SERVICES,
            tags=["v1", "http"],
            meta={"version": "1.2.3"},
            check={"ttl": "1h", "status": "passing"} if at < 2000 else None,
        )
        if at % 100 == 0:
            await trio.lowlevel.checkpoint()


async def count(node: Node) -> int:
    return sum(len(node.services.instances(name)) for name in node.services.names())


async def look_up(node: Node) -> dict[str, list[float]]:
    """Measure lookups per second."""
    services = node.services
    return {
        "healthy instances": rates(lambda: lambda _: services.healthy("service-7"), CALLS),
        "picks": rates(lambda: lambda _: node.pick("service-7"), CALLS),
    }


QUERIED_SERVICES = 50
INSTANCES_PER_SERVICE = 3
"""Number of instances per service on the queried agent."""
DNS_QUERIES = 20_000
"""Number of DNS queries per run."""
HTTP_QUERIES = 5_000
IN_FLIGHT = 32
"""Number of concurrent queries."""
HEALTHY = "/v1/health/service/web-{}?passing"
BLOCKING_QUERIES = 5_000
"""Number of blocking queries, divided evenly among the services."""


class DiscoveryAgent:
    """An agent that serves both DNS and the Consul HTTP API."""

    def __init__(self, cluster: Agents) -> None:
        listen_options = ("--dns", "127.0.0.1:0", "--consul", "127.0.0.1:0")
        self.agent = cluster.fork([], *listen_options)
        log = self.agent.log
        wait_for(lambda: self.agent.is_ready() and "Consul's" in log.read_text(), "for the agent")
        found = re.search(
            r"serving DNS at (\S+)\n(?s:.*) API at http://(\S+)", log.read_text("utf-8")
        )
        assert found is not None
        self.dns, self.consul = Address.parse(found[1]), found[2]

    def register(self, service: str, tag: str = "a") -> None:
        """Register the instances of `service` with `tag`."""
        with connected(self.consul) as connection:
            for number in range(INSTANCES_PER_SERVICE):
                body = {"Name": service, "ID": f"{service}-{number}", "Port": 8000 + number}
                body |= {"Address": f"127.0.0.{number + 1}", "Tags": [tag]}
                path = "/v1/agent/service/register"
                connection.sendall(request("PUT", path, json.dumps(body)))
                read_response(connection)


# Service queries over DNS and Consul's HTTP API, including blocking queries. Rates are responses
# per second of the agent's CPU time, so the speed of the client does not matter.


def measure_queries(progress: Progress) -> Iterator[Measurement]:
    topic = "discovery"
    with Agents() as cluster:
        agent = DiscoveryAgent(cluster)
        for number in range(QUERIED_SERVICES):
            agent.register(f"web-{number}")
        progress(f"{DNS_QUERIES} DNS queries, {RUNS} times")
        rates = [by_dns(agent) for _ in range(RUNS)]
        yield Measurement.of(topic, "DNS responses", rates, "/CPU s", bar="≥ 3,000")
        progress(f"{HTTP_QUERIES} HTTP health queries, {RUNS} times")
        rates = [over_http(agent) for _ in range(RUNS)]
        yield Measurement.of(topic, "HTTP responses", rates, "/CPU s", bar="≥ 2,000")
        progress(f"{BLOCKING_QUERIES} blocking queries")
        yield from waiting(agent, cluster)


def by_dns(agent: DiscoveryAgent) -> float:
    """Return the number of SRV responses per second of the agent's CPU time."""
    queries = [
        b"\0\0\1\0\0\1\0\0\0\0\0\0" + name(f"web-{number}.service.consul") + b"\0\x21\0\1"
        for number in range(QUERIED_SERVICES)
    ]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.connect(agent.dns)
        sock.settimeout(10)
        began = agent.agent.cpu_seconds()
        for first in range(0, DNS_QUERIES, IN_FLIGHT):
            for number in range(first, first + IN_FLIGHT):
                sock.send(queries[number % QUERIED_SERVICES])
            for _ in range(IN_FLIGHT):
                data = sock.recv(4096)
                assert data[7] == INSTANCES_PER_SERVICE, "the response is missing instances"
        return DNS_QUERIES / (agent.agent.cpu_seconds() - began)


def name(text: str) -> bytes:
    """Encode a domain name in DNS wire format."""
    return b"".join(bytes([len(part)]) + part.encode() for part in text.split(".")) + b"\0"


def over_http(agent: DiscoveryAgent) -> float:
    """Return the number of health responses per second of the agent's CPU time."""
    with ExitStack() as stack:
        connections = [stack.enter_context(connected(agent.consul)) for _ in range(IN_FLIGHT)]
        began = agent.agent.cpu_seconds()
        for first in range(0, HTTP_QUERIES, IN_FLIGHT):
            for number, connection in enumerate(connections, first):
                connection.sendall(request("GET", HEALTHY.format(number % QUERIED_SERVICES)))
            for connection in connections:
                read_response(connection)
        return HTTP_QUERIES / (agent.agent.cpu_seconds() - began)


def waiting(agent: DiscoveryAgent, stack: ExitStack) -> Iterator[Measurement]:
    """Measure the memory per blocking query, and how quickly a change wakes a service's clients."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    indexes = []
    with connected(agent.consul) as connection:
        for number in range(QUERIED_SERVICES):
            connection.sendall(request("GET", HEALTHY.format(number)))
            indexes.append(read_response(connection).headers["X-Consul-Index"])
    before = agent.agent.mebibytes("Private_")
    parked = []
    for number in range(BLOCKING_QUERIES):
        connection = stack.enter_context(connected(agent.consul))
        path, index = HEALTHY.format(number % QUERIED_SERVICES), indexes[number % QUERIED_SERVICES]
        connection.sendall(request("GET", f"{path}&wait=10m&index={index}"))
        parked.append(connection)
    settle(agent)
    taken = (agent.agent.mebibytes("Private_") - before) * 1024 / BLOCKING_QUERIES
    yield Measurement.of("discovery", "memory per blocking query", [taken], "KiB", bar="≤ 32")
    began = time.perf_counter()
    agent.register("web-0", "changed")
    responses = answered(parked[::QUERIED_SERVICES])
    elapsed = 1000 * (time.perf_counter() - began)
    what = f"notifying all {responses} clients of one of {QUERIED_SERVICES} services"
    yield Measurement.of("discovery", what, [elapsed], "ms")
    assert not answered(parked[1::QUERIED_SERVICES], seconds=0.0), "clients of another service woke"


def settle(agent: DiscoveryAgent) -> None:
    """Wait until the agent is nearly idle, which means that it has read all requests."""
    used = agent.agent.cpu_seconds()
    while True:
        time.sleep(0.5)
        used, before = agent.agent.cpu_seconds(), used
        if used - before < 0.02:
            return


def answered(connections: Sequence[socket.socket], seconds: float = 10.0) -> int:
    """Return how many of `connections` become readable, waiting up to `seconds` for the next."""
    responses = 0
    with selectors.DefaultSelector() as selector:
        for connection in connections:
            selector.register(connection, selectors.EVENT_READ)
        while responses < len(connections) and (ready := selector.select(seconds)):
            for key, _ in ready:
                selector.unregister(key.fileobj)
            responses += len(ready)
    return responses
