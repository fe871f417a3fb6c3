"""The service `grpc.health.v1.Health`. An agent serves when ``/readyz`` is 200."""

from __future__ import annotations

from typing import Any

import trio

from coterie.agent.grpc.descriptors import messages, services
from coterie.agent.grpc.framing import Failure, Status
from coterie.agent.grpc.streaming import Messages
from coterie.agent.http.requests import streams
from coterie.node.node import Node

LOOK_SECONDS = 0.25
"""Seconds after which a watch looks again: a client may have one for each of its connections."""

v1 = messages("health.proto")


class HealthCalls:
    """The handlers for the health of an agent, and of its services, which all share it."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self._services = {"", *services()}

    async def check(self, request: Any) -> Any:
        """Whether the agent can take traffic."""
        if request.service not in self._services:
            raise Failure(Status.NOT_FOUND, f"there is no service {request.service!r}")
        return self._health(request.service)

    def _health(self, service: str) -> Any:
        if service not in self._services:
            return v1.HealthCheckResponse(status="SERVICE_UNKNOWN")
        serves = self.node.phase == "running" and self.node.readiness.ready
        return v1.HealthCheckResponse(status="SERVING" if serves else "NOT_SERVING")

    async def watch(self, request: Any) -> Messages:
        """The health now, and each change of it; at times also the same again."""
        return self._watch(request.service)

    async def _watch(self, service: str) -> Messages:
        while True:
            told = self._health(service)
            yield told
            with trio.move_on_after(streams.KEEP_ALIVE):
                while self._health(service) == told:  # noqa: ASYNC110  # no event tells of it
                    await trio.sleep(LOOK_SECONDS)
