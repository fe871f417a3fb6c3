"""Measures service discovery: check propagation, memory, lookups, and DNS and HTTP queries."""

from __future__ import annotations

import json
import re
import resource
import selectors
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack

import trio
import trio.lowlevel

from coterie import Node
from coterie.bench import many_services
from coterie.bench.agents import Agents, wait_for
from coterie.bench.http import connect, encode_request, read_response
from coterie.bench.measure import RUNS, Measurement, Progress, rates, summarize
from coterie.bench.store_members import Members
from coterie.gossip import Address

MEMBERS = 5
INSTANCES = 10_000
"""Total number of service instances across all members."""
SERVICES = 100
CALLS = 500


def measure(progress: Progress) -> Iterator[Measurement]:
    with Members(MEMBERS) as members:
        owner, observer = members.running[0], members.running[-1]
        progress("propagating a failed check")
        samples = []
        for _ in range(RUNS):
            owner.call(register_with_ttl_check)
            for member in members.running:
                member.call(wait_for_status, "passing")
            for member in members.running:
                member.submit(wait_for_status, "critical")
            noticed_at = [member.result() for member in members.running]
            samples.append((max(noticed_at) - min(noticed_at)) * 1000)
        label = f"propagation of a failed check, first to last of {MEMBERS} members"
        yield summarize("discovery", label, samples, "ms", "≤ 50")
        owner.call(deregister_checked)

        progress(f"registering {INSTANCES:,} instances")
        memory_before = observer.memory_mib
        owners = members.running[:-1]
        for number, member in enumerate(owners):
            member.call(register_many, number, INSTANCES // len(owners))
        wait_for(lambda: observer.call(count_instances) == INSTANCES, "for all instances")
        growth = observer.memory_mib - memory_before
        yield summarize(
            "discovery", f"memory of a member for {INSTANCES:,} instances", [growth], "MiB", "≤ 20"
        )
        per_service = INSTANCES // SERVICES
        for label, samples in observer.call(lookup_rates).items():
            yield summarize("discovery", f"{label}, of {per_service} instances", samples, "/s")
    yield from many_services.measure(progress)
    yield from measure_queries(progress)


async def register_with_ttl_check(node: Node) -> None:
    """Register a service with a TTL check that passes once and then expires."""
    node.services.register("checked", port=80, check={"ttl": "1s"})
    node.services.report("service:checked", "passing")


async def wait_for_status(node: Node, status: str) -> float:
    """Wait until this member sees the service in `status`, and return the current time."""
    async for instances in node.services.watch("checked"):
        if instances and instances[0].status == status:
            break
    return time.time()


async def deregister_checked(node: Node) -> None:
    node.services.deregister("checked")


async def register_many(node: Node, member_index: int, count: int) -> None:
    """Register `count` instances with realistic tags and metadata."""
    for index in range(count):
        node.services.register(
            f"service-{index % SERVICES}",
            id=f"service-{index % SERVICES}-{index}",
            address=f"10.0.{member_index}.{index % 250 + 1}",
            port=8000 + index % SERVICES,
            tags=["v1", "http"],
            meta={"version": "1.2.3"},
            check={"ttl": "1h", "status": "passing"} if index < 2000 else None,
        )
        if index % 100 == 0:
            await trio.lowlevel.checkpoint()


async def count_instances(node: Node) -> int:
    return sum(len(node.services.instances(name)) for name in node.services.names())


async def lookup_rates(node: Node) -> dict[str, list[float]]:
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
HEALTH_PATH = "/v1/health/service/web-{}?passing"
BLOCKING_QUERIES = 5_000
"""Number of blocking queries, divided evenly among the services."""


class DiscoveryAgent:
    """An agent that serves both DNS and the Consul HTTP API."""

    def __init__(self, cluster: Agents) -> None:
        listen_options = ("--dns", "127.0.0.1:0", "--consul", "127.0.0.1:0")
        self.agent = cluster.spawn([], *listen_options)
        log = self.agent.log_path
        wait_for(lambda: self.agent.is_ready() and "Consul's" in log.read_text(), "for the agent")
        match = re.search(
            r"serving DNS at (\S+)\n(?s:.*) API at http://(\S+)", log.read_text("utf-8")
        )
        assert match is not None
        self.dns, self.consul = Address.parse(match[1]), match[2]

    def register(self, service: str, tag: str = "a") -> None:
        with connect(self.consul) as connection:
            for number in range(INSTANCES_PER_SERVICE):
                body = {"Name": service, "ID": f"{service}-{number}", "Port": 8000 + number}
                body |= {"Address": f"127.0.0.{number + 1}", "Tags": [tag]}
                path = "/v1/agent/service/register"
                connection.sendall(encode_request("PUT", path, json.dumps(body)))
                read_response(connection)


# Service queries over DNS and Consul's HTTP API, including blocking queries. Rates are responses
# per second of the agent's CPU time, so the speed of the client does not matter.


def measure_queries(progress: Progress) -> Iterator[Measurement]:
    with Agents() as cluster:
        agent = DiscoveryAgent(cluster)
        for number in range(QUERIED_SERVICES):
            agent.register(f"web-{number}")
        progress(f"{DNS_QUERIES} DNS queries, {RUNS} times")
        samples = [dns_rate(agent) for _ in range(RUNS)]
        yield summarize("discovery", "DNS responses", samples, "/CPU s", "≥ 3,000")
        progress(f"{HTTP_QUERIES} HTTP health queries, {RUNS} times")
        samples = [http_rate(agent) for _ in range(RUNS)]
        yield summarize("discovery", "HTTP responses", samples, "/CPU s", "≥ 2,000")
        progress(f"{BLOCKING_QUERIES} blocking queries")
        yield from blocking_queries(agent, cluster)


def dns_rate(agent: DiscoveryAgent) -> float:
    """Return the number of SRV responses per second of the agent's CPU time."""
    # Each query is a header with one question, the name, the type SRV and the class IN.
    queries = [
        b"\0\0\1\0\0\1\0\0\0\0\0\0" + encode_name(f"web-{number}.service.consul") + b"\0\x21\0\1"
        for number in range(QUERIED_SERVICES)
    ]
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.connect(agent.dns)
        sock.settimeout(10)
        cpu_before = agent.agent.cpu_seconds()
        for first in range(0, DNS_QUERIES, IN_FLIGHT):
            for number in range(first, first + IN_FLIGHT):
                sock.send(queries[number % QUERIED_SERVICES])
            for _ in range(IN_FLIGHT):
                data = sock.recv(4096)
                answer_count = int.from_bytes(data[6:8])
                assert answer_count == INSTANCES_PER_SERVICE, "the response is missing instances"
        return DNS_QUERIES / (agent.agent.cpu_seconds() - cpu_before)


def encode_name(text: str) -> bytes:
    """Encode a domain name in DNS wire format."""
    return b"".join(bytes([len(part)]) + part.encode() for part in text.split(".")) + b"\0"


def http_rate(agent: DiscoveryAgent) -> float:
    """Return the number of health responses per second of the agent's CPU time."""
    with ExitStack() as stack:
        connections = [stack.enter_context(connect(agent.consul)) for _ in range(IN_FLIGHT)]
        cpu_before = agent.agent.cpu_seconds()
        for first in range(0, HTTP_QUERIES, IN_FLIGHT):
            for number, connection in enumerate(connections, first):
                connection.sendall(
                    encode_request("GET", HEALTH_PATH.format(number % QUERIED_SERVICES))
                )
            for connection in connections:
                read_response(connection)
        return HTTP_QUERIES / (agent.agent.cpu_seconds() - cpu_before)


def blocking_queries(agent: DiscoveryAgent, stack: ExitStack) -> Iterator[Measurement]:
    """Measure the memory per blocking query, and how quickly a change wakes a service's clients."""
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    indexes = []
    with connect(agent.consul) as connection:
        for number in range(QUERIED_SERVICES):
            connection.sendall(encode_request("GET", HEALTH_PATH.format(number)))
            indexes.append(read_response(connection).headers["X-Consul-Index"])
    memory_before = agent.agent.memory_mib()
    blocked = []
    for number in range(BLOCKING_QUERIES):
        connection = stack.enter_context(connect(agent.consul))
        service = number % QUERIED_SERVICES
        path = f"{HEALTH_PATH.format(service)}&wait=10m&index={indexes[service]}"
        connection.sendall(encode_request("GET", path))
        blocked.append(connection)
    wait_until_idle(agent)
    kib_per_query = (agent.agent.memory_mib() - memory_before) * 1024 / BLOCKING_QUERIES
    yield summarize("discovery", "memory per blocking query", [kib_per_query], "KiB", "≤ 32")
    started_at = time.perf_counter()
    agent.register("web-0", "changed")
    responses = count_responses(blocked[::QUERIED_SERVICES])
    elapsed = 1000 * (time.perf_counter() - started_at)
    label = f"notifying all {responses} clients of one of {QUERIED_SERVICES} services"
    yield summarize("discovery", label, [elapsed], "ms")
    other_clients = blocked[1::QUERIED_SERVICES]
    assert not count_responses(other_clients, seconds=0.0), "clients of another service woke"


def wait_until_idle(agent: DiscoveryAgent) -> None:
    """Wait until the agent is nearly idle, which means that it has read all requests."""
    while True:
        cpu_before = agent.agent.cpu_seconds()
        time.sleep(0.5)
        if agent.agent.cpu_seconds() - cpu_before < 0.02:
            return


def count_responses(connections: Sequence[socket.socket], seconds: float = 10.0) -> int:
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
