"""Finds the handler of a call, reads its message and checks what its token is for."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Iterator
from contextlib import aclosing
from typing import Any

from google.protobuf.message import DecodeError  # type: ignore[import-untyped]
from starlette.requests import Request
from starlette.types import Scope

from coterie.agent.access.tokens import Token
from coterie.agent.grpc.cluster import CoordinationCalls, MemberCalls, MessageCalls
from coterie.agent.grpc.data import DataCalls
from coterie.agent.grpc.descriptors import method_types, services
from coterie.agent.grpc.framing import AnswerFrames, CallResponse, Failure, Status, failure_of
from coterie.agent.grpc.health import HealthCalls
from coterie.agent.grpc.reflection import ReflectionCalls
from coterie.agent.grpc.streaming import Messages
from coterie.agent.http.requests.problems import Problem
from coterie.agent.http.requests.routing import TOKEN, Need, who
from coterie.node.node import Node


class Calls:
    """All calls of one node.

    A call `GetEntries` is the method `get_entries` of its service's handler. It returns a message,
    or an iterator over `Messages` if the `.proto` file says `returns (stream …)`. Where the client
    sends a stream too, the method gets one message at a time, and returns one.
    """

    def __init__(self, node: Node) -> None:
        self._audit = node.config.audit
        self._handlers = {
            "coterie.v1.Members": MemberCalls(node),
            "coterie.v1.Data": DataCalls(node),
            "coterie.v1.Messages": MessageCalls(node),
            "coterie.v1.Coordination": CoordinationCalls(node),
            "grpc.health.v1.Health": HealthCalls(node),
            "grpc.reflection.v1.ServerReflection": ReflectionCalls(),
        }
        self._services = services()

    def response(self, path: str, needed: Need, request: Request) -> CallResponse:
        """The answer to a call, which needs this of a token. The name there is the field with the
        names that a prefix is for, `*` if the call tells of none.
        """
        _, service, name = path.split("/")
        method = self._services[service].methods_by_name[name]
        handler = getattr(self._handlers[service], re.sub("(?<!^)(?=[A-Z])", "_", name).lower())
        kind, _ = method_types(method)
        each = method.client_streaming
        token: Token | None = request.scope.get(TOKEN)
        scope, named = request.scope, needed.name
        is_noted = needed.scope != "read" and self._audit is not None

        async def serve(message: bytes) -> bytes | AnswerFrames:
            request = _parsed(kind, message)
            names = () if named == "*" else _values(request, named)
            if token is not None and (why := token.refusal(needed.scope, lambda: names)):
                raise Failure(Status.PERMISSION_DENIED, why)
            if is_noted:
                answer = await self._noted(
                    scope, name.lower(), _values(request, named), handler(request)
                )
            else:
                answer = await handler(request)
            if method.server_streaming and not each:
                return _packed(answer)
            packed: bytes = answer.SerializeToString()
            return packed

        return CallResponse(serve, answers_each=each)

    async def _noted(
        self, scope: Scope, do: str, names: Iterator[str], answer: Awaitable[Any]
    ) -> Any:
        """The answer to a call for a change, once the audit log has that."""
        from coterie.agent.auditing.log import audit_at

        assert self._audit is not None
        result = "no answer"
        try:
            answered = await answer
            result = "OK"
        except (Failure, Problem) as error:
            result = failure_of(error).status.name
            raise
        finally:
            for name in dict.fromkeys(names):
                await audit_at(self._audit).record(who(scope), "grpc", do, "", name, result=result)
        return answered


def _parsed(kind: Any, message: bytes) -> Any:
    try:
        return kind.FromString(message)
    except DecodeError:
        what = f"the message is no {kind.DESCRIPTOR.full_name}, or nested too deeply"
        raise Failure(Status.INVALID_ARGUMENT, what) from None


async def _packed(messages: Messages) -> AnswerFrames:
    async with aclosing(messages):
        async for message in messages:
            yield message.SerializeToString()


def _values(message: Any, field: str) -> Iterator[str]:
    """The texts in a field. It may be repeated, or lie in a repeated one, as `changes.name`."""
    name, _, rest = field.partition(".")
    value = getattr(message, name)
    for each in [value] if isinstance(value, str) else value:
        yield from _values(each, rest) if rest else [each]
