"""OpenTelemetry spans for the agent's requests and commands, exported with OTLP over HTTP.

This module requires the `otel` extra.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from threading import Thread
from typing import Any

from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.propagate import extract
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.trace import SpanKind, StatusCode

from coterie.agent.command_handlers import CommandHandlers
from coterie.node.commands.command_runs import CommandRun
from coterie.node.diagnosis.tracing import tracer

FLUSH_TIMEOUT_SECONDS = 1.5
"""Maximum time that an exiting agent waits for its remaining spans to be exported."""

PROBE_PATHS = ("/healthz", "/readyz", "/metrics", "/grpc.health.v1.Health/Check")
"""Paths that monitoring systems poll constantly. Requests to them are not traced."""

KNOWN_METHODS = "CONNECT DELETE GET HEAD OPTIONS PATCH POST PUT TRACE".split()
"""HTTP methods that may appear in span names. Allowing arbitrary methods would let an untrusted
client create an unlimited number of names.
"""

OTHER = "_OTHER"
"""OpenTelemetry's placeholder for an unknown method or an error without a type."""

MAX_METHOD_LENGTH = 20
"""Maximum number of characters that are recorded for an unknown method."""

UNMATCHED_ROUTE = "/{path}"
"""The path template for a request that matches no route or is rejected before routing."""

GRPC_SERVER_ERRORS = {
    2: "UNKNOWN",
    4: "DEADLINE_EXCEEDED",
    12: "UNIMPLEMENTED",
    13: "INTERNAL",
    14: "UNAVAILABLE",
    15: "DATA_LOSS",
}
"""The gRPC status codes that the semantic conventions classify as server errors."""

App = Callable[..., Any]
"""An ASGI application."""


@contextmanager
def export_spans(name: str) -> Iterator[None]:
    """Export this process's spans as configured by the `OTEL_*` environment variables.

    By default, the service name is `coterie` and the instance ID is `name`.
    """
    defaults = Resource.create({"service.name": "coterie", "service.instance.id": name})
    resource = defaults.merge(OTELResourceDetector().detect())
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    trace.set_tracer_provider(provider)
    try:
        yield
    finally:
        # Flush in a thread, so that an unresponsive collector cannot delay the exit.
        flusher = Thread(target=provider.shutdown, name="last spans", daemon=True)
        flusher.start()
        flusher.join(FLUSH_TIMEOUT_SECONDS)


class TracedCommandHandlers(CommandHandlers):
    """Command handlers that record a span for each command."""

    async def _run_command(self, run: CommandRun, origin: str, topic: str, payload: Any) -> None:
        kind = "query" if run.is_query else "event"
        attributes = {"coterie.topic": topic, "coterie.member": origin}
        with tracer.start_as_current_span(f"command for {kind}", attributes=attributes) as span:
            await super()._run_command(run, origin, topic, payload)
            if run.failure:
                span.set_attribute("error.type", OTHER)
                span.set_status(StatusCode.ERROR, run.failure)


def traced(app: App) -> App:
    """Wrap an ASGI application so that it records a span for each request.

    The span joins the trace in the `traceparent` header, and its attributes follow the semantic
    conventions for HTTP spans. The exception is the path, which contains user data such as names
    and keys, so the span records the route template instead.
    """

    async def serve(scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "http" or scope["path"] in PROBE_PATHS:
            await app(scope, receive, send)
            return
        headers = {
            name.decode("latin-1"): text.decode("latin-1") for name, text in scope["headers"]
        }
        original_method = scope["method"]
        method = original_method if original_method in KNOWN_METHODS else OTHER
        span_name = "HTTP" if method == OTHER else method
        attributes = {"http.request.method": method, "url.scheme": scope["scheme"]}
        if method == OTHER:
            attributes["http.request.method_original"] = original_method[:MAX_METHOD_LENGTH]
        with tracer.start_as_current_span(
            span_name,
            context=extract(headers),
            kind=SpanKind.SERVER,
            attributes={**attributes, "url.path": UNMATCHED_ROUTE},
            # An exception message may contain names and keys.
            record_exception=False,
            set_status_on_exception=False,
        ) as span:

            def fail(error_type: str) -> None:
                span.set_attribute("error.type", error_type)
                span.set_status(StatusCode.ERROR)

            async def traced_send(message: Any) -> None:
                if message["type"] == "http.response.start":
                    status = message["status"]
                    route = scope.get("route")
                    span.set_attribute("http.response.status_code", status)
                    if route is not None:
                        span.update_name(f"{span_name} {route.path_format}")
                        span.set_attribute("http.route", route.path_format)
                        span.set_attribute("url.path", route.path_format)
                    if status >= 500:
                        fail(str(status))
                # The gRPC status is in the trailers, or in the headers if there was no message.
                grpc_status = int(dict(message.get("headers", ())).get(b"grpc-status", 0))
                if grpc_status in GRPC_SERVER_ERRORS:
                    fail(GRPC_SERVER_ERRORS[grpc_status])
                await send(message)

            try:
                await app(scope, receive, traced_send)
            except Exception as error:
                fail(type(error).__qualname__)
                raise

    return serve
