"""Tests for the parts of the HTTP and gRPC specifications that clients depend on."""

import ctypes
import json
import socket
import struct
import sys
import threading
from contextlib import closing

import pytest
import trio
from h2.errors import ErrorCodes
from h2.events import (
    DataReceived,
    RemoteSettingsChanged,
    ResponseReceived,
    StreamEnded,
    StreamReset,
)
from h2.settings import SettingCodes
from hyperframe.frame import DataFrame, HeadersFrame

from coterie.agent.access.origin_checks import origin_rejection
from coterie.agent.client import AgentProblemError, Client
from coterie.agent.grpc.values import to_message, v1
from coterie.agent.http.requests import bodies, streams
from coterie.agent.server import application, connections, http2, liveness
from tests.agent.http.http2_client import GET, Channel
from tests.agent.http.raw_requests import HOST, exchange
from tests.agent.http.served import served
from tests.agent.listeners import discovery_agent
from tests.waiting import until

PUT = [(":method", "PUT"), *GET[1:3], (":path", "/v1/registers/r")]
LEAD = "/coterie.v1.Coordination/Lead", v1.LeadRequest(name="job").SerializeToString()
ENTER = (
    "/coterie.v1.Coordination/Enter",
    v1.EnterRequest(topic="room", entry=to_message("ann")).SerializeToString(),
)


async def run_client(check, **settings):
    def run(address):
        with closing(Channel(address)) as channel, Client(f"http://{address}") as client:
            check(channel, client, address)

    async with served(**settings) as address:
        await trio.to_thread.run_sync(run, address)


@pytest.mark.parametrize(
    ("path", "message", "status"),
    [
        ("/coterie.v1.Coordination/GetLeader", LEAD[1], b"5"),
        (LEAD[0], v1.LeadRequest(name="x" * 5000).SerializeToString(), b"3"),
        ("/coterie.v1.Data/Watch", b"\xff", b"3"),
        ("/coterie.v1.Data/Unknown", b"", b"12"),
    ],
)
async def test_grpc_error_is_trailers_only(path, message, status):
    def check(channel, *_):
        head, end = channel.wait(channel.call(path, message))
        assert head.stream_ended is end
        expected = {
            b":status": b"200",
            b"content-type": b"application/grpc",
            b"grpc-status": status,
        }
        assert expected.items() <= dict(head.headers).items()

    await run_client(check)


async def test_reflection_responds_as_v1alpha_before_the_request_ends():
    def check(channel, *_):
        path = "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo"
        headers = [(":method", "POST"), *GET[1:3], (":path", path)]
        channel.http.send_headers(1, [*headers, ("content-type", "application/grpc")])
        channel.http.send_data(1, b"\0\0\0\0\2\x3a\0")
        assert b"coterie.v1.Data" in channel.wait(1, DataReceived)[1].data

    await run_client(check)


@pytest.mark.parametrize("field", [("authorization", "Bearer "), ("x", " y\t"), ("host", "other")])
async def test_metadata_that_grpc_servers_accept_is_accepted(field):
    def check(channel, *_):
        events = channel.wait(channel.call("/coterie.v1.Members/List", metadata=[field]))
        assert dict(events[-2].headers)[b"grpc-status"] == b"0"

    await run_client(check)


MALFORMED = [
    (GET[1:], None),
    (GET[:3], None),
    ([*GET[:2], GET[3]], None),
    ([*GET[:3], (":path", "")], None),
    ([(":method", "GÉT"), *GET[1:]], None),
    ([*GET, GET[3]], None),
    ([("x", "y"), *GET], None),
    ([*GET, (":unknown", "y")], None),
    ([*GET, ("Upper", "y")], None),
    ([*GET, ("x", "a\r\nb")], None),
    ([*GET, ("connection", "close")], None),
    ([*GET, ("te", "gzip")], None),
    ([*GET, ("x", "y" * 70_000)], None),
    ([*PUT, ("content-length", "many")], b"1"),
    ([*PUT, ("content-length", "1")], b"12"),
    ([*PUT, ("content-length", "3")], b"12"),
    ([*PUT, ("content-length", "3")], None),
]


