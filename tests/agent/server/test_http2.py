"""Tests for HTTP/2 connections: flow control, shutdown and disconnects."""

import socket
import subprocess

import trio
from h2.connection import H2Connection
from h2.events import (
    ConnectionTerminated,
    DataReceived,
    InformationalResponseReceived,
    ResponseReceived,
    StreamEnded,
)
from hyperframe.frame import GoAwayFrame

from coterie.agent.diagnosis.report import tasks
from coterie.agent.server import http2
from tests.agent.http.served import served
from tests.waiting import eventually


async def test_client_disconnect_leaves_no_tasks():
    """Disconnect while a write is waiting for acks that cannot arrive."""

    def send_and_disconnect(address):
        host, port = address.split(":")
        connection = H2Connection()
        connection.initiate_connection()
        target = [(":authority", address), (":path", "/v1/maps/m/k?acks=5&timeout=0.2")]
        connection.send_headers(1, [(":method", "PUT"), (":scheme", "http"), *target])
        connection.send_data(1, b"1", end_stream=True)
        with socket.create_connection((host, int(port)), 20) as client:
            client.sendall(connection.data_to_send())
            client.recv(1)

    async with served() as address:
        await trio.to_thread.run_sync(send_and_disconnect, address)
        await eventually(lambda: not any("Http2" in line for line in tasks()))


def curl(*arguments, http="--http2-prior-knowledge"):
    """Run curl, and return its output followed by the HTTP version and status code."""
    line = [
        "curl",
        "-sS",
        "--noproxy",
        "*",
        "--max-time",
        "20",
        http,
        "-w",
        "%{http_version} %{http_code}",
    ]
    return subprocess.run([*line, *arguments], capture_output=True, text=True, check=True).stdout


def download(address, path):
    """Return the body at `path`, using the default flow-control window of 64 KiB."""
    host, port = address.split(":")
    connection = H2Connection()
    connection.initiate_connection()
    target = [(":method", "GET"), (":scheme", "http"), (":authority", address), (":path", path)]
    connection.send_headers(1, target, end_stream=True)
    body, events = b"", []
    with socket.create_connection((host, int(port)), 20) as client:
        while not any(isinstance(event, StreamEnded) for event in events):
            client.sendall(connection.data_to_send())
            events = connection.receive_data(client.recv(65536))
            for event in events:
                if isinstance(event, DataReceived):
                    body += event.data
                    connection.acknowledge_received_data(event.flow_controlled_length, 1)
    return body.decode()


async def test_large_bodies_are_transferred_completely_under_flow_control(tmp_path):
    text = '"' + "".join(f"{number:07}" for number in range(60_000)) + '"'
    (tmp_path / "body").write_text(text)

    def check(address):
        url = f"http://{address}/v1/registers/large"
        assert curl("-X", "PUT", "-T", str(tmp_path / "body"), url).endswith("2 200")
        assert curl(url) == f'{{"value":{text}}}2 200'
        assert download(address, "/v1/registers/large") == f'{{"value":{text}}}'
        assert curl("--head", url).endswith("2 200")
        assert curl("-T", str(tmp_path / "body"), f"http://{address}/v1/nothing").endswith("2 404")

    async with served() as address:
        await trio.to_thread.run_sync(check, address)


async def test_server_advertises_large_flow_control_windows():
    connection = H2Connection()
    connection.initiate_connection()
    async with served() as address:
        target = [(":scheme", "http"), (":authority", address), (":path", "/v1/registers/r")]
        host, port = address.split(":")
        with trio.fail_after(20):
            async with await trio.open_tcp_stream(host, int(port)) as stream:
                await stream.send_all(connection.data_to_send())
                while connection.outbound_flow_control_window < http2.CONNECTION_WINDOW_BYTES:
                    connection.receive_data(await stream.receive_some())
                connection.send_headers(1, [(":method", "PUT"), *target])
                assert connection.local_flow_control_window(1) >= 2**20


async def test_h2c_upgrade_request_is_served_over_http1():
    async with served() as address:
        url = f"http://{address}/healthz"
        output = await trio.to_thread.run_sync(lambda: curl(url, http="--http2"))
        assert output == '{"status":"ok"}1.1 200'


async def test_idle_client_receives_goaway_at_shutdown():
    connection = H2Connection()
    connection.initiate_connection()
    async with served() as address:
        host, port = address.split(":")
        stream = await trio.open_tcp_stream(host, int(port))
        await stream.send_all(connection.data_to_send())
        events = connection.receive_data(await stream.receive_some())
    async with stream:
        with trio.fail_after(20):
            while data := await stream.receive_some():
                events += connection.receive_data(data)
    assert isinstance(events[-1], ConnectionTerminated)


async def test_ping_acks_do_not_pile_up_if_client_never_reads(monkeypatch):
    monkeypatch.setattr(http2, "CONNECTION_WINDOW_BYTES", 2**16)
    connection = H2Connection()
    connection.initiate_connection()
    start = connection.data_to_send()
    connection.ping(b"12345678")
    # Send more than the socket buffers can hold.
    pings = connection.data_to_send() * 60_000
    ours, theirs = (trio.SocketStream(each) for each in trio.socket.socketpair())
    server = http2.Http2(None, ours, b"", lambda: True, lambda: None)
    async with ours, theirs, trio.open_nursery() as nursery:
        nursery.start_soon(server.run)
        with trio.move_on_after(2) as sending:
            await theirs.send_all(start + pings)
        nursery.cancel_scope.cancel()
    assert sending.cancelled_caught


async def test_pending_response_is_sent_after_client_goaway():
    connection = H2Connection()
    connection.initiate_connection()
    async with served() as address:
        target = [(":scheme", "http"), (":authority", address), (":path", "/healthz")]
        connection.send_headers(1, [(":method", "GET"), *target], end_stream=True)
        host, port = address.split(":")
        events = []
        with trio.fail_after(20):
            async with await trio.open_tcp_stream(host, int(port)) as stream:
                await stream.send_all(connection.data_to_send() + GoAwayFrame(0).serialize())
                while not any(isinstance(event, StreamEnded) for event in events):
                    data = await stream.receive_some()
                    assert data
                    events += connection.receive_data(data)


async def test_expect_continue_request_receives_100_continue():
    connection = H2Connection()
    connection.initiate_connection()
    async with served() as address:
        target = [(":scheme", "http"), (":authority", address), (":path", "/v1/registers/r")]
        connection.send_headers(1, [(":method", "PUT"), *target, ("expect", "100-continue")])
        host, port = address.split(":")
        events = []
        with trio.fail_after(20):
            async with await trio.open_tcp_stream(host, int(port)) as stream:
                for awaited in (InformationalResponseReceived, ResponseReceived):
                    await stream.send_all(connection.data_to_send())
                    while not any(isinstance(event, awaited) for event in events):
                        events += connection.receive_data(await stream.receive_some())
                    if awaited is InformationalResponseReceived:
                        connection.send_data(1, b"1", end_stream=True)
    response = next(event for event in events if isinstance(event, ResponseReceived))
    assert dict(response.headers)[b":status"] == b"200"
