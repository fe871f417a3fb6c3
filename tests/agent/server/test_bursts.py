"""A burst of clients leaves time for other tasks, and does not multiply what the clients read."""

import json
import socket
import struct
import tracemalloc
from contextlib import AsyncExitStack, asynccontextmanager, closing
from types import SimpleNamespace

import pytest
import trio
from h2.events import ResponseReceived

from coterie.agent.grpc.values import v1
from coterie.agent.http import entries, metrics
from coterie.crdt import LWWMap
from coterie.crdt.store.read_copy import MAX_DIRECT_READ_LEAVES, ReadCopy
from coterie.node import Config, Node, internal_api
from coterie.node.concurrency import client_turns
from coterie.node.data import large_reads
from coterie.node.operations import write_acks
from tests.agent.http.http2_client import GET, Channel
from tests.agent.http.served import served
from tests.marks import unix_only
from tests.waiting import eventually

CLIENTS = 40
MEGABYTE = 10**6


@asynccontextmanager
async def running_agent(monkeypatch, **settings):
    """Yield an agent's address and node, and a function that opens a connection with a request."""
    nodes = []
    start = Node.__aenter__

    async def record_node(node):
        nodes.append(node)
        return await start(node)

    async def send(request, stream=None):
        if stream is None:
            host, port = address.split(":")
            stream = await stack.enter_async_context(await trio.open_tcp_stream(host, int(port)))
        await stream.send_all(
            f"{request} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\n1".encode()
        )
        return stream

    monkeypatch.setattr(Node, "__aenter__", record_node)
    async with served(**settings) as address, AsyncExitStack() as stack:
        await (await send("GET /healthz")).receive_some()
        yield SimpleNamespace(address=address, node=nodes[0], send=send)


def count_calls(monkeypatch, owner, name):
    """Return a list that gains an item with each call of the function `name` of `owner`."""
    calls = []
    function = getattr(owner, name)

    def counted(*arguments, **options):
        calls.append(None)
        return function(*arguments, **options)

    monkeypatch.setattr(owner, name, counted)
    return calls


async def most_calls_per_round(calls, total):
    """Wait for `total` calls, and return how many of them at most have delayed another task."""
    most = 0
    with trio.fail_after(30):
        while len(calls) < total:
            before = len(calls)
            await trio.lowlevel.checkpoint()
            most = max(most, len(calls) - before)
    return most