async def test_malformed_request_resets_only_its_stream():
    def check(channel, client, _):
        channel.wait(channel.call(*LEAD), DataReceived)
        for headers, body in MALFORMED:
            assert isinstance(channel.wait(channel.request(headers, body))[0], StreamReset), headers
        for trailers, flags in (([(":path", "/")], ["END_STREAM"]), ([("x", "y")], [])):
            stream = channel.http.get_next_available_stream_id()
            channel.http.send_headers(stream, PUT)
            channel.flush()
            block = channel.http.encoder.encode(trailers)
            frames = (
                DataFrame(stream, b"1"),
                HeadersFrame(stream, block, flags=["END_HEADERS", *flags]),
            )
            channel.socket.sendall(b"".join(frame.serialize() for frame in frames))
            assert isinstance(channel.wait(stream)[0], StreamReset)
        assert isinstance(channel.wait(channel.request(GET))[0], ResponseReceived)
        assert client.get("v1", "registers", "r") == {"value": None}
        until(lambda: is_held(client, "leaders/job"))

    await run_client(check)


async def test_stream_limit_is_in_the_first_settings_and_refuses_only_the_excess(monkeypatch):
    monkeypatch.setattr(http2, "MAX_STREAMS", 120)

    def check(channel, *_):
        *accepted, excess = (
            channel.request([*GET[:3], (":path", "/v1/events")]) for _ in range(121)
        )
        assert channel.wait(excess)[0].error_code == ErrorCodes.REFUSED_STREAM
        assert isinstance(channel.events[0], RemoteSettingsChanged)
        limit = channel.events[0].changed_settings[SettingCodes.MAX_CONCURRENT_STREAMS]
        assert limit.new_value == 120
        for stream in accepted:
            channel.wait(stream, ResponseReceived)

    await run_client(check)


async def test_shutdown_refuses_new_streams_and_finishes_open_ones(monkeypatch):
    monkeypatch.setattr(application, "SHUTDOWN_GRACE_SECONDS", 60)
    has_shut_down, shutdown = threading.Event(), connections.Server.shutdown
    monkeypatch.setattr(
        connections.Server, "shutdown", lambda server: (shutdown(server), has_shut_down.set())
    )

    def check(channel, client, _):
        unfinished = channel.http.get_next_available_stream_id()
        channel.http.send_headers(unfinished, PUT)
        channel.wait(channel.request(GET))
        client.request("POST", "v1", "leave")
        assert has_shut_down.wait(20)
        (refusal,) = channel.wait(channel.request(GET))
        assert refusal.error_code == ErrorCodes.REFUSED_STREAM
        channel.http.send_data(unfinished, b"1", end_stream=True)
        channel.flush()
        events = channel.http.receive_data(b"".join(iter(lambda: channel.socket.recv(65536), b"")))
        assert [each.stream_id for each in events if isinstance(each, StreamEnded)] == [unfinished]

    await run_client(check)


async def test_half_closed_client_gets_the_whole_streamed_response(monkeypatch):
    monkeypatch.setattr(bodies, "SLICE_SECONDS", 0)
    monkeypatch.setattr(bodies, "ITEMS_PER_TIME_CHECK", 1)

    def check(channel, client, address):
        for key in range(30):
            client.request("PUT", "v1", "maps", "m", str(key), body="1")
        expected = client.get("v1", "maps", "m")
        output = exchange(address, "GET /v1/maps/m HTTP/1.0\r\n\r\n")
        assert json.loads(output.partition("\r\n\r\n")[2]) == expected
        pipelined = exchange(address, f"GET /v1/maps/m HTTP/1.1\r\n{HOST}\r\n" * 2)
        assert pipelined.count("}}\r\n0\r\n\r\n") == 2

        channel.request([*GET[:3], (":path", "/v1/maps/m")])
        channel.flush()
        channel.socket.shutdown(socket.SHUT_WR)
        events = channel.http.receive_data(b"".join(iter(lambda: channel.socket.recv(65536), b"")))
        body = b"".join(each.data for each in events if isinstance(each, DataReceived))
        assert json.loads(body) == expected

    await run_client(check)


