"""Measures a real agent during a burst of requests from its own clients. Needs Linux.

A pause is the CPU time of the agent's main thread between two pings of its systemd watchdog, so a
busy host does not lengthen it. The clients parse only the framing of a response, so that they take
little CPU time from the agent.
"""

import asyncio
import json
import ssl
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from itertools import pairwise
from pathlib import Path
from shutil import which
from socket import AF_UNIX, SHUT_RD, SOCK_DGRAM, SOCK_STREAM, socket
from tempfile import TemporaryDirectory
from typing import Literal, NamedTuple

from coterie.bench.agents import Agents, free_port, release_command, wait_for
from coterie.bench.http import encode_request
from coterie.bench.measure import UNFINISHED, Measurement, Progress, summarize
from coterie.bench.memory import status_mib
from coterie.bench.peers_requests import consul
from coterie.gossip import Address
from coterie.node.concurrency.threads import IsolatedThread
from coterie.node.platform import file_limit, raise_file_limit

BURST_TIMEOUT_SECONDS = 60.0
MAX_OPEN_FILES = 4096

METRICS = (
    ("longest pause", "CPU s", "≤ 0.25"),
    ("peak memory", "MiB", ""),
    ("last response", "s", ""),
    ("failed requests", "requests", "0"),
)
"""The label, the unit and the target of each figure of a burst."""

Calls = list[Awaitable[object]]
"""Calls that have not started yet. A call that fails raises an exception."""


# Clients.


class Connection(NamedTuple):
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    async def call(self, method: str, path: str, body: str = "") -> dict[str, str]:
        """Return the response's headers, after its body or the first event of its stream."""
        self.writer.write(encode_request(method, path, body))
        status, *lines = (await self.reader.readuntil(b"\r\n\r\n")).decode().lower().splitlines()
        headers = dict(line.split(": ", 1) for line in lines if line)
        if not status.startswith("http/1.1 2"):
            raise ConnectionError(f"{method} {path} returned {status!r}: expected a 2xx status")
        await self.reader.readexactly(int(headers.get("content-length", 0)))
        while "transfer-encoding" in headers and (size := int(await self.reader.readline(), 16)):
            chunk = await self.reader.readexactly(size + 2)
            # A stream starts with a comment, which would pass for its first event.
            is_event_end = chunk.endswith(b"\n\n\r\n") and not chunk.startswith(b":")
            if is_event_end and "event-stream" in headers["content-type"]:
                break
        return headers

    def close(self) -> None:
        """Close the connection without waiting for the server."""
        self.writer.transport.abort()


class Clients(AsyncExitStack):
    """The connections to one server. They stay open until the `async with` block ends."""

    def __init__(self, address: str, tls: ssl.SSLContext | None = None) -> None:
        super().__init__()
        self.address = Address.parse(address.rpartition("/")[2])
        self._tls = tls

    async def connect(self) -> Connection:
        connection = Connection(*await asyncio.open_connection(*self.address, ssl=self._tls))
        # The callback also keeps the writer alive, whose finalizer would close the connection.
        self.callback(connection.close)
        return connection

    async def get(self, path: str) -> None:
        """Request `path` on a new connection."""
        await (await self.connect()).call("GET", path)


async def reads(path: str, data: Mapping[str, object], clients: Clients, count: int) -> Calls:
    """Store the values of `data` at their paths, and prepare reads on open connections."""
    for data_path, value in data.items():
        await (await clients.connect()).call("PUT", data_path, json.dumps(value))
    return [(await clients.connect()).call("GET", path) for _ in range(count)]


async def writes(method: str, path: str, value: object, clients: Clients, count: int) -> Calls:
    """Prepare writes on open connections. A client's number replaces `{}` in `path`."""
    body = json.dumps(value)
    return [(await clients.connect()).call(method, path.format(n), body) for n in range(count)]


async def new_connections(path: str, clients: Clients, count: int) -> Calls:
    return [clients.get(path) for _ in range(count)]


