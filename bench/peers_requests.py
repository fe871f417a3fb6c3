"""Compares requests per CPU second: HTTP with Consul, and gRPC with etcd and an earlier release."""

import re
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection
from itertools import product
from shutil import which
from socket import SOCK_STREAM
from tempfile import TemporaryDirectory
from time import perf_counter

from coterie.bench.against import release_name
from coterie.bench.agents import Agents, Server, free_port, release_command, wait_for
from coterie.bench.http import CONNECTIONS, cpu_per_request
from coterie.bench.measure import Measurement, summarize

ROUNDS = 3
REQUESTS = 800
CALLS = 320
"""Number of gRPC calls per run. `REQUESTS` is the equivalent for HTTP."""

CONCURRENCY = {"": 1, f", {CONNECTIONS} connections": CONNECTIONS}
"""Number of concurrent requests, by label suffix."""


def over_http() -> Iterator[Measurement]:
    with ExitStack() as stack:
        (agent,) = stack.enter_context(Agents(1)).running
        servers = {"coterie": (agent.server, "/v1/maps/m/key")}
        if which("consul"):
            servers["consul"] = stack.enter_context(consul()), "/v1/kv/key"
        kinds = ("write", "PUT", "1"), ("read", "GET", "")
        for (operation, method, body), (suffix, concurrency) in product(kinds, CONCURRENCY.items()):
            timers = {
                name: partial(
                    cpu_per_request,
                    server,
                    method,
                    path,
                    body,
                    count=REQUESTS,
                    connections=concurrency,
                )
                for name, (server, path) in servers.items()
            }
            yield compare_rates(f"HTTP: {operation}{suffix}", "≥ 0.6 times", timers, "consul")


def durable_writes() -> Iterator[Measurement]:
    """Measure the rate of HTTP writes that are confirmed after a flush, in real time."""
    with ExitStack() as stack:
        agents = stack.enter_context(Agents())
        agent = agents.spawn([], "--data-dir", stack.enter_context(TemporaryDirectory()))
        wait_for(agent.is_ready, "to be ready")
        requests = {"coterie": (agent.server, "PUT", "/v1/maps/m/key", "1")}
        if which("etcd"):
            body = '{"key": "a2V5", "value": "MQ=="}'
            requests["etcd"] = stack.enter_context(etcd()), "POST", "/v3/kv/put", body

        def seconds(name: str, concurrency: int) -> float:
            started_at = perf_counter()
            cpu_per_request(*requests[name], count=REQUESTS, connections=concurrency)
            # That function first sends one more request on each connection.
            return (perf_counter() - started_at) / (REQUESTS + concurrency)

        for suffix, concurrency in CONCURRENCY.items():
            timers = {name: partial(seconds, name, concurrency) for name in requests}
            yield compare_rates(f"HTTP: durable write{suffix}", "", timers, "etcd", unit="/s")


def compare_rates(
    label: str,
    target: str,
    timers: Mapping[str, Callable[[], float]],
    *products: str,
    unit: str = "/CPU s",
) -> Measurement:
    """Interleave `timers`, which return seconds per request, and report requests per second."""
    samples: dict[str, list[float]] = {name: [] for name in ("coterie", *products)}
    for _ in range(ROUNDS):
        for name, timer in timers.items():
            samples[name].append(1 / timer())
    return summarize("peers", label, samples.pop("coterie"), unit, target, samples)


def over_grpc(against: str) -> Iterator[Measurement]:
    """Measure gRPC with a grpcio client, including the release in `against` if it is set.

    Raises:
        ModuleNotFoundError: grpcio or protobuf is not installed.
    """
    import grpc  # type: ignore[import-not-found,import-untyped,unused-ignore]

    from coterie.agent.grpc.values import to_message, v1

    change = v1.Change(name="m", map={"put": {"key": to_message("1")}})
    coterie_calls = {
        "write": ("/coterie.v1.Data/Write", v1.WriteRequest(changes=[change]).SerializeToString()),
        "read": ("/coterie.v1.Data/Get", v1.GetRequest(names=["m"]).SerializeToString()),
    }
    # Hand-encoded protobuf messages with the fields `key` and `value`.
    etcd_calls = {
        "write": ("/etcdserverpb.KV/Put", b"\n\3key\x12\x011"),
        "read": ("/etcdserverpb.KV/Range", b"\n\3key"),
    }
    release = release_name(against) if against else ""
    with ExitStack() as stack:
        (agent,) = stack.enter_context(Agents(1)).running
        servers = {"coterie": (agent.server, coterie_calls)}
        if which("etcd"):
            servers["etcd"] = stack.enter_context(etcd()), etcd_calls
        if against:
            # The other release may be unable to start such an agent.
            with suppress(ChildProcessError):
                (agent,) = stack.enter_context(Agents(1, release_command(against))).running
                servers[release] = agent.server, coterie_calls

        def seconds(name: str, operation: str, concurrency: int) -> float:
            """Return the server's CPU seconds per call."""
            server, calls = servers[name]
            path, request = calls[operation]
            with grpc.insecure_channel(re.sub("^http://", "", server.http)) as channel:
                call = channel.unary_unary(path)
                # Open the connection before measuring.
                call(request)
                cpu_before = server.cpu_seconds()
                for _ in range(CALLS // concurrency):
                    for future in [call.future(request) for _ in range(concurrency)]:
                        future.result()
                return (server.cpu_seconds() - cpu_before) / CALLS

        products = ["etcd", release] if against else ["etcd"]
        for operation, (suffix, concurrency) in product(coterie_calls, CONCURRENCY.items()):
            timers = {name: partial(seconds, name, operation, concurrency) for name in servers}
            yield compare_rates(f"gRPC: {operation}{suffix}", "", timers, *products)


# Third-party servers.


@contextmanager
def consul(*options: str) -> Iterator[Server]:
    """Run an in-memory Consul server on loopback."""
    names = ("http", "server", "serf-lan", "serf-wan")
    ports = {name: free_port(SOCK_STREAM) for name in names}
    argv = ["consul", "agent", "-dev", "-bind", "127.0.0.1", "-dns-port", "-1", "-grpc-port", "-1"]
    argv += [f"-{name}-port={port}" for name, port in ports.items()]
    argv += ["-hcl=disable_update_check=true", *options]
    with run_server(argv, f"http://127.0.0.1:{ports['http']}", "/v1/status/leader", ":") as server:
        yield server


@contextmanager
def etcd() -> Iterator[Server]:
    """Run an etcd server that writes to disk."""
    client, peer = (f"http://127.0.0.1:{free_port(SOCK_STREAM)}" for _ in range(2))
    with TemporaryDirectory() as directory:
        argv = ["etcd", "--data-dir", directory, "--initial-cluster", f"default={peer}"]
        argv += ["--listen-client-urls", client, "--advertise-client-urls", client]
        argv += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
        with run_server(argv, client, "/health", "true") as server:
            yield server


@contextmanager
def run_server(argv: list[str], http: str, path: str, marker: str) -> Iterator[Server]:
    """Start a server, and yield it once the response to `GET path` contains `marker`."""

    def is_ready() -> bool:
        address = http.removeprefix("http://")
        with suppress(OSError), closing(HTTPConnection(address, timeout=10)) as client:
            client.request("GET", path)
            return marker in client.getresponse().read().decode()
        return False

    with subprocess.Popen(argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            wait_for(is_ready, f"for {argv[0]} to respond")
            yield Server(server.pid, http)
        finally:
            server.kill()
