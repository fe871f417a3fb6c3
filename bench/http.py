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
from coterie.bench.measure import RUNS, Measurement, Progress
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

MINIMAL = "Prefer: return=minimal\r\n"


def measure(progress: Progress) -> Iterator[Measurement]:
    with Agents(1) as cluster:
        (agent,) = cluster.running
        progress("reads and writes")
        yield from speed(agent)
        progress(f"a set of {ELEMENTS:,} elements")
        yield from additions(agent)
        progress("scrapes")
        taken = [cpu(agent.server, "GET", "/metrics", number=20) * 1e3 for _ in range(RUNS)]
        yield Measurement.of("http", "a scrape of /metrics", taken, "ms", bar="≤ 5")
        progress(f"{WATCHERS:,} watchers")
        yield watchers(agent)
    progress(f"{MEMBERS} agents idle after serving requests, for {WINDOW_SECONDS:.0f} s")
    yield from idle()


def speed(agent: Agent) -> Iterator[Measurement]:
    """Measure reads and writes per second of CPU time."""
    cpu(agent.server, "PUT", "/v1/maps/bench/key", '{"name": "ann"}')
    for what, bar, method, path, body in (
        ("reads of an entry", "≥ 2,500", "GET", "/v1/maps/bench/key", ""),
        ("writes of an entry", "≥ 2,000", "PUT", "/v1/maps/bench/key", '{"name": "ann"}'),
        ("increments of a counter", "≥ 2,000", "POST", "/v1/counters/hits", '{"increment": 1}'),
        ("/healthz", "", "GET", "/healthz", ""),
    ):
        taken = [1 / cpu(agent.server, method, path, body) for _ in range(RUNS)]
        yield Measurement.of("http", what, taken, "/CPU s", bar=bar)


def additions(agent: Agent) -> Iterator[Measurement]:
    """Measure adding an element to a small set and to a large set."""
    with agent.client() as client:
        for number, name in (10, "small"), (ELEMENTS, "large"):
            elements = json.dumps([f"{each:06}" for each in range(number)])
            client.request("PUT", "v1", "sets", name, body=elements)
    small, large = [], []
    # Interleave the two sizes, because the speed of the host varies over time.
    for _ in range(RUNS):
        small.append(cpu(agent.server, "PUT", "/v1/sets/small/000005", headers=MINIMAL) * 1e6)
        large.append(cpu(agent.server, "PUT", "/v1/sets/large/050005", headers=MINIMAL) * 1e6)
    yield Measurement.of("http", "add an element to a set of 10", small, "µs")
    yield Measurement.of(
        "http", f"add an element to a set of {ELEMENTS:,}", large, "µs", bar="as above"
    )


def watchers(agent: Agent) -> Measurement:
    """Measure health check latency while many clients are streaming broadcasts."""
    with ExitStack() as stack:
        for _ in range(WATCHERS):
            watcher = stack.enter_context(connected(agent.journal.http))
            watcher.sendall(request("GET", "/v1/broadcasts"))
            watcher.recv(65536)
        probe, other = (stack.enter_context(connected(agent.journal.http)) for _ in range(2))
        waited = []
        for number in range(PROBES):
            if number % 10 == 0:
                other.sendall(request("POST", "/v1/broadcast", '{"topic": "bench"}'))
                read_response(other)
            began = time.perf_counter()
            probe.sendall(request("GET", "/healthz"))
            read_response(probe)
            waited.append((time.perf_counter() - began) * 1e3)
            time.sleep(0.01)
    what = f"/healthz, p99, with {WATCHERS:,} watchers"
    return Measurement.of("http", what, [quantiles(waited, n=100)[-1]], "ms", bar="≤ 1,000")


def idle() -> Iterator[Measurement]:
    """Measure the CPU and memory of idle agents that have previously served requests."""
    with Agents(MEMBERS) as cluster:
        for agent in cluster.running:
            for path in "/healthz", "/v1/members", "/metrics":
                cpu(agent.server, "GET", path, number=10)
        cluster.wait_until_together(SETTLE_SECONDS)
        shares = [each.share for each in observe_idle(cluster.running, WINDOW_SECONDS)]
        private = [agent.mebibytes("Private_") for agent in cluster.running]
    where = f"an idle agent of {MEMBERS} after serving requests"
    yield Measurement.of("http", f"CPU of {where}", shares, "% of a core", bar="≤ 0.3")
    yield Measurement.of("http", f"private memory of {where}", private, "MiB", bar="≤ 32")


def cpu(
    server: Server,
    method: str,
    path: str,
    body: str = "",
    headers: str = "",
    number: int = REQUESTS,
    connections: int = CONNECTIONS,
) -> float:
    """Return the CPU seconds that `server` spends per request."""
    text, many = request(method, path, body, headers), min(connections, number)
    rounds = number // many
    with ExitStack() as stack:
        clients = [stack.enter_context(connected(server.http)) for _ in range(many)]

        def send_round() -> None:
            for client in clients:
                client.sendall(text)
            for client in clients:
                read_response(client)

        # Warm up the connections before measuring.
        send_round()
        before = server.cpu_seconds()
        for _ in range(rounds):
            send_round()
        return (server.cpu_seconds() - before) / (rounds * many)


def connected(address: str) -> socket:
    return create_connection(Address.parse(address.removeprefix("http://")), timeout=60)


def request(method: str, path: str, body: str = "", headers: str = "") -> bytes:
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
