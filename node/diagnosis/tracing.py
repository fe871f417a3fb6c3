"""OpenTelemetry spans for the operations that an application requests from a node.

This module is imported only if the `traces` setting is on, so it costs nothing otherwise. An agent
exports its own spans (`agent/diagnosis/agent_traces.py`). An embedded node uses the application's
tracer provider, and records nothing without one.

Spans never contain keys or values from the data.
"""

import weakref
from typing import Any

from opentelemetry import trace

from coterie.node.messaging import INTERNAL_TOPIC_PREFIX, Answers

tracer = trace.get_tracer("coterie")


def trace_calls(node: Any) -> None:
    """Wrap `sync` and `query` on this `Node` instance so that each call records a span."""
    sync = node.sync
    query = node.query

    async def traced_sync(**kwargs: Any) -> None:
        attributes = {"coterie.acks": str(kwargs.get("acks"))}
        with tracer.start_as_current_span("sync", attributes=attributes) as span:
            try:
                await sync(**kwargs)
            except Exception as error:
                span.set_attribute("error.type", type(error).__qualname__)
                raise

    async def traced_query(topic: str, *args: Any, **kwargs: Any) -> Answers:
        if topic.startswith(INTERNAL_TOPIC_PREFIX):
            return await query(topic, *args, **kwargs)  # type: ignore[no-any-return]
        span = tracer.start_span(f"query {topic}")
        with trace.use_span(span):
            answers = await query(topic, *args, **kwargs)
        _end_span_on_close(answers, span)
        return answers  # type: ignore[no-any-return]

    vars(node).update(sync=traced_sync, query=traced_query)


def _end_span_on_close(answers: Answers, span: trace.Span) -> None:
    """End `span` when `answers` is closed or garbage-collected."""
    reference = weakref.ref(answers)

    def close(silent: tuple[str, ...] = ()) -> None:
        target = reference()
        if target is not None:
            Answers.close(target, silent)
        span.set_attribute("coterie.silent", len(silent))
        end()

    def end() -> None:
        if span.is_recording():
            span.end()

    vars(answers).update(close=close)
    weakref.finalize(answers, end).atexit = False
