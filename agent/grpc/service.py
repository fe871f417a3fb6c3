"""Mounts the gRPC services as routes of the HTTP server.

A gRPC call is a POST to ``/SERVICE/METHOD`` over HTTP/2. The `.proto` files in this package define
the RPCs, and clients in other languages are generated from them. protobuf uses megabytes of memory,
so it is not imported until the first call.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from coterie.agent.grpc.framing import GrpcError, Refusal, Status, is_call
from coterie.agent.http.requests.bodies import read_body
from coterie.agent.http.requests.problems import Problem
from coterie.agent.http.requests.routing import Endpoint, Need, RouteFor
from coterie.node.node import Node

if TYPE_CHECKING:
    from coterie.agent.grpc.dispatch import Dispatcher

NEEDS = {
    "/coterie.v1.Members/List": Need("read"),
    "/coterie.v1.Members/Watch": Need("read"),
    "/coterie.v1.Data/Get": Need("read", "names"),
    "/coterie.v1.Data/GetEntries": Need("read", "name"),
    "/coterie.v1.Data/List": Need("read", "prefix"),
    "/coterie.v1.Data/Write": Need("write", "changes.name"),
    "/coterie.v1.Data/Drop": Need("write", "name"),
    "/coterie.v1.Data/Watch": Need("read", "prefix"),
    "/coterie.v1.Messages/Broadcast": Need("write", "topic"),
    "/coterie.v1.Messages/Subscribe": Need("read", "topic"),
    "/coterie.v1.Messages/Query": Need("write", "topic"),
    "/coterie.v1.Coordination/Lead": Need("write", "name"),
    "/coterie.v1.Coordination/GetLeader": Need("read", "name"),
    "/coterie.v1.Coordination/Enter": Need("write", "topic"),
    "/coterie.v1.Coordination/WatchEntries": Need("read", "topic"),
    "/grpc.health.v1.Health/Check": Need("read", "*"),
    "/grpc.health.v1.Health/Watch": Need("read", "*"),
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo": Need("read", "*"),
}
"""For each RPC, the required token scope and the request field to match against the prefix."""


class GrpcRoutes:
    def __init__(self, node: Node) -> None:
        self.node = node
        self._dispatcher: Dispatcher | None = None

    def routes(self) -> list[CallRoute]:
        return [CallRoute(path, self.call, required) for path, required in NEEDS.items()]

    async def call(self, request: Request) -> Response:
        path = request.scope["path"]
        if not is_call(request.scope):
            raise Problem(415, f"{path} requires a gRPC client and HTTP/2")
        if self._dispatcher is None:
            try:
                from coterie.agent.grpc.dispatch import Dispatcher
            except ModuleNotFoundError as error:
                text = f"{error} on the agent's host; try: pip install 'coterie[agent,grpc]'"
                return Refusal(GrpcError(Status.UNIMPLEMENTED, text))
            self._dispatcher = Dispatcher(self.node)
        return self._dispatcher.response(path, NEEDS[path], request)


class CallRoute(RouteFor):
    """A route that reports authorization errors to gRPC clients as a gRPC status."""

    def __init__(self, path: str, endpoint: Endpoint, required: Need) -> None:
        """Create the route. `Dispatcher` checks the token's prefix after decoding the request."""
        super().__init__(path, endpoint, "POST", Need(required.scope, "*" if required.name else ""))

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await super().handle(scope, receive, send)
        except Problem as problem:
            if not is_call(scope):
                raise
            # Drain the body first, because a client that is still sending ignores the response.
            await read_body(receive, 0)
            await Refusal(problem)(scope, receive, send)
