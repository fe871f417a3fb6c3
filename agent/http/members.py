"""Members over HTTP: the list of them, joining, round trips, diagnostics, tags, force-leave."""

from __future__ import annotations

from typing import Any

import trio
from starlette.requests import Request
from starlette.responses import Response

from coterie.agent.access.certificates import Certificates
from coterie.agent.diagnosis.doctor import examine
from coterie.agent.diagnosis.report import report
from coterie.agent.http.requests.bodies import answer, duration, read_described
from coterie.agent.http.requests.problems import Problem
from coterie.agent.http.requests.routing import Resource, route
from coterie.agent.http.requests.schemas import (
    COUNT,
    TIME,
    described,
    fields,
    listed,
    mapping,
    only,
)
from coterie.agent.http.requests.serializers import MEMBER, member_object
from coterie.node import internal_api as inner
from coterie.node.diagnosis.process_stats import VITALS
from coterie.node.errors import ConfigError, NodeError, ungrouped
from coterie.node.node import Node

JOIN_SECONDS_MAX = 60.0
"""The most seconds that a request to join waits for members."""

TAGS = fields(tags=mapping(str))


class MemberRoutes(Resource):
    @route("GET /v1/members", "read")
    @described(answer=fields(members=listed(MEMBER)))
    async def members(self, _: Request) -> Response:
        """All members that this one knows, itself included; those that it has not met since it
        restarted, and expects back, as failed.
        """
        return answer({"members": [member_object(member) for member in inner.members(self.node)]})

    @route("GET /v1/members/{name:text}", "read")
    @described(answer=MEMBER)
    async def member(self, request: Request) -> Response:
        """One member, as in the list; 404 when there is none of that name."""
        name = request.path_params["name"]
        for member in inner.members(self.node):
            if member.name == name:
                return answer(member_object(member))
        raise _unknown(name)

    @route("POST /v1/members/join", "admin")
    @described(
        query={"timeout": TIME},
        body=only(addresses=listed(str)),
        answer=fields("silent", addresses=listed(str), silent=listed(str)),
    )
    async def join(self, request: Request) -> Response:
        """Call further addresses. With ``?timeout=``, wait so long for members there: `silent` has
        the addresses at which none has answered. Without it, members that answer appear in the list
        of members.
        """
        timeout = duration(request, "timeout", None)
        addresses = (await read_described(request))["addresses"]
        try:
            await self.node.join(addresses)
        except OSError as error:
            raise Problem(400, f"cannot resolve {error.strerror or error}") from None
        except (NodeError, ValueError) as error:
            raise Problem(400, str(error)) from None
        if timeout is None:
            return answer({"addresses": addresses})
        silent = await inner.silent(self.node, addresses, min(timeout, JOIN_SECONDS_MAX))
        return answer({"addresses": addresses, "silent": silent})

    @route("GET /v1/rtt/{a:text}", "read")
    @route("GET /v1/rtt/{a:text}/{b:text}", "read")
    @described(answer=fields(a=str, b=str, rtt=float))
    async def rtt(self, request: Request) -> Response:
        """The round trip between two members, by default between ``a`` and this one; 404 when it is
        not known.
        """
        a, b = request.path_params["a"], request.path_params.get("b", self.node.name)
        for name in (a, b):
            self._check_known(name)
        rtt = self.node.rtt(a, b)
        if rtt is None:
            raise Problem(404, f"the round trip between {a!r} and {b!r} is not known yet")
        return answer({"a": a, "b": b, "rtt": rtt})

    @route("GET /v1/members/{name:text}/why", "read")
    @described(answer=fields(name=str, cases=listed(Any)))
    async def why(self, request: Request) -> Response:
        """The suspicions of a member that are known here, the latest first."""
        name = request.path_params["name"]
        cases = self.node.why(name)
        if not cases:
            self._check_known(name)
        return answer({"name": name, "cases": cases})

    @route("GET /v1/reachability", "read")
    @described(answer=fields(unreached=listed(Any), more=mapping(COUNT), silent=listed(str)))
    async def reachability(self, _: Request) -> Response:
        """Which members do not reach which others directly, by their own account."""
        return answer(await self.node.reachability())

    @route("GET /v1/tags", "read")
    @described(answer=TAGS)
    async def tags(self, _: Request) -> Response:
        """This member's own tags."""
        return answer({"tags": dict(self.node.tags)})

    @route("PUT /v1/tags", "admin")
    @described(body=mapping(str), answer=TAGS)
    async def tags_update(self, request: Request) -> Response:
        """Set every tag of the object in the body, as one change; the answer has all tags."""
        try:
            self.node.tags.update(await read_described(request))
        except ConfigError as error:
            raise Problem(400, str(error)) from None
        return await self.tags(request)

    @route("DELETE /v1/tags/{key:text}", "admin")
    @described(answer=TAGS)
    async def tags_delete(self, request: Request) -> Response:
        """Delete one tag, 404 if it is absent; the answer has all tags."""
        try:
            del self.node.tags[request.path_params["key"]]
        except KeyError:
            raise Problem(404, f"there is no tag {request.path_params['key']!r}") from None
        return await self.tags(request)

    @route("POST /v1/members/{name:text}/force-leave", "admin")
    @described(answer=fields(name=str))
    async def force_leave(self, request: Request) -> Response:
        """Make a suspected or failed member count as left."""
        name = request.path_params["name"]
        try:
            self.node.force_leave(name)
        except ValueError as error:
            self._check_known(name)
            raise Problem(409, str(error)) from None
        return answer({"name": name})

    def _check_known(self, name: str) -> None:
        if all(member.name != name for member in self.node.members()):
            raise _unknown(name)


def _unknown(name: str) -> Problem:
    return Problem(404, f"there is no member {name!r}")


ANSWER_SECONDS = 0.8
"""Seconds that members have to tell what they use: less than the pause between two looks."""

FINDING = fields(check=str, what=str, remedy=str)


class DiagnosisRoutes(Resource):
    """What `coterie doctor`, `top` and `debug` ask an agent for."""

    def __init__(self, node: Node, certificates: Certificates | None = None) -> None:
        self.node = node
        self._certificates = certificates
        self._turn = trio.Lock()

    @route("GET /v1/doctor", "read")
    @described(answer=fields(findings=listed(FINDING), measured=Any))
    async def doctor(self, _: Request) -> Response:
        """What is wrong with this agent, and what was measured. It takes a second or two, and is
        done for one client at a time.
        """
        async with self._turn:
            with ungrouped():
                return answer(await examine(self.node, self._certificates))

    @route("GET /v1/top", "read")
    @described(answer=fields(members=listed(fields(name=str, state=str, rtt=Any, vitals=Any))))
    async def top(self, _: Request) -> Response:
        """What each member uses: counts since its start."""
        answers = await self.node.query(VITALS, timeout=ANSWER_SECONDS)
        told = {
            each.responder: {key: n for key, n in each.payload.items() if type(n) is int}
            async for each in answers
            if isinstance(each.payload, dict)
        }
        rows = [
            {"name": each.name, "state": each.state, "rtt": each.rtt, "vitals": told.get(each.name)}
            for each in self.node.members()
        ]
        return answer({"members": rows})

    @route("GET /v1/debug", "admin")
    @described(answer=mapping(Any))
    async def debug(self, _: Request) -> Response:
        """What a maintainer needs, without secrets and what users wrote."""
        members = [
            member_object(each) | {"tags": sorted(each.tags)} for each in self.node.members()
        ]
        return answer({"members": members, **await report(self.node)})
