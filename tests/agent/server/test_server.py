"""Tests for the connection lifecycle: timeouts, connection limits, disconnects and shutdown."""

import http.client
import json
import logging
import os
import socket
import struct
import subprocess
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, suppress
from pathlib import Path

import pytest
import trio
import trio.testing
from h2.connection import H2Connection
from h2.events import StreamEnded
from starlette.types import Receive, Scope, Send

from coterie.agent import daemon
from coterie.agent.client import Client
from coterie.agent.daemon import serve
from coterie.agent.http.requests import bodies
from coterie.agent.process import supervision
from coterie.agent.process.listeners import Listeners, listen
from coterie.agent.server import application as server
from coterie.agent.server.connections import IDLE_TIMEOUT_SECONDS, ListenerOptions, Server
from coterie.agent.server.http1 import Http1
from coterie.gossip import Address
from coterie.node import Config
from tests.agent.http.served import served
from tests.ports import reserve_port
from tests.waiting import eventually, until

SHORT_TIMEOUT_SECONDS = 0.3


@pytest.fixture
async def url(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[str]:
    """Run an agent with short timeouts in this process, and yield its URL."""
    monkeypatch.setattr(server, "IDLE_TIMEOUT_SECONDS", SHORT_TIMEOUT_SECONDS)
    monkeypatch.setattr(bodies, "BODY_TIMEOUT_SECONDS", SHORT_TIMEOUT_SECONDS)
    config = Config(name="agent", bind="127.0.0.1:0", secret="s", http="127.0.0.1:0")
    with listen(Address("127.0.0.1", 0)) as listener:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve, config, Listeners(listener))
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
            nursery.cancel_scope.cancel()


async def test_stream_outlasts_idle_and_body_timeouts(url: str) -> None:
    payloads: list[object] = []

    def subscribe() -> None:
        with Client(url) as client:
            for event in client.stream("v1", "broadcasts"):
                payloads.append(event["payload"])
                if event["payload"] == "end":
                    return

    def broadcast(payload: str) -> None:
        with Client(url) as client:
            body = json.dumps({"topic": "t", "payload": payload})
            client.request("POST", "v1", "broadcast", body=body)

    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(trio.to_thread.run_sync, subscribe)
            # Repeat until the subscription is active.
            while not payloads:
                await trio.to_thread.run_sync(broadcast, "begin")
            await trio.sleep(5 * SHORT_TIMEOUT_SECONDS)
            await trio.to_thread.run_sync(broadcast, "end")
    assert payloads[-1] == "end"


async def test_incomplete_body_times_out_with_408(url: str) -> None:
    def run_client() -> tuple[int, str]:
        connection = http.client.HTTPConnection(url.removeprefix("http://"), timeout=10)
        connection.putrequest("POST", "/v1/broadcast")
        connection.putheader("Content-Length", "10")
        connection.endheaders(b"{")
        response = connection.getresponse()
        text = response.read().decode()
        connection.close()
        return response.status, text

    status, text = await trio.to_thread.run_sync(run_client)
    assert status == 408
    assert "did not arrive within 0.3 s" in text


async def test_incomplete_headers_time_out(url: str) -> None:
    def run_client() -> bytes:
        host, port = url.removeprefix("http://").split(":")
        with socket.create_connection((host, int(port)), timeout=10) as connection:
            connection.sendall(b"GET /v1/status HTTP/1.1\r\nHost: localhost\r\n")
            return connection.recv(1)

    assert await trio.to_thread.run_sync(run_client) == b""


@pytest.fixture
async def agent() -> AsyncIterator[tuple[str, int]]:
    """Run an agent with the default limits in this process, and yield its address."""
    config = Config(name="agent", bind="127.0.0.1:0", secret="s", http="127.0.0.1:0")
    with listen(Address("127.0.0.1", 0)) as listener:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve, config, Listeners(listener))
            yield listener.getsockname()
            nursery.cancel_scope.cancel()