async def send_together(agent, request):
    """Let `request` arrive on many open connections at the same moment."""
    streams = [await agent.send("GET /healthz") for _ in range(CLIENTS)]
    for stream in streams:
        await stream.receive_some()
    for stream in streams:
        stream.socket._sock.send(f"{request} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
    return streams


@pytest.fixture
def short_turns(monkeypatch):
    """Make each turn end after one slice."""
    monkeypatch.setattr(client_turns, "TURN_SECONDS", 5e-5)


@pytest.mark.parametrize(
    ("target", "owner", "function"),
    [
        ("/v1/maps/m", entries, "collection_response"),
        ("/metrics", metrics, "text_format"),
    ],
)
async def test_other_tasks_run_during_a_burst(monkeypatch, short_turns, target, owner, function):
    async with running_agent(monkeypatch) as agent:
        agent.node.map("m").update({str(number): number for number in range(2000)})
        calls = count_calls(monkeypatch, owner, function)
        await send_together(agent, f"GET {target}")
        assert await most_calls_per_round(calls, CLIENTS) < CLIENTS / 2


async def test_other_tasks_run_during_a_burst_of_grpc_calls(monkeypatch, short_turns):
    async with running_agent(monkeypatch) as agent:
        agent.node.map("m").update({str(number): number for number in range(200)})
        calls = count_calls(monkeypatch, LWWMap, "walk")
        with closing(Channel(agent.address)) as channel:
            for _ in range(CLIENTS):
                channel.call("/coterie.v1.Data/Get", v1.GetRequest(names=["m"]).SerializeToString())
            channel.flush()
            assert await most_calls_per_round(calls, CLIENTS) < CLIENTS / 2


async def test_backup_takes_turns(monkeypatch):
    async with running_agent(monkeypatch) as agent:
        agent.node.map("m").update({str(number): number for number in range(2000)})
        await internal_api.sort_new_keys(agent.node)
        slices = count_calls(monkeypatch, internal_api, "end_slice")
        await read_until(await agent.send("GET /v1/backup"), b"\r\n0\r\n\r\n")
        assert len(slices) > 1


@pytest.mark.parametrize("target", ["/healthz", "/readyz", "/metrics"])
async def test_probe_overtakes_the_queue(monkeypatch, short_turns, target):
    async with running_agent(monkeypatch) as agent:
        agent.node.map("m").update({str(number): number for number in range(200)})
        probe = await agent.send("GET /healthz")
        await probe.receive_some()
        calls = count_calls(monkeypatch, entries, "collection_response")
        await send_together(agent, "GET /v1/maps/m")
        await agent.send(f"GET {target}", probe)
        assert (await probe.receive_some()).startswith(b"HTTP/1.1 ")
        assert len(calls) < CLIENTS / 2
        await eventually(lambda: len(calls) == CLIENTS)


@pytest.fixture
def traced():
    tracemalloc.start()
    yield lambda: tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()


@unix_only("Unix sockets")
async def test_stalled_readers_share_a_large_response(monkeypatch, tmp_path_factory, traced):
    path = tmp_path_factory.mktemp("agent") / "sock"
    async with running_agent(monkeypatch, http=f"127.0.0.1:0,unix:{path}") as agent:
        agent.node.register("large").set("x" * MEGABYTE)
        before = traced()
        async with AsyncExitStack() as stack:
            for _ in range(CLIENTS):
                stream = await stack.enter_async_context(await trio.open_unix_socket(path))
                await agent.send("GET /v1/registers/large", stream)
                assert await stream.receive_some(12) == b"HTTP/1.1 200"
            assert traced() - before < 5 * MEGABYTE


async def test_stalled_grpc_readers_share_a_large_response(monkeypatch, traced):
    async with running_agent(monkeypatch) as agent:
        agent.node.register("large").set("x" * MEGABYTE)
        request = v1.GetRequest(names=["large"]).SerializeToString()
        with closing(Channel(agent.address)) as channel:
            # The client opens no flow-control window, so each response stalls after its head.
            first = channel.call("/coterie.v1.Data/Get", request)
            await trio.to_thread.run_sync(channel.wait, first, ResponseReceived)
            before = traced()
            for _ in range(CLIENTS):
                stream = channel.call("/coterie.v1.Data/Get", request)
                await trio.to_thread.run_sync(channel.wait, stream, ResponseReceived)
            assert traced() - before < 5 * MEGABYTE


async def read_until(stream, marker):
    tail = b""
    while marker not in tail:
        tail = tail[-len(marker) :] + await stream.receive_some()


async def test_idle_watchers_keep_no_copy_of_their_last_event(monkeypatch, traced):
    async with running_agent(monkeypatch) as agent:
        streams = [await agent.send("GET /v1/watch?name=large") for _ in range(CLIENTS)]
        for stream in streams:
            await read_until(stream, b"id: ")
        before = traced()
        agent.node.register("large").set("x" * MEGABYTE)
        for stream in streams:
            await read_until(stream, b"id: ")
        await eventually(lambda: traced() - before < 5 * MEGABYTE, 5)


@pytest.mark.parametrize("target", ["/v1/ormaps/o", "/v1/ormaps/o/inner", "/v1/watch?name=o"])
async def test_readers_of_a_large_ormap_hold_one_copy_at_a_time(monkeypatch, target):
    async with running_agent(monkeypatch) as agent:
        inner = agent.node.ormap("o").map("inner")
        for number in range(MAX_DIRECT_READ_LEAVES + 1):
            inner.register(str(number)).set(number)
        copies = count_calls(monkeypatch, ReadCopy, "__init__")
        gate = trio.Event()
        decodes = []
        decode = large_reads.run_in_thread_or_inline

        async def decode_later(function, **options):
            decodes.append(None)
            await gate.wait()
            return await decode(function, **options)

        monkeypatch.setattr(large_reads, "run_in_thread_or_inline", decode_later)
        streams = [await agent.send(f"GET {target}") for _ in range(5)]
        await eventually(lambda: decodes)
        await trio.testing.wait_all_tasks_blocked(0.05)
        assert len(copies) == 1
        gate.set()
        for stream in streams:
            await read_until(stream, json.dumps(str(MAX_DIRECT_READ_LEAVES)).encode())


async def start_waiting_write(agent):
    stream = await agent.send("PUT /v1/maps/m/k?acks=2&timeout=1h")
    driver = internal_api.runtime_of(agent.node).driver
    await eventually(lambda: driver.waiter_count == 1)
    return stream, driver


async def test_write_stops_waiting_for_acks_after_a_reset(monkeypatch):
    async with running_agent(monkeypatch) as agent:
        stream, driver = await start_waiting_write(agent)
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        await stream.aclose()
        await eventually(lambda: driver.waiter_count == 0)


async def test_write_stops_waiting_for_acks_after_its_stream_is_cancelled(monkeypatch):
    async with running_agent(monkeypatch) as agent:
        driver = internal_api.runtime_of(agent.node).driver
        headers = [(":method", "PUT"), *GET[1:3], (":path", "/v1/maps/m/k?acks=2&timeout=1h")]
        with closing(Channel(agent.address)) as channel:
            stream = channel.request(headers, b"1")
            channel.flush()
            await eventually(lambda: driver.waiter_count == 1)
            channel.http.reset_stream(stream)
            channel.flush()
            await eventually(lambda: driver.waiter_count == 0)


async def test_half_closed_client_gets_the_acknowledgment_of_its_write(monkeypatch):
    async with running_agent(monkeypatch) as agent:
        stream, _ = await start_waiting_write(agent)
        await stream.send_eof()
        attempts = count_calls(monkeypatch, write_acks, "_request_missing_acks")
        await eventually(lambda: len(attempts) >= 3)
        join = [str(agent.node.address)]
        async with Node(Config(name="other", bind="127.0.0.1:0", join=join)):
            assert await stream.receive_some(12) == b"HTTP/1.1 200"