async def consul_import(clients: Clients, count: int) -> Calls:
    """Prepare watchers of `count` folders, which change after an import of 20 keys per watcher."""
    writer = await clients.connect()
    folders = [f"/v1/kv/app/{number}/" for number in range(count)]

    async def import_keys() -> None:
        for folder in [f"/v1/kv/import/{number}/" for number in range(20 * count)] + folders:
            await writer.call("PUT", f"{folder}key", "new")

    async def watch(watcher: Connection, path: str, index: str) -> None:
        # A blocking query may return although nothing has changed.
        while (await watcher.call("GET", f"{path}&index={index}"))["x-consul-index"] == index:
            pass

    calls: Calls = []
    for folder in folders:
        await writer.call("PUT", f"{folder}key", "old")
        index = (await writer.call("GET", f"{folder}?recurse"))["x-consul-index"]
        calls.append(watch(await clients.connect(), f"{folder}?recurse", index))
    return [*calls, import_keys()]


async def grpc_watches(clients: Clients, count: int) -> Calls:
    """Prepare watches on one channel. Each waits for its first message."""
    import grpc  # type: ignore[import-not-found,import-untyped,unused-ignore]

    from coterie.agent.grpc.values import v1

    channel = grpc.aio.insecure_channel(str(clients.address), [("grpc.enable_http_proxy", 0)])
    await clients.enter_async_context(channel)

    async def watch() -> None:
        call = channel.unary_stream("/coterie.v1.Data/Watch")(v1.WatchRequest().SerializeToString())
        # grpcio cancels a call that nothing refers to.
        clients.callback(call.cancel)
        await anext(aiter(call))

    return [watch() for _ in range(count)]


# Cases.


class Burst(NamedTuple):
    clients: int
    description: str
    prepare: Callable[[Clients, int], Awaitable[Calls]]
    api: Literal["http", "https", "consul"] = "http"
    members: int = 1
    files: int = MAX_OPEN_FILES
    """The soft limit of descriptors with which the agent starts."""

    @property
    def name(self) -> str:
        return f"burst of {self.clients:,} {self.description}"


MEGABYTE = "x" * 1_000_000
BATCH = [{"path": [f"user-{number}", "visits"], "increment": 1} for number in range(300)]
MAP = {"/v1/maps/m": {f"key-{number}": "x" * 16 for number in range(2000)}}
LARGE_MAP = {"/v1/maps/m": {f"key-{number}": "x" * 16 for number in range(20_000)}}
REGISTER = {"/v1/registers/r": "x" * 100_000}
# The query only makes the paths distinct.
WEB = {f"/v1/agent/service/register?{n}": {"Name": "web", "ID": f"web-{n}"} for n in range(100)}
FOLDER = {f"/v1/kv/app/{number}": "x" * 16 for number in range(20)}

BURSTS = (
    Burst(1000, "reads of a map", partial(reads, "/v1/maps/m", MAP)),
    Burst(500, "reads of a large map", partial(reads, "/v1/maps/m", LARGE_MAP)),
    Burst(200, "batches", partial(writes, "POST", "/v1/ormaps/o", BATCH)),
    Burst(100, "watchers beside a Consul import", consul_import, "consul"),
    Burst(2000, "Consul lists", partial(reads, "/v1/kv/app/?recurse", FOLDER), "consul"),
    Burst(1000, "Consul health queries", partial(reads, "/v1/health/service/web", WEB), "consul"),
    Burst(200, "reads of 1 MB", partial(reads, "/v1/maps/m/k", {"/v1/maps/m/k": MEGABYTE})),
    Burst(64, "uploads of 1 MB", partial(writes, "PUT", "/v1/maps/m/k", MEGABYTE)),
    Burst(1000, "watchers of 100 kB", partial(reads, "/v1/watch?name=r", REGISTER)),
    Burst(1000, "streams, 1,024 descriptors", partial(new_connections, "/v1/watch"), files=1024),
    Burst(1000, "sharded writes", partial(writes, "PUT", "/v1/sharded/s/{}", "x"), members=3),
    Burst(1000, "TLS handshakes", partial(new_connections, "/healthz"), "https"),
    Burst(1000, "gRPC watches", grpc_watches),
)


