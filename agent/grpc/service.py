"""The services of the gRPC interface, as routes of the HTTP server.

A gRPC call is a POST to ``/SERVICE/METHOD`` over HTTP/2. The `.proto` files beside this module say
what the calls are, and other languages generate their clients from them. protobuf takes megabytes,
so it is imported with the first call.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from coterie.agent.grpc.framing import Failure, Refusal, Status, is_call
from coterie.agent.http.requests.bodies import read_body
from coterie.agent.http.requests.problems import Problem
from coterie.agent.http.requests.routing import Endpoint, Need, RouteFor
from coterie.node.node import Node

if TYPE_CHECKING:
    from coterie.agent.grpc.dispatch import Calls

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
"""What each call needs of a token. The name that a prefix is for is in a field of its message."""


class GrpcRoutes:
    def __init__(self, node: Node) -> None:
        self.node = node
        self._calls: Calls | None = None

    def routes(self) -> list[CallRoute]:
        return [CallRoute(path, self.call, needed) for path, needed in NEEDS.items()]

    async def call(self, request: Request) -> Response:
        path = request.scope["path"]
        if not is_call(request.scope):
            raise Problem(415, f"{path} is for gRPC clients, over HTTP/2")
        if self._calls is None:
            try:
                from coterie.agent.grpc.dispatch import Calls
            except ModuleNotFoundError as error:
                text = f"{error} at the agent; try there: pip install 'coterie[agent,grpc]'"
                return Refusal(Failure(Status.UNIMPLEMENTED, text))
            self._calls = Calls(self.node)
        return self._calls.response(path, NEEDS[path], request)


class CallRoute(RouteFor):
    """The route of a call, which hears in its own form that its token does not allow it."""

    def __init__(self, path: str, endpoint: Endpoint, needed: Need) -> None:
        """The names are compared when the message is read: see `Calls`."""
        super().__init__(path, endpoint, "POST", Need(needed.scope, "*" if needed.name else ""))

    async def handle(self, scope: Scope, receive: Receive, send: Send) -> None:
        try:
            await super().handle(scope, receive, send)
        except Problem as problem:
            if not is_call(scope):
                raise
            await read_body(receive, 0)  # a client that still sends does not hear an answer
            await Refusal(problem)(scope, receive, send)
