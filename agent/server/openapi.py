"""The description of this interface for programs: `/openapi.json`, in OpenAPI 3.1.

It is made of the routes that the agent answers, so it has all of them and no other. The summary of
an operation is the first sentence of its handler's docstring; `described` adds what is known beyond
that.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from inspect import getdoc
from typing import Any

from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from coterie import __version__
from coterie.agent.http.requests.bodies import answer
from coterie.agent.http.requests.idempotency import tagged
from coterie.agent.http.requests.routing import Resource, route
from coterie.agent.http.requests.schemas import (
    WAITS,
    Details,
    Schema,
    described,
    fields,
    mapping,
    schema,
)
from coterie.agent.http.requests.serializers import INSTANCE, MEMBER

ABOUT = """\
Cluster membership and replicated data of one agent. An error is a problem of RFC 9457, and after a
status of 4xx nothing was changed. Names and keys are any text, percent-encoded; the names '.' and
'..' go into the query, as ?name= and ?key=."""

REFUSAL = fields(title=str, status=int, detail=str)

PROBLEM = {
    "description": "the request was not carried out as asked, and why",
    "content": {"application/problem+json": {"schema": REFUSAL}},
}

SCHEMAS: Mapping[str, Schema] = {"Problem": REFUSAL, "Member": MEMBER, "Instance": INSTANCE}
"""The objects in several answers. A client that is made from the description has one type for each.
"""

WRITE_HEADERS = {
    "Idempotency-Key": "a repetition with this key is not carried out again",
    "Prefer": "`return=minimal` and `respond-async` are known",
    "If-Match": "the ETag that the value must have",
    "If-None-Match": "`*`: there must be no value",
}


class OpenApiRoutes(Resource):
    def __init__(self, routes: Sequence[Route]) -> None:
        """The description is of these routes."""
        self._described = routes

    @route("GET /openapi.json", "read", "*")
    @described(answer=fields(openapi=str, paths=mapping(Any)))
    async def document(self, request: Request) -> Response:
        """This description, in OpenAPI 3.1."""
        return tagged(request, answer(description([*self._described, *self.routes()])))


def description(routes: Sequence[Route]) -> dict[str, Any]:
    """What OpenAPI has to say of these routes."""
    paths: dict[str, dict[str, Any]] = {}
    for each in routes:
        for method in sorted((each.methods or set()) - {"HEAD"}):
            operation = _operation(each, method)
            paths.setdefault(each.path_format, {})[method.lower()] = operation
    document = {
        "openapi": "3.1.0",
        "info": {"title": "coterie", "version": __version__, "description": ABOUT},
        "paths": paths,
        "components": {
            "schemas": {name: dict(schema) for name, schema in SCHEMAS.items()},
            "responses": {"Problem": PROBLEM},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
        "security": [{}, {"token": []}],
    }
    return {key: _referring(part) for key, part in document.items()}


def _referring(part: Any) -> Any:
    """A part of the description as JSON, with references in the place of `SCHEMAS`."""
    for name, known in SCHEMAS.items():
        if part is known:
            return {"$ref": f"#/components/schemas/{name}"}
    if part is Any or isinstance(part, type):
        return schema(part)
    if isinstance(part, Mapping):
        return {key: _referring(each) for key, each in part.items()}
    return [_referring(each) for each in part] if isinstance(part, (list, tuple)) else part


def _operation(route: Route, method: str) -> dict[str, Any]:
    """A method of a route."""
    text = " ".join((getdoc(route.endpoint) or route.name).split())
    details: Details = getattr(route.endpoint, "details")  # noqa: B009
    segments = route.path_format.split("/")
    content: dict[str, Any] = {details.media: {"schema": details.answer}}
    if details.may_stream:
        content["text/event-stream"] = {}
    operation: dict[str, Any] = {
        "operationId": "_".join([method.lower(), *re.findall(r"\w+", route.path_format)]),
        "summary": re.split(r"(?<=[.:;]) ", text)[0].rstrip(".:;"),
        "description": text,
        "tags": [segments[2] if segments[1:2] == ["v1"] else "agent"],
        "parameters": [*_parameters(route, details)],
        "responses": {
            "200": {"description": "done", "content": content},
            "4XX": {"$ref": "#/components/responses/Problem"},
            "5XX": {"$ref": "#/components/responses/Problem"},
        },
    }
    if method == "GET":
        operation["responses"]["304"] = {"description": "the client has this already"}
    if details.writes:
        held = fields(reached=int, wanted=int)
        operation["responses"] |= {
            "202": {
                "description": "written, and not yet held by as many members",
                "content": {"application/json": {"schema": held}},
            },
            "204": {"description": "done, as the client prefers it"},
        }
    if details.body is not None:
        body = {details.takes: {"schema": details.body}}
        operation["requestBody"] = {"required": not details.may_be_empty, "content": body}
    return operation


def _parameters(route: Route, details: Details) -> list[Mapping[str, Any]]:
    """The parameters of the path, the query and the headers."""
    query = {**details.query, **(WAITS if details.writes else {})}
    return [
        *(
            {"name": name, "in": "path", "required": True, "schema": str}
            for name in route.param_convertors
        ),
        *(
            {"name": name, "in": "query", "schema": kind, "required": name in details.needs}
            for name, kind in query.items()
        ),
        *(
            {"name": name, "in": "header", "schema": str, "description": text}
            for name, text in (WRITE_HEADERS if details.writes else {}).items()
        ),
    ]