def measure_burst(burst: Burst, progress: Progress) -> Iterator[Measurement]:
    """Run `burst` against a new agent, and against Consul if Consul has the same route."""
    raise_file_limit(MAX_OPEN_FILES - file_limit())
    try:
        own = run_on_agent(burst)
    except (ImportError, FileNotFoundError) as error:
        progress(f"skipping {burst.name}: {error}")
        return
    other = []
    if burst.api == "consul" and which("consul"):
        # By default, Consul would refuse most of a burst from one address.
        with consul(f"-hcl=limits {{ http_max_conns_per_client = {MAX_OPEN_FILES} }}") as server:
            other = asyncio.run(run_burst(burst, Clients(server.http), server.pid, []))
    for index, (label, unit, target) in enumerate(METRICS):
        # Consul sends no watchdog pings, so it has no pause to compare.
        is_compared = burst.api == "consul" and label != "longest pause"
        others = {"consul": other[index : index + 1]} if is_compared else {}
        yield summarize("overload", f"{burst.name}: {label}", [own[index]], unit, target, others)


def run_on_agent(burst: Burst) -> list[float]:
    with TemporaryDirectory() as directory, ExitStack() as stack:
        address = f"127.0.0.1:{free_port(SOCK_STREAM)}" if burst.api == "consul" else ""
        options = ["--consul", address] if address else []
        tls = None
        if burst.api == "https":
            argv = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -out cert"
            argv += " -keyout key -subj /CN=bench -addext subjectAltName=IP:127.0.0.1"
            subprocess.run(argv.split(), cwd=directory, check=True, capture_output=True)
            options = ["--http-cert", f"{directory}/cert", "--http-key", f"{directory}/key"]
            tls = ssl.create_default_context(cafile=f"{directory}/cert")
        pings = stack.enter_context(socket(AF_UNIX, SOCK_DGRAM))
        pings.bind(f"{directory}/notify")
        command = ["sh", "-c", f'ulimit -Sn {burst.files}; exec env "$@"', "sh"]
        command += [f"NOTIFY_SOCKET={directory}/notify", "WATCHDOG_USEC=20000"]
        cluster = stack.enter_context(Agents(0, command + release_command(sys.executable)))
        agent = cluster.spawn([], *options)
        ping_times = list[float]()
        thread = IsolatedThread(target=record_pings, args=(pings, agent.pid, ping_times))
        thread.start()
        stack.callback(thread.join)
        stack.callback(pings.shutdown, SHUT_RD)
        wait_for(agent.is_ready, "to be ready")
        # Pings from the other members would hide the pauses of the first.
        cluster.command = ()
        cluster.add(burst.members - 1)
        clients = Clients(address or agent.log.http, tls)
        return asyncio.run(run_burst(burst, clients, agent.pid, ping_times))


def record_pings(pings: socket, pid: int, ping_times: list[float]) -> None:
    """Append the main thread's CPU time to `ping_times` at each ping, until `pings` shuts down."""
    while pings.recv(4096):
        ping_times.append(main_thread_seconds(pid))


def main_thread_seconds(pid: int) -> float:
    return int(Path(f"/proc/{pid}/schedstat").read_text("ascii").split()[0]) / 1e9


async def run_burst(burst: Burst, clients: Clients, pid: int, pings: list[float]) -> list[float]:
    """Start all calls of `burst` at once, and return the `METRICS` of the server `pid`."""
    async with clients:
        calls = await burst.prepare(clients, burst.clients)
        # The peak would otherwise include the preparation.
        Path(f"/proc/{pid}/clear_refs").write_text("5", "ascii")  # noqa: ASYNC240
        pings[:] = [main_thread_seconds(pid)]
        started_at = time.monotonic()
        tasks = list(map(asyncio.ensure_future, calls))
        done, pending = await asyncio.wait(tasks, timeout=BURST_TIMEOUT_SECONDS)
        seconds = UNFINISHED if pending else time.monotonic() - started_at
        # A pause that lasts until the last response has no ping at its end.
        pause = max(end - start for start, end in pairwise([*pings, main_thread_seconds(pid)]))
        for task in pending:
            task.cancel()
        failures = len(pending) + sum(task.exception() is not None for task in done)
        return [pause, status_mib(pid, "VmHWM"), seconds, failures]
