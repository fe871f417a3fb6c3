"""Tests that request spans follow the OpenTelemetry conventions and contain no user data."""

import http.client

import grpc
import pytest
import trio
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from coterie.agent.diagnosis import agent_traces
from coterie.agent.grpc.health import v1 as health
from coterie.agent.grpc.values import v1
from tests.agent.grpc.calling import fails, with_agent
from tests.agent.http.served import served

COUNTERS = "/v1/counters/{name}"


@pytest.fixture
def spans(monkeypatch):
    """Return a function that returns the finished spans, keyed by name."""
    provider, exporter = TracerProvider(shutdown_on_exit=False), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(agent_traces, "tracer", provider.get_tracer("test"))
    return lambda: {span.name: span for span in exporter.get_finished_spans()}


@pytest.mark.parametrize(
    ("method", "target", "name", "attributes"),
    [
        (
            "POST",
            "/v1/counters/ann?acks=2&timeout=10ms",
            f"POST {COUNTERS}",
            {"http.route": COUNTERS, "url.path": COUNTERS, "error.type": "503"},
        ),
        (
            "DELETE",
            "/v1/ormaps/carts/ann/milk",
            "DELETE /v1/ormaps/{name}/{path}",
            {"http.route": "/v1/ormaps/{name}/{path}", "url.path": "/v1/ormaps/{name}/{path}"},
        ),
        (
            "ANNIHILATE",
            "/v1/counters/ann",
            f"HTTP {COUNTERS}",
            {
                "http.request.method": "_OTHER",
                "http.request.method_original": "ANNIHILATE",
                "http.route": COUNTERS,
                "url.path": COUNTERS,
            },
        ),
        ("GET", "/ann", "GET", {"url.path": "/{path}"}),
        ("GET", "/v1/maps/ann/", "GET", {"url.path": "/{path}"}),
    ],
)
async def test_request_span_follows_semantic_conventions(spans, method, target, name, attributes):
    def fetch(address):
        connection = http.client.HTTPConnection(address, timeout=20)
        connection.request(method, target, '{"increment": 1}', {"User-Agent": "test"})
        response = connection.getresponse()
        response.read()
        connection.close()
        return response.status

    async with served(traces=True) as address:
        status = await trio.to_thread.run_sync(fetch, address)
    span = spans()[name]
    common = {"http.request.method": method, "url.scheme": "http"}
    assert dict(span.attributes) == common | {"http.response.status_code": status} | attributes
    assert span.status.is_ok == ("error.type" not in attributes)
    assert "ann" not in span.to_json()


async def test_only_grpc_server_errors_mark_span_as_failed(spans):
    def call(agent):
        change = v1.Change(name="ann", counter={"increment": 1})
        late = v1.WriteRequest(changes=[change], acks="2", timeout_seconds=0.01)
        with fails(grpc.StatusCode.DEADLINE_EXCEEDED):
            agent.data.Write(late)
        agent.get("ann")
        with fails(grpc.StatusCode.NOT_FOUND):
            agent.data.Drop(v1.DropRequest())
        agent.health.Check(health.HealthCheckRequest())

    await with_agent(call, traces=True)
    errors = {name: span.attributes.get("error.type") for name, span in spans().items()}
    assert errors == {
        "POST /coterie.v1.Data/Write": "DEADLINE_EXCEEDED",
        "POST /coterie.v1.Data/Get": None,
        "POST /coterie.v1.Data/Drop": None,
    }


async def test_span_records_exception_type_but_not_message(spans):
    async def app(_scope, _receive, send):
        await send({"type": "http.response.start", "status": 200, "headers": []})
        raise KeyError("ann")

    async def noop(*_):
        await trio.lowlevel.checkpoint()

    request = {"type": "http", "method": "GET", "path": "/ann", "scheme": "https", "headers": []}
    with pytest.raises(KeyError):
        await agent_traces.traced(app)(request, noop, noop)
    span = spans()["GET"]
    assert (span.attributes["error.type"], span.attributes["url.scheme"]) == ("KeyError", "https")
    assert "ann" not in span.to_json()
