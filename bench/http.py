"""Measures the HTTP API of real agents over loopback.

Requests are measured by the CPU time that the agent spends on them, so results depend neither on
the client's speed nor on other load. Requests arrive on `CONNECTIONS` concurrent connections, as
they would on a busy agent.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator
from contextlib import ExitStack
from http.client import HTTPResponse
from socket import create_connection, socket
from statistics import quantiles

from coterie.bench.agents import Agent, Agents, Server
from coterie.bench.idle import SETTLE_SECONDS, observe_idle
from coterie.bench.measure import RUNS, Measurement, Progress, summarize
from coterie.gossip import Address

CONNECTIONS = 16
REQUESTS = 3_000
"""Number of requests per run."""

ELEMENTS = 100_000
WATCHERS = 1_000
PROBES = 200
MEMBERS = 16
WINDOW_SECONDS = 20.0
"""How long idle agents are observed."""

PREFER_MINIMAL = "Prefer: return=minimal\r\n"


def measure(progress: Progress) -> Iterator[Measurement]:
    with Agents(1) as cluster:
        (agent,) = cluster.running
        progress("reads and writes")
        yield from request_rates(agent)
        progress(f"a set of {ELEMENTS:,} elements")
        yield from set_additions(agent)
        progress("scrapes")
        samples = [
            cpu_per_request(agent.server, "GET", "/metrics", count=20) * 1e3 for _ in range(RUNS)
        ]
        yield summarize("http", "a scrape of /metrics", samples, "ms", "≤ 5")
        progress(f"{WATCHERS:,} watchers")
        yield watchers(agent)
    progress(f"{MEMBERS} agents idle after serving requests, for {WINDOW_SECONDS:.0f} s")
    yield from idle()


def request_rates(agent: Agent) -> Iterator[Measurement]:
    """Measure reads and writes per second of CPU time."""
    cpu_per_request(agent.server, "PUT", "/v1/maps/bench/key", '{"name": "ann"}')
    for label, target, method, path, body in (
        ("reads of an entry", "≥ 2,500", "GET", "/v1/maps/bench/key", ""),
        ("writes of an entry", "≥ 2,000", "PUT", "/v1/maps/bench/key", '{"name": "ann"}'),
        ("increments of a counter", "≥ 2,000", "POST", "/v1/counters/hits", '{"increment": 1}'),
        ("/healthz", "", "GET", "/healthz", ""),
    ):
        samples = [1 / cpu_per_request(agent.server, method, path, body) for _ in range(RUNS)]
        yield summarize("http", label, samples, "/CPU s", target)


def set_additions(agent: Agent) -> Iterator[Measurement]:
    """Measure adding an element to a small set and to a large set."""
    with agent.client() as client:
        for size, name in (10, "small"), (ELEMENTS, "large"):
            elements = json.dumps([f"{index:06}" for index in range(size)])
            client.request("PUT", "v1", "sets", name, body=elements)

    def microseconds(path: str) -> float:
        return cpu_per_request(agent.server, "PUT", path, headers=PREFER_MINIMAL) * 1e6

    small, large = [], []
    # Interleave the two sizes, because the speed of the host varies over time.
    for _ in range(RUNS):
        small.append(microseconds("/v1/sets/small/000005"))
        large.append(microseconds("/v1/sets/large/050005"))
    yield summarize("http", "add an element to a set of 10", small, "µs")
    yield summarize("http", f"add an element to a set of {ELEMENTS:,}", large, "µs", "as above")


def watchers(agent: Agent) -> Measurement:
    """Measure health check latency while many clients are streaming broadcasts."""
    with ExitStack() as stack:
        for _ in range(WATCHERS):
            watcher = stack.enter_context(connect(agent.log.http))
            watcher.sendall(encode_request("GET", "/v1/broadcasts"))
            watcher.recv(65536)
        probe, publisher = (stack.enter_context(connect(agent.log.http)) for _ in range(2))
        latencies = []
        for number in range(PROBES):
            if number % 10 == 0:
                publisher.sendall(encode_request("POST", "/v1/broadcast", '{"topic": "bench"}'))
                read_response(publisher)
            started_at = time.perf_counter()
            probe.sendall(encode_request("GET", "/healthz"))
            read_response(probe)
            latencies.append((time.perf_counter() - started_at) * 1e3)
            time.sleep(0.01)
    label = f"/healthz, p99, with {WATCHERS:,} watchers"
    return summarize("http", label, [quantiles(latencies, n=100)[-1]], "ms", "≤ 1,000")


def idle() -> Iterator[Measurement]:
    """Measure the CPU and memory of idle agents that have previously served requests."""
    with Agents(MEMBERS) as cluster:
        for agent in cluster.running:
            for path in "/healthz", "/v1/members", "/metrics":
                cpu_per_request(agent.server, "GET", path, count=10)
        cluster.wait_for_convergence(SETTLE_SECONDS)
        cpu = [usage.cpu_percent for usage in observe_idle(cluster.running, WINDOW_SECONDS)]
        private = [agent.memory_mib() for agent in cluster.running]
    subject = f"an idle agent of {MEMBERS} after serving requests"
    yield summarize("http", f"CPU of {subject}", cpu, "% of a core", "≤ 0.3")
    yield summarize("http", f"private memory of {subject}", private, "MiB", "≤ 32")


def cpu_per_request(
    server: Server,
    method: str,
    path: str,
    body: str = "",
    headers: str = "",
    count: int = REQUESTS,
    connections: int = CONNECTIONS,
) -> float:
    """Return the CPU seconds that `server` spends per request."""
    request = encode_request(method, path, body, headers)
    client_count = min(connections, count)
    rounds = count // client_count
    with ExitStack() as stack:
        clients = [stack.enter_context(connect(server.http)) for _ in range(client_count)]

        def send_round() -> None:
            for client in clients:
                client.sendall(request)
            for client in clients:
                read_response(client)

        # Warm up the connections before measuring.
        send_round()
        cpu_before = server.cpu_seconds()
        for _ in range(rounds):
            send_round()
        return (server.cpu_seconds() - cpu_before) / (rounds * client_count)


def connect(address: str) -> socket:
    return create_connection(Address.parse(address.removeprefix("http://")), timeout=60)


def encode_request(method: str, path: str, body: str = "", headers: str = "") -> bytes:
    """Encode a request as a single buffer, because two writes would wake the agent twice."""
    if body:
        headers += f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n"
    return f"{method} {path} HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n{body}".encode("ascii")


def read_response(connection: socket) -> HTTPResponse:
    """Read a complete response and assert that it reports success."""
    response = HTTPResponse(connection)
    response.begin()
    text = response.read()
    assert response.status < 300, text
    return response
