"""Services and their checks.

What is registered here belongs to this agent: another one refuses to change it, and names the agent
that can. A check by HTTP, TCP or gRPC asks from here, so whoever may write can have the agent call
any address that it reaches. Commands are for the operator's settings alone.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Iterable, Iterator
from typing import Any

from starlette.requests import Request
from starlette.responses import Response

from coterie.agent.http.requests.bodies import (
    Stream,
    answer,
    flag,
    long_answer,
    read_described,
    to_json,
)
from coterie.agent.http.requests.problems import Problem, refusals
from coterie.agent.http.requests.routing import Resource, route
from coterie.agent.http.requests.schemas import COUNT, described, fields, listed, mapping, only
from coterie.agent.http.requests.serializers import (
    CHECK,
    INSTANCE,
    STATUS,
    check_object,
    instance_object,
    machine_check_objects,
)
from coterie.agent.http.requests.streams import stream
from coterie.node import internal_api as inner
from coterie.node import service_definitions as definitions
from coterie.node.discovery.instances import Instance, NoSuchService
from coterie.node.subscriptions import YET, Nothing, Reader

REPORT = only("output", status=STATUS, output=str)
"""What a program says of itself."""

SERVICE = fields(name=str, tags=listed(str), instances=COUNT, healthy=COUNT)


class ServiceRoutes(Resource):
    @route("GET /v1/services", "read")
    @described(
        query={"own": bool, "watch": bool},
        answer=fields(
            "services", "instances", services=listed(SERVICE), instances=listed(INSTANCE)
        ),
        may_stream=True,
    )
    async def names(self, request: Request) -> Response:
        """All services, with the number of their instances and of the healthy ones; with
        ``?own=true`` the instances that were registered at this agent; with ``?watch=true`` a
        stream of the names of those that change, which begins with all.
        """
        if flag(request, "own"):
            return long_answer(map(instance_object, self.node.services.own()), list, "instances")
        self._check_heard()
        if flag(request, "watch"):
            reader = Changes(self.node.services.names())
            inner.until_left(self.node, reader)
            return stream(reader, self.node.services.follow(reader.notice))
        return long_answer(self._summaries(), list, "services")

    def _check_heard(self) -> None:
        """503 while this agent may not know the services of others: clients keep what they have."""
        if reason := inner.unheard(self.node):
            raise Problem(503, reason)

    def _summaries(self) -> Iterator[dict[str, Any]]:
        for name, tags in self.node.services.names().items():
            instances = self.node.services.instances(name)
            healthy = sum(instance.healthy for instance in instances)
            yield {"name": name, "tags": tags, "instances": len(instances), "healthy": healthy}

    @route("GET /v1/services/{name:text}", "read", "name")
    @described(
        query={"healthy": bool, "tag": str, "watch": bool},
        answer=fields(instances=listed(INSTANCE)),
        may_stream=True,
    )
    async def instances(self, request: Request) -> Response:
        """The instances of a service; with ``?healthy=true`` those that take requests, near ones
        first; with ``?tag=`` those that have it; with ``?watch=true`` a stream, of all as they are
        now, and again after each change.
        """
        self._check_heard()
        name, tags = request.path_params["name"], request.query_params.getlist("tag")
        if flag(request, "watch"):
            with refusals():
                return stream(self.node.services.watch(name))
        if flag(request, "healthy"):
            found = self.node.services.healthy(name, tags)
        else:
            found = [i for i in self.node.services.instances(name) if set(tags) <= set(i.tags)]
        return long_answer(map(instance_object, found), list, "instances")

    @route("PUT /v1/services/{name:text}/{id:text}", "write", "name")
    @described(body={"type": "object"}, answer=INSTANCE)
    async def register(self, request: Request) -> Response:
        """Register an instance at this agent, or replace it."""
        body = await read_described(request)
        with refusals():
            described = definitions.service_of({**body, **request.path_params})
            if any(check.kind == "command" for check in described.checks):
                raise Problem(403, definitions.NO_COMMANDS)
            return answer(instance_object(self.node.services.offer(described)))

    @route("DELETE /v1/services/{name:text}/{id:text}", "write", "name")
    @described(answer=fields(name=str, id=str))
    async def deregister(self, request: Request) -> Response:
        """Deregister an instance of this agent."""
        instance = self._own(request)
        self.node.services.deregister(instance.id)
        return answer(request.path_params)

    @route("PUT /v1/services/{name:text}/{id:text}/maintenance", "write", "name")
    @described(body=only(reason=str), answer=INSTANCE)
    async def maintain(self, request: Request) -> Response:
        """Take an instance of this agent out of what is healthy."""
        return self._maintained(request, (await read_described(request))["reason"])

    @route("DELETE /v1/services/{name:text}/{id:text}/maintenance", "write", "name")
    @described(answer=INSTANCE)
    async def resume(self, request: Request) -> Response:
        """Take it in again."""
        return self._maintained(request, None)

    def _maintained(self, request: Request, reason: str | None) -> Response:
        instance = self._own(request)
        with refusals():
            self.node.services.maintenance(instance.id, reason)
        return answer(instance_object(self._own(request)))

    @route("PUT /v1/services/{name:text}/{id:text}/checks/{check:text}", "write", "name")
    @described(body=REPORT, answer=INSTANCE)
    async def report(self, request: Request) -> Response:
        """Take in what a program says of itself."""
        body = await read_described(request)
        instance, check = self._own(request), request.path_params["check"]
        if all(state.id != check for state in instance.checks):
            raise Problem(404, f"{instance.id!r} has no check {check!r}")
        with refusals():
            self.node.services.report(check, body["status"], body.get("output", ""))
        return answer(instance_object(self._own(request)))

    def _own(self, request: Request) -> Instance:
        """The instance of this agent that a request is about: 404 when there is none, and 409 when
        another agent has it.
        """
        name, instance = request.path_params["name"], request.path_params["id"]
        try:
            found = self.node.services.one(instance)
        except NoSuchService as error:
            status, why = 404 if error.member is None else 409, str(error)
            others = [each.id for each in self.node.services.own() if each.name == name]
            if others and error.member is None:
                why += f"; try: the id {others[0]!r}"
            raise Problem(status, why, member=error.member) from None
        if found.name != name:
            why = f"{instance!r} is an instance of {found.name!r}, not of {name!r}"
            raise Problem(404, f"{why}; try: {found.name!r} with the id {instance!r}")
        return found

    @route("GET /v1/sd/prometheus", "read")
    @described(
        query={"service": str, "tag": str},
        answer=listed(fields(targets=listed(str), labels=mapping(str))),
    )
    async def prometheus(self, request: Request) -> Response:
        """All instances with a port, as Prometheus' `http_sd_configs` reads them; with
        ``?service=`` and ``?tag=`` those alone.
        """
        self._check_heard()
        names, tags = (request.query_params.getlist(name) for name in ("service", "tag"))

        async def texts() -> AsyncGenerator[str, None]:
            before = "["
            for name in names or self.node.services.names():
                found = [i for i in self.node.services.instances(name) if set(tags) <= set(i.tags)]
                targets = [target(instance) for instance in found if instance.port]
                if targets:
                    yield before + to_json(targets)[1:-1]
                    before = ","
            yield "[]" if before == "[" else "]"

        return Stream(texts(), "application/json")


class Changes(Reader[dict[str, Any]]):
    """The names of the services that change. A slow client gets those of a while at once."""

    def __init__(self, names: Iterable[str]) -> None:
        super().__init__()
        self._names = dict.fromkeys(names)
        self._first = True
        self.news.set()

    def notice(self, name: str) -> None:
        """A service has changed; or, with an empty text, the list of all, which is no service."""
        if name:
            self._names[name] = None
            self.news.set()

    def poll(self) -> dict[str, Any] | Nothing:
        """What has changed since the last item."""
        if self._closed:
            raise StopAsyncIteration
        self.news.clear()
        names, self._names = self._names, {}
        first, self._first = self._first, False
        return {"kind": "services", "names": sorted(names)} if names or first else YET


def target(instance: Instance) -> dict[str, Any]:
    """An instance as a target of Prometheus. Labels that begin so are for relabelling, and gone
    after that.
    """
    host = f"[{instance.address}]" if ":" in instance.address else instance.address
    labels = {
        "service": instance.name,
        "id": instance.id,
        "member": instance.member.name,
        "status": instance.status,
        "tags": "".join(f",{tag}" for tag in instance.tags) + "," if instance.tags else "",
        **{f"meta_{re.sub('[^a-zA-Z0-9_]', '_', k)}": v for k, v in instance.meta.items()},
    }
    found = {f"__meta_coterie_{name}": text for name, text in labels.items()}
    return {"targets": [f"{host}:{instance.port}"], "labels": found}


MACHINE_CHECK = fields(member=str, **CHECK["properties"])

MAINTENANCE = fields(maintenance={"type": ["string", "null"]})


class MachineCheckRoutes(Resource):
    """The checks of machines, which count for all services there. Those of this agent's machine can
    be changed here, and no others.
    """

    @route("GET /v1/checks", "read")
    @described(answer=fields(checks=listed(MACHINE_CHECK)))
    async def all(self, _: Request) -> Response:
        """The checks of the machines of all members."""
        found, members = self.node.services.machine_checks(), inner.peer(self.node).services
        checks = [
            {"member": name, **check}
            for name in sorted(found)
            if (member := members.member(name)) is not None and found[name]
            for check in machine_check_objects(member, found[name])
        ]
        return answer({"checks": checks})

    @route("PUT /v1/checks/{id:text}", "write")
    @described(body={"type": "object"}, answer=MACHINE_CHECK)
    async def add(self, request: Request) -> Response:
        """Add a check of this agent's machine, or replace it."""
        body = await read_described(request)
        with refusals():
            described = definitions.with_id(body, request.path_params["id"])
            if definitions.machine_check(described).kind == "command":
                raise Problem(403, definitions.NO_COMMANDS)
            self.node.services.add_check(None, described)
        return answer(self._own(request))

    @route("DELETE /v1/checks/{id:text}", "write")
    @described(answer=MACHINE_CHECK)
    async def remove(self, request: Request) -> Response:
        """Remove a check of this agent's machine."""
        check = self._own(request)
        self.node.services.remove_check(check["id"])
        return answer(check)

    @route("PUT /v1/checks/{id:text}/report", "write")
    @described(body=REPORT, answer=MACHINE_CHECK)
    async def report(self, request: Request) -> Response:
        """Take in what a program says of the machine."""
        body = await read_described(request)
        with refusals():
            self.node.services.report(
                self._own(request)["id"], body["status"], body.get("output", "")
            )
        return answer(self._own(request))

    @route("PUT /v1/maintenance", "write")
    @described(body=only(reason=str), answer=MAINTENANCE)
    async def maintain(self, request: Request) -> Response:
        """Take all services of this agent out of what is healthy."""
        reason = (await read_described(request))["reason"]
        with refusals():
            self.node.services.maintenance(None, reason)
        return answer({"maintenance": reason})

    @route("DELETE /v1/maintenance", "write")
    @described(answer=MAINTENANCE)
    async def resume(self, _: Request) -> Response:
        """Take them in again, but for those with a maintenance of their own."""
        self.node.services.maintenance(None, None)
        return answer({"maintenance": None})

    def _own(self, request: Request) -> dict[str, Any]:
        """The check that a request is about; 404 when there is none."""
        id_ = request.path_params["id"]
        for check in self.node.services.own_machine_checks():
            if check.id == id_:
                return {"member": self.node.name, **check_object(check)}
        raise Problem(404, f"the machine of {self.node.name!r} has no check {id_!r}")
