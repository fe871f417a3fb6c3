"""Tests for the OpenTelemetry spans of nodes and agents."""

import asyncio
import http.server
import os
import re
import subprocess
import sys
import threading
from contextlib import contextmanager

import pytest
from opentelemetry import trace
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from coterie.agent.client import Client
from coterie.node import AsyncioNode, BlockingNode, Node, SyncTimeout
from coterie.node.diagnosis import tracing
from tests.node.trio_nodes import config
from tests.waiting import until

TRACE, PARENT = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"
LOAD = f"{sys.executable} -c 'print(7)'"


class Receiver(http.server.BaseHTTPRequestHandler):
    """An OTLP endpoint that collects spans by name."""

    spans = None

    def do_POST(self):
        content = self.rfile.read(int(self.headers["Content-Length"]))
        for resource in ExportTraceServiceRequest.FromString(content).resource_spans:
            self.server.resources.update(
                (each.key, each.value.string_value) for each in resource.resource.attributes
            )
            for scope in resource.scope_spans:
                self.server.spans.update((span.name, span) for span in scope.spans)
        self.send_response(200)
        self.send_header("Content-Type", "application/x-protobuf")
        self.end_headers()

    def log_message(self, *_):
        pass


@pytest.fixture
def receiver():
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Receiver)
    server.spans, server.resources = {}, {}
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    yield server
    server.shutdown()
    thread.join()
    server.server_close()


@contextmanager
def tracing_agent(port, *options):
    """Run an agent that exports spans to `port`, and yield the process and a client."""
    command = [sys.executable, "-P", "-m", "coterie", "agent", "--dev", "--traces", *options]
    environment = os.environ | {
        "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://127.0.0.1:{port}",
        # With this delay, the spans are exported only at shutdown.
        "OTEL_BSP_SCHEDULE_DELAY": "60000",
    }
    with subprocess.Popen(
        [*command, "--http", "127.0.0.1:0", "--name", "traced"],
        stderr=subprocess.PIPE,
        text=True,
        env=environment,
    ) as agent:
        line = ""
        while not (ready := re.search("http=(.*)", line)):
            line = agent.stderr.readline()
            assert line, "the agent exited"
        with Client(ready[1], timeout=30) as client:
            yield agent, client
        agent.terminate()
        agent.stderr.read()
        assert agent.wait(20) == 0


def test_request_spans_and_their_children_join_the_client_trace(receiver):
    with tracing_agent(receiver.server_port, "--on-query", f"load={LOAD}") as (_, client):
        headers = {"traceparent": f"00-{TRACE}-{PARENT}-01"}
        path = ("v1", "counters", "my-name")
        query = {"acks": "1"}
        client.request("POST", *path, body='{"increment": 1}', query=query, headers=headers)
        answers = client.request("POST", "v1", "query", body='{"topic": "load"}', headers=headers)
        assert answers["answers"][0]["payload"] == "7"
        client.get("readyz")
        client.get("v1", "reachability")
    until(lambda: "query load" in receiver.spans)
    spans = receiver.spans
    assert receiver.resources["service.name"] == "coterie"
    assert receiver.resources["service.instance.id"] == "traced"
    assert spans.keys() == {
        "POST /v1/counters/{name}",
        "sync",
        "POST /v1/query",
        "query load",
        "command for query",
        "GET /v1/reachability",
    }
    request = spans["POST /v1/counters/{name}"]
    assert (request.trace_id.hex(), request.parent_span_id.hex()) == (TRACE, PARENT)
    assert spans["sync"].parent_span_id == request.span_id
    assert spans["query load"].parent_span_id == spans["POST /v1/query"].span_id
    assert spans["query load"].trace_id.hex() == TRACE
    assert not any(b"my-name" in span.SerializeToString() for span in spans.values())


@pytest.mark.long
def test_unreachable_collector_does_not_block_shutdown(receiver):
    """Check that the agent exits without waiting for the exporter's ten seconds of retries."""
    receiver.socket.close()
    with tracing_agent(receiver.server_port) as (agent, client):
        client.get("v1", "members")
        agent.terminate()
        assert agent.wait(9) == 0


@pytest.fixture
def provider(monkeypatch):
    """Return an application's tracer provider, which records spans in its `exporter`."""
    provider = TracerProvider(shutdown_on_exit=False)
    provider.exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(provider.exporter))
    monkeypatch.setattr(tracing, "tracer", provider.get_tracer("test"))
    return provider


def test_threaded_nodes_record_spans(provider):
    with BlockingNode(config("one", traces=True)) as node:
        node.sync(acks=1, timeout=5)
        assert list(node.query("load", timeout=0.1)) == []

    async def main():
        async with AsyncioNode(config("one", traces=True)) as node:
            await node.sync(acks=1, timeout=5)

    asyncio.run(main())
    names = [span.name for span in provider.exporter.get_finished_spans()]
    assert names == ["sync", "query load", "sync"]


async def test_embedded_node_uses_the_application_tracer_provider(provider):
    async with Node(config("one")) as node:
        tracing.trace_calls(node)
        node.answer("load", lambda _: 7)
        with provider.get_tracer("test").start_as_current_span("work"):
            await node.sync(acks=1, timeout=5)
            assert [answer.payload async for answer in await node.query("load")] == [7]
            await node.query("dropped")
            with pytest.raises(SyncTimeout):
                await node.sync(acks=3, timeout=0)
        await node.reachability()
    spans = provider.exporter.get_finished_spans()
    assert sorted(span.name for span in spans) == [
        "query dropped",
        "query load",
        "sync",
        "sync",
        "work",
    ]
    (work,) = [span for span in spans if span.name == "work"]
    assert all(span.parent.span_id == work.context.span_id for span in spans if span is not work)
    syncs = [span for span in spans if span.name == "sync"]
    assert [span.status.is_ok for span in syncs] == [True, False]
    assert [span.attributes.get("error.type") for span in syncs] == [None, "SyncTimeout"]


def test_opentelemetry_is_not_imported_without_traces():
    program = """
import sys
import coterie.agent.daemon, coterie.agent.server.application
print([name for name in sys.modules if name.startswith("opentelemetry")])
"""
    done = subprocess.run(
        [sys.executable, "-P", "-c", program], capture_output=True, text=True, check=True
    )
    assert done.stdout == "[]\n"
    assert isinstance(trace.get_tracer_provider(), trace.ProxyTracerProvider)
