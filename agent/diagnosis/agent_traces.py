"""Records spans for the requests and commands of an agent, and sends all of its spans by OTLP over
HTTP, with the packages of the extra `otel`.
"""

from __future__ import annotations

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

from coterie.agent.command_handlers import Handlers
from coterie.node.commands.command_runs import Run
from coterie.node.diagnosis.tracing import tracer

END_SECONDS = 1.5
"""Seconds that an agent which ends waits for its last spans to be sent."""

PROBES = ("/healthz", "/readyz", "/metrics", "/grpc.health.v1.Health/Check")
"""Paths that are asked all the time and without a user."""

METHODS = "CONNECT DELETE GET HEAD OPTIONS PATCH POST PUT TRACE".split()
"""The methods that spans are called by. Strangers could make any number of others."""

OTHER = "_OTHER"
"""What stands for all others, and for errors without a type."""

METHOD_MAX = 20
"""The most characters of such a method that are told."""

ANY_PATH = "/{path}"
"""The template of a path that no route has, or whose request was refused before."""

GRPC_ERRORS = {
    2: "UNKNOWN",
    4: "DEADLINE_EXCEEDED",
    12: "UNIMPLEMENTED",
    13: "INTERNAL",
    14: "UNAVAILABLE",
    15: "DATA_LOSS",
}
"""The statuses that are errors of a server, by the conventions for gRPC."""

App = Callable[..., Any]
"""An ASGI application."""


@contextmanager
def exporting(name: str) -> Iterator[None]:
    """Send the spans of this process to where the variables `OTEL_*` say, as those of the service
    `coterie` with this name for its instance, unless they say otherwise.
    """
    known = Resource.create({"service.name": "coterie", "service.instance.id": name})
    resource = known.merge(OTELResourceDetector().detect())
    provider = TracerProvider(resource=resource, shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))
    trace.set_tracer_provider(provider)
    try:
        yield
    finally:  # in a thread, for a receiver that does not answer would hold up the end
        last = Thread(target=provider.shutdown, name="last spans", daemon=True)
        last.start()
        last.join(END_SECONDS)


class TracedHandlers(Handlers):
    """Records a span for each command that an agent runs."""

    async def _carry_out(self, run: Run, origin: str, topic: str, payload: Any) -> None:
        kind = "query" if run.answers else "event"
        attributes = {"coterie.topic": topic, "coterie.member": origin}
        with tracer.start_as_current_span(f"command for {kind}", attributes=attributes) as span:
            await super()._carry_out(run, origin, topic, payload)
            if run.fault:
                span.set_attribute("error.type", OTHER)
                span.set_status(StatusCode.ERROR, run.fault)


def traced(app: App) -> App:
    """An ASGI application that records a span for each request, within the trace that its header
    `traceparent` names. Its attributes are those of "Semantic conventions for HTTP spans", but for
    the path: that has the names and keys of the data, so the span has the template of the route.
    """

    async def serve(scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "http" or scope["path"] in PROBES:
            await app(scope, receive, send)
            return
        headers = {
            name.decode("latin-1"): text.decode("latin-1") for name, text in scope["headers"]
        }
        asked = scope["method"]
        method, verb = (asked, asked) if asked in METHODS else (OTHER, "HTTP")
        attributes = {"http.request.method": method, "url.scheme": scope["scheme"]}
        if method == OTHER:
            attributes["http.request.method_original"] = asked[:METHOD_MAX]
        with tracer.start_as_current_span(
            verb,
            context=extract(headers),
            kind=SpanKind.SERVER,
            attributes={**attributes, "url.path": ANY_PATH},
            record_exception=False,  # its text may have names and keys
            set_status_on_exception=False,
        ) as span:

            def fail(why: str) -> None:
                span.set_attribute("error.type", why)
                span.set_status(StatusCode.ERROR)

            async def answer(message: Any) -> None:
                if message["type"] == "http.response.start":
                    status, route = message["status"], scope.get("route")
                    span.set_attribute("http.response.status_code", status)
                    if route is not None:
                        span.update_name(f"{verb} {route.path_format}")
                        span.set_attribute("http.route", route.path_format)
                        span.set_attribute("url.path", route.path_format)
                    if status >= 500:
                        fail(str(status))
                elif message["type"] == "http.response.trailers":
                    status = int(dict(message["headers"])[b"grpc-status"])
                    if status in GRPC_ERRORS:
                        fail(GRPC_ERRORS[status])
                await send(message)

            try:
                await app(scope, receive, answer)
            except Exception as error:
                fail(type(error).__qualname__)
                raise

    return serve
