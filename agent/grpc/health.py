"""Handler for `grpc.health.v1.Health`. The status is SERVING when ``/readyz`` returns 200."""

from typing import Any

import trio

from coterie.agent.grpc.descriptors import messages, services
from coterie.agent.grpc.framing import GrpcError, Status
from coterie.agent.grpc.streaming import Messages
from coterie.agent.http.requests import streams
from coterie.node.node import Node

POLL_INTERVAL_SECONDS = 0.25
"""Interval at which a watch polls the status. Clients may open one watch per connection."""

v1 = messages("health.proto")


class HealthHandler:
    """Reports the agent's health. All services share the agent's status."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self._services = {"", *services()}

    async def check(self, request: Any) -> Any:
        """Report whether the agent can accept traffic."""
        if request.service not in self._services:
            raise GrpcError(Status.NOT_FOUND, f"there is no service {request.service!r}")
        return self._health(request.service)

    def _health(self, service: str) -> Any:
        if service not in self._services:
            return v1.HealthCheckResponse(status="SERVICE_UNKNOWN")
        serves = self.node.phase == "running" and self.node.readiness.ready
        return v1.HealthCheckResponse(status="SERVING" if serves else "NOT_SERVING")

    async def watch(self, request: Any) -> Messages:
        """Stream the current status and each change, repeating it periodically as a keep-alive."""
        return self._watch(request.service)

    async def _watch(self, service: str) -> Messages:
        while True:
            sent = self._health(service)
            yield sent
            with trio.move_on_after(streams.KEEP_ALIVE_SECONDS):
                while self._health(service) == sent:  # noqa: ASYNC110  # No event to wait on.
                    await trio.sleep(POLL_INTERVAL_SECONDS)
