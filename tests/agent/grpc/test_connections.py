"""Tests of gRPC connection handling."""

import queue
import socket

import grpc
import pytest
import trio
from h2.connection import H2Connection
from h2.events import ResponseReceived

from coterie.agent.access.tokens import generate_token
from coterie.agent.daemon import serve
from coterie.agent.diagnosis.report import tasks
from coterie.agent.grpc.health import v1 as health
from coterie.agent.grpc.reflection import v1 as reflection
from coterie.agent.grpc.stubs import Stub
from coterie.agent.grpc.values import to_message, v1
from coterie.agent.http.requests import streams
from coterie.agent.process.listeners import open_listeners
from coterie.agent.server import application as server
from coterie.node import Config
from tests.agent.access.certificates import make_ca, make_cert
from tests.agent.grpc.calling import SECONDS, Agent, fails, with_agent
from tests.agent.http.served import served
from tests.waiting import eventually


async def test_bidirectional_stream_responds_before_next_request():
    def check(agent):
        requests = queue.SimpleQueue()
        stub = Stub(agent.channel, "grpc.reflection.v1.ServerReflection")
        responses = stub.ServerReflectionInfo(iter(requests.get, None), timeout=SECONDS)
        for name in ("coterie.proto", "health.proto"):
            requests.put(reflection.ServerReflectionRequest(file_by_filename=name))
            assert next(responses).file_descriptor_response.file_descriptor_proto
        requests.put(None)
        assert not [*responses]

    await with_agent(check)


async def test_rejected_and_aborted_calls_report_reason(tmp_path, monkeypatch):
    monkeypatch.setattr(streams, "KEEP_ALIVE_SECONDS", 0.05)
    secret, token = generate_token("admin")
    file = tmp_path / "tokens"
    file.write_text(token.line())
    credentials = [("authorization", f"Bearer {secret}")]

    def check(agent):
        with fails(grpc.StatusCode.UNAUTHENTICATED, "requires a bearer token"):
            agent.get("a")
        change = v1.Change(name="a", register=to_message("x" * 5_000_000))
        with fails(grpc.StatusCode.RESOURCE_EXHAUSTED, "more than 4194304 bytes"):
            agent.data.Write(
                v1.WriteRequest(changes=[change]), timeout=SECONDS, metadata=credentials
            )
        changes = agent.data.Watch(v1.WatchRequest(), timeout=SECONDS, metadata=credentials)
        next(changes)
        file.write_text(generate_token("admin")[1].line())
        with fails(grpc.StatusCode.UNAUTHENTICATED, "no longer valid"):
            list(changes)

    await with_agent(check, http_tokens=file)


async def test_plaintext_client_gets_https_required_error(tmp_path):
    server = make_cert(make_ca(tmp_path), "server")

    def check(agent):
        with fails(grpc.StatusCode.INVALID_ARGUMENT, "speaks HTTPS"):
            agent.get("a")

    await with_agent(check, http_cert=server.cert, http_key=server.key)


async def test_health_port_requires_no_token(tmp_path):
    """Kubernetes gRPC probes support neither TLS nor metadata."""
    file = tmp_path / "tokens"
    file.write_text(generate_token("admin")[1].line())
    config = Config(
        name="agent", bind="127.0.0.1:0", http="127.0.0.1:0", health="127.0.0.1:0", http_tokens=file
    )

    def check(port):
        with grpc.insecure_channel(f"127.0.0.1:{port}") as channel:
            agent = Agent(channel)
            for service in ("", "coterie.v1.Data"):
                request = health.HealthCheckRequest(service=service)
                answer = agent.health.Check(request, timeout=SECONDS)
                assert answer.status == health.HealthCheckResponse.SERVING
            with fails(grpc.StatusCode.NOT_FOUND, "no service 'other'"):
                agent.health.Check(health.HealthCheckRequest(service="other"), timeout=SECONDS)
            with fails(grpc.StatusCode.UNIMPLEMENTED):
                agent.get("a")

    with open_listeners(config) as listeners:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(serve, config, listeners)
            await trio.to_thread.run_sync(check, listeners.health.getsockname()[1])
            nursery.cancel_scope.cancel()


async def test_connection_supports_many_concurrent_watches():
    def check(agent):
        watches = [agent.data.Watch(v1.WatchRequest(), timeout=SECONDS) for _ in range(150)]
        assert all(next(watch).events for watch in watches)

    await with_agent(check)


async def test_idle_grpc_connection_stays_open(monkeypatch):
    monkeypatch.setattr(server, "IDLE_TIMEOUT_SECONDS", 0.05)
    states = []

    def check(address):
        with grpc.insecure_channel(address) as channel:
            channel.subscribe(states.append)
            Agent(channel).get("a")
            host, port = address.split(":")
            with socket.create_connection((host, int(port)), SECONDS) as other:
                # This newer connection times out, so the gRPC one has been idle long enough too.
                assert other.recv(1) == b""
            Agent(channel).get("a")

    async with served() as address:
        await trio.to_thread.run_sync(check, address)
    assert states.count(grpc.ChannelConnectivity.READY) == 1


@pytest.mark.parametrize("path", ["/coterie.v1.Data/Watch", "/grpc.health.v1.Health/Watch"])
async def test_client_disconnect_leaks_no_tasks(path):
    """The connection breaks while a call is in progress."""

    def call_and_disconnect(address):
        host, port = address.split(":")
        connection = H2Connection()
        connection.initiate_connection()
        method = [
            (":method", "POST"),
            (":scheme", "http"),
            (":authority", address),
            (":path", path),
        ]
        kind = [("content-type", "application/grpc"), ("te", "trailers")]
        connection.send_headers(1, method + kind)
        # Five zero bytes are the frame of an empty message.
        connection.send_data(1, bytes(5), end_stream=True)
        with socket.create_connection((host, int(port)), SECONDS) as client:
            client.sendall(connection.data_to_send())
            events = []
            while not any(isinstance(event, ResponseReceived) for event in events):
                events = connection.receive_data(client.recv(65536))

    async with served() as address:
        await trio.to_thread.run_sync(call_and_disconnect, address)
        await eventually(lambda: not any("Http2" in line for line in tasks()))