def request(connection: socket.socket, line: str = "GET /healthz") -> bytes:
    connection.sendall(f"{line} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
    return connection.recv(65536)


async def test_connection_closed_by_client_leaks_no_descriptor(
    agent: tuple[str, int],
) -> None:
    def run_client(*, silently: bool) -> None:
        with socket.create_connection(agent, timeout=10) as connection:
            assert silently or b" 200 " in request(connection)

    await trio.to_thread.run_sync(lambda: run_client(silently=False))
    files = len(os.listdir("/dev/fd"))
    for index in range(40):
        await trio.to_thread.run_sync(lambda n=index: run_client(silently=n % 2 == 0))
    await eventually(lambda: len(os.listdir("/dev/fd")) <= files)


async def test_unread_body_leaks_no_descriptor(agent: tuple[str, int]) -> None:
    def run_client() -> None:
        connection = http.client.HTTPConnection(*agent, timeout=10)
        connection.request("PUT", "/v1/sets/s/x?acks=2&timeout=10ms", b" " * 3_000_000)
        assert connection.getresponse().status == 503
        connection.close()

    await trio.to_thread.run_sync(run_client)
    files = len(os.listdir("/dev/fd"))
    for _ in range(5):
        await trio.to_thread.run_sync(run_client)
    await eventually(lambda: len(os.listdir("/dev/fd")) <= files)


async def test_stalled_client_does_not_block_shutdown() -> None:
    config = Config(name="agent", bind="127.0.0.1:0", secret="s", http="127.0.0.1:0")
    with listen(Address("127.0.0.1", 0)) as listener, socket.socket() as monitor:
        monitor.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        monitor.settimeout(10)
        with trio.fail_after(20):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(serve, config, Listeners(listener))
                address = listener.getsockname()
                await trio.to_thread.run_sync(monitor.connect, address)
                response = await trio.to_thread.run_sync(request, monitor, "GET /v1/monitor")
                assert b" 200 " in response
                # Log more than the socket buffers can hold.
                for _ in range(200):
                    logging.getLogger("coterie").warning("x" * 100_000)
                    await trio.lowlevel.checkpoint()
                with Client(f"http://127.0.0.1:{address[1]}") as client:
                    await trio.to_thread.run_sync(client.request, "POST", "v1", "leave")


async def app(_: Scope, receive: Receive, send: Send) -> None:
    """Respond to every request with an empty 200."""
    await receive()
    length = (b"content-length", b"0")
    await send({"type": "http.response.start", "status": 200, "headers": [length]})
    await send({"type": "http.response.body"})


async def test_new_client_evicts_exactly_one_idle_connection(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """An HTTP/2 connection takes a moment to close, and no more may be evicted in that time."""

    async def send_request(stream: trio.SocketStream, http: H2Connection) -> bool:
        stream_id = http.get_next_available_stream_id()
        target = [(":method", "GET"), (":scheme", "http"), (":authority", "a"), (":path", "/")]
        http.send_headers(stream_id, target, end_stream=True)
        await stream.send_all(http.data_to_send())
        while data := await stream.receive_some():
            if any(isinstance(event, StreamEnded) for event in http.receive_data(data)):
                return True
        return False

    with socket.create_server(("127.0.0.1", 0)) as listener, trio.fail_after(20):
        async with trio.open_nursery() as nursery, AsyncExitStack() as stack:
            acceptor = Server(5, IDLE_TIMEOUT_SECONDS)
            nursery.start_soon(acceptor.accept, listener, ListenerOptions(nursery, app))
            clients = []
            for _ in range(6):
                stream = await trio.open_tcp_stream(*listener.getsockname())
                clients.append((await stack.enter_async_context(stream), H2Connection()))
                clients[-1][1].initiate_connection()
                assert await send_request(*clients[-1])
            while data := await clients[0][0].receive_some():
                clients[0][1].receive_data(data)
            assert all([await send_request(*client) for client in clients[1:]])
            nursery.cancel_scope.cancel()
    # No warning was logged, so no client had to wait.
    assert caplog.records == []


async def test_idle_timeout_exceeds_load_balancer_timeouts(
    mock_clock: trio.testing.MockClock,
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        async with trio.open_nursery() as nursery:
            acceptor = Server(9, IDLE_TIMEOUT_SECONDS)
            nursery.start_soon(acceptor.accept, listener, ListenerOptions(nursery, app))
            nursery.start_soon(acceptor.close_idle)
            async with await trio.open_tcp_stream(*listener.getsockname()) as client:
                # Google's load balancers keep idle connections for 600 s.
                for pause in (0, 60, 300, 600):
                    await trio.testing.wait_all_tasks_blocked()
                    mock_clock.jump(pause)
                    await trio.testing.wait_all_tasks_blocked()
                    await client.send_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
                    assert b" 200 " in await client.receive_some()
                await trio.testing.wait_all_tasks_blocked()
                mock_clock.jump(700)
                # The connection is closed eventually.
                assert await client.receive_some() == b""
            nursery.cancel_scope.cancel()


NGINX = """
daemon off; pid {directory}/pid; error_log stderr;
events {{}}
http {{ access_log off; server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://{agent}; }} }} }}
"""  # noqa: E501


@pytest.mark.needs("nginx")
async def test_streams_pass_through_nginx_with_default_settings(tmp_path: Path) -> None:
    def subscribe(agent: str) -> None:
        port = reserve_port()
        file = tmp_path / "nginx.conf"
        file.write_text(NGINX.format(directory=tmp_path, port=port, agent=agent))
        with subprocess.Popen(["nginx", "-e", "stderr", "-p", tmp_path, "-c", file]) as proxy:
            try:
                until(lambda: is_listening(port))
                for path in ("events", "watch?name=c", "services?watch=true"):
                    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
                    connection.request("GET", f"/v1/{path}")
                    assert connection.getresponse().readline() == b": here\n"
                    connection.close()
            finally:
                proxy.terminate()

    def is_listening(port: int) -> bool:
        with suppress(OSError), socket.create_connection(("127.0.0.1", port), timeout=1):
            return True
        return False

    # The workers of nginx run as another user.
    async with served(any_local_user=True) as address:
        await trio.to_thread.run_sync(subscribe, address)


async def test_idle_connections_are_evicted_for_new_clients(
    monkeypatch: pytest.MonkeyPatch, agent: tuple[str, int]
) -> None:
    monkeypatch.setattr(server, "file_limit", lambda: 8)

    def run_client() -> None:
        with ExitStack() as stack:
            for _ in range(20):
                connection = stack.enter_context(socket.create_connection(agent, timeout=10))
                assert b" 200 " in request(connection)

    await trio.to_thread.run_sync(run_client)


async def test_last_connection_within_limit_is_served(
    monkeypatch: pytest.MonkeyPatch, agent: tuple[str, int]
) -> None:
    monkeypatch.setattr(server, "file_limit", lambda: 4)

    def run_client() -> None:
        with socket.create_connection(agent, timeout=10) as stream:
            assert b" 200 " in request(stream, "GET /v1/events")
            with socket.create_connection(agent, timeout=10) as last:
                assert b" 200 " in request(last)

    await trio.to_thread.run_sync(run_client)


async def test_failed_server_import_is_retried_without_stopping_node(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    attempts = []

    def fail_at_first() -> object:
        attempts.append(1)
        # Fail twice: when the agent becomes ready, and on the first request.
        if len(attempts) < 3:
            raise OSError("Too many open files")
        return server.serve_http

    monkeypatch.setattr(daemon, "import_server", fail_at_first)
    monkeypatch.setattr(supervision, "SERVER_RETRY_SECONDS", 0.01)
    async with served() as address:
        host, port = address.split(":")
        endpoint = host, int(port)
        with await trio.to_thread.run_sync(socket.create_connection, endpoint, 10) as connection:
            assert b" 200 " in await trio.to_thread.run_sync(request, connection)
    assert "the HTTP server failed" in caplog.text


async def test_early_disconnect_logs_no_error(url: str, caplog) -> None:
    """Some load balancers connect and close every few seconds, and clients can quit mid-request."""

    def run_client() -> None:
        with Client(url) as client:
            client.get("healthz")

    address = url.removeprefix("http://").split(":")
    # Wait until the server is running.
    await trio.to_thread.run_sync(run_client)
    for _ in range(3):
        with socket.create_connection((address[0], int(address[1]))) as client:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        with socket.create_connection((address[0], int(address[1]))) as client:
            client.sendall(b"GET / HTTP/1.1\r\nHost:")
    # Once this request completes, the server has handled the earlier connections.
    await trio.to_thread.run_sync(run_client)
    assert [record.message for record in caplog.records if record.levelno >= logging.ERROR] == []


async def test_pri_method_alone_does_not_switch_to_http2(agent: tuple[str, int]) -> None:
    """Otherwise a request body could smuggle further requests past the origin checks."""

    def run_client() -> bytes:
        with socket.create_connection(agent, timeout=10) as connection:
            return request(connection, "PRI /")

    assert (await trio.to_thread.run_sync(run_client)).startswith(b"HTTP/1.1 4")


async def test_truncated_response_is_not_followed_by_next_response() -> None:
    """The client would mistake the second response for the remainder of the first."""
    # The body is larger than the socket buffers, so sending blocks.
    size = 10_000_000
    truncated = trio.Event()

    async def app(scope: Scope, receive: Receive, send: Send) -> None:
        await receive()
        headers = [(b"content-length", b"%d" % size)]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        with trio.move_on_after(0.1):
            await send({"type": "http.response.body", "body": b"x" * size})
        truncated.set()

    async def serve_both() -> None:
        async with ours:
            await Http1(app, ours, lambda: True, lambda: None).run()

    ours, theirs = (trio.SocketStream(each) for each in trio.socket.socketpair())
    with trio.fail_after(20):
        async with theirs, trio.open_nursery() as nursery:
            await theirs.send_all(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n" * 2)
            nursery.start_soon(serve_both)
            await truncated.wait()
            output = b"".join([part async for part in theirs])
    assert output.count(b"HTTP/1.1 200") == 1