async def test_rejected_head_request_gets_no_body():
    async with served() as address:
        output = await trio.to_thread.run_sync(exchange, address, "HEAD / HTTP/1.1\r\n\r\n")
    assert output.startswith("HTTP/1.1 400 ")
    assert output.endswith("\r\n\r\n")


@pytest.mark.parametrize(
    ("host", "is_accepted"),
    [
        ("127.0.0.1:1,127.0.0.1:2", True),
        ("127.0.0.1:1%2C[::1]:2", True),
        ("127.0.0.1:1,example.com:2", False),
    ],
)
def test_authority_may_list_several_loopback_addresses(host, is_accepted):
    assert (not origin_rejection({"host": host}, "http", allow_any_host=False)) == is_accepted


def is_held(client, path):
    try:
        return client.get("v1", *path.split("/")) is not None
    except AgentProblemError:
        return False


def vanish(connection):
    """Drop every packet that arrives at `connection`, as if its host had lost power."""
    so_attach_filter = 26
    return_zero = ctypes.create_string_buffer(struct.pack("HBBI", 0x06, 0, 0, 0))
    program = struct.pack("HP", 1, ctypes.addressof(return_zero))
    connection.setsockopt(socket.SOL_SOCKET, so_attach_filter, program)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


@pytest.mark.skipif(sys.platform != "linux", reason="needs socket filters")
@pytest.mark.parametrize("protocol", ["http1", "http2", "grpc", "grpc without window"])
@pytest.mark.parametrize(("path", "call"), [("leaders/job", LEAD), ("presence/room/ann", ENTER)])
async def test_lease_of_a_vanished_client_ends(monkeypatch, protocol, path, call):
    monkeypatch.setattr(streams, "KEEP_ALIVE_SECONDS", 0.2)
    monkeypatch.setattr(liveness, "ACK_TIMEOUT_SECONDS", 1)
    monkeypatch.setattr(liveness, "PROBE_INTERVAL_SECONDS", 1)

    def check(channel, client, _):
        if protocol == "http1":
            channel.socket.sendall(f"POST /v1/{path} HTTP/1.1\r\n{HOST}\r\n".encode())
        elif protocol == "http2":
            channel.request([(":method", "POST"), *GET[1:3], (":path", f"/v1/{path}")])
            channel.flush()
        else:
            if protocol != "grpc":
                channel.http.update_settings({SettingCodes.INITIAL_WINDOW_SIZE: 0})
            channel.wait(channel.call(*call), ResponseReceived)
        until(lambda: is_held(client, path))
        vanish(channel.socket)
        until(lambda: not is_held(client, path))

    await run_client(check)


@pytest.mark.skipif(sys.platform != "linux", reason="needs TCP_USER_TIMEOUT")
def test_liveness_timeout_lasts_until_the_last_lease_ends():
    with socket.socket() as connection:
        timeout = liveness.LivenessTimeout(connection)

        def milliseconds():
            return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)

        with timeout.enabled():
            with timeout.enabled():
                pass
            assert 25_000 < milliseconds() < 60_000 - 1000 * streams.KEEP_ALIVE_SECONDS
        assert milliseconds() == 0


async def test_half_closed_consul_client_gets_the_current_result():
    async with discovery_agent() as agent:
        index = (await agent.http_request("GET", "catalog/services")).headers["x-consul-index"]
        request = f"GET /v1/catalog/services?index={index}&wait=5m HTTP/1.1\r\n{HOST}\r\n"
        output = await trio.to_thread.run_sync(exchange, str(agent.consul), request)
    assert output.startswith("HTTP/1.1 200 ")
