"""The replicated data over HTTP: names, erasing, comparing, backups, the routes of each type."""

from __future__ import annotations

import tempfile
from collections.abc import AsyncGenerator
from contextlib import aclosing
from functools import partial
from typing import BinaryIO

import trio
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from coterie.agent.http.entries import MapRoutes, OrMapRoutes, SetRoutes
from coterie.agent.http.operations import TYPES
from coterie.agent.http.requests.bodies import (
    BODY_SECONDS,
    Stream,
    answer,
    duration,
    flag,
    read_described,
)
from coterie.agent.http.requests.idempotency import CarriedOut
from coterie.agent.http.requests.problems import Problem, refusals
from coterie.agent.http.requests.routing import Resource, RouteFor, route
from coterie.agent.http.requests.schemas import (
    COUNT,
    TIME,
    described,
    fields,
    listed,
    mapping,
    only,
)
from coterie.agent.http.values import TypeRoutes, Values
from coterie.agent.http.watching import WatchRoutes
from coterie.node import internal_api as inner
from coterie.node.errors import BackupError
from coterie.node.node import Node
from coterie.node.storage.backup import TRUSTING

OWN = {"set": SetRoutes, "map": MapRoutes, "ormap": OrMapRoutes}
"""The handlers for types whose values have entries."""

UPKEEP_TIMEOUT = 60.0
"""Seconds for all members to compare their data, or to confirm that nothing is left."""


class DataRoutes(Resource):
    def __init__(self, node: Node, carried_out: CarriedOut) -> None:
        super().__init__(node)
        self.values = Values(node, carried_out)

    def routes(self) -> list[RouteFor]:
        types = [OWN.get(name, TypeRoutes)(self.values, name) for name in TYPES]
        return [
            *super().routes(),
            *self.values.routes(),
            *(route for each in types for route in each.routes()),
            *WatchRoutes(self.node).routes(),
        ]

    @route("POST /v1/erase", "admin")
    @described(
        query={"timeout": TIME},
        body=only("key", "prefix", name=str, key={"type": ["string", "null"]}, prefix=bool),
        answer=fields(complete=bool, waiting=listed(str)),
    )
    async def erase(self, request: Request) -> Response:
        """Remove data from the memories, logs and disks of all members. Answers when nothing is
        left anywhere, or at the ``timeout`` with the members that have not confirmed it.
        """
        body = await read_described(request)
        key, prefix = body.get("key"), body.get("prefix", False)
        timeout = duration(request, "timeout", UPKEEP_TIMEOUT)
        await inner.sort(self.node)
        with refusals():
            done = await self.node.erase(body["name"], key, prefix=prefix, timeout=timeout)
        return answer({"complete": done.complete, "waiting": list(done.waiting)})

    @route("POST /v1/verify", "admin")
    @described(
        query={"timeout": TIME}, answer=fields(repaired=mapping({"type": ["integer", "null"]}))
    )
    async def verify(self, request: Request) -> Response:
        """Compare all data with each running member, and repair what differs."""
        await inner.sort(self.node)
        timeout = duration(request, "timeout", UPKEEP_TIMEOUT)
        return answer({"repaired": await self.node.verify(timeout=timeout)})


class BackupRoutes(Resource):
    """Backups: the contents of a file, in both directions.

    The file of a restore may be large. So it goes to a temporary file, which is read to its end
    before anything changes.
    """

    @route("GET /v1/backup", "admin")
    @described(media="application/octet-stream")
    async def backup(self, _: Request) -> Response:
        """All data, as it is at one moment. The answer begins when that is known."""
        blocks = inner.backup(self.node)
        first = await anext(blocks)

        async def contents() -> AsyncGenerator[bytes, None]:
            async with aclosing(blocks):
                yield first
                async for block in blocks:
                    yield block

        return Stream(contents(), "application/octet-stream")

    @route("POST /v1/restore", "admin")
    @described(
        query={"undelete": bool, "take_rights": bool},
        body={},
        takes="application/octet-stream",
        answer=fields("left_out", "remedy", undeleted=COUNT, left_out=COUNT, remedy=str),
    )
    async def restore(self, request: Request) -> Response:
        """Merge a backup, and answer when this agent has all of it. Values that would be unpickled
        are left out and counted, unless a member with the same secret made the file.
        """
        undelete, take_rights = flag(request, "undelete"), flag(request, "take_rights")
        with tempfile.TemporaryFile() as file:
            try:
                await _receive(request, file)
            except OSError as error:
                raise Problem(507, f"the agent cannot keep the file: {error.strerror}") from None
            try:
                done = await inner.restore(
                    self.node, file, undelete=undelete, take_rights=take_rights
                )
            except BackupError as error:
                raise Problem(422, str(error)) from None
        skipped = {"left_out": done.left_out, "remedy": TRUSTING} if done.left_out else {}
        return answer({"undeleted": done.written, **skipped})


async def _receive(request: Request, file: BinaryIO) -> None:
    """Write the body of a request to a file. It may take any time, as long as something arrives."""
    in_thread = partial(trio.to_thread.run_sync, limiter=trio.CapacityLimiter(1))
    try:
        with trio.fail_after(BODY_SECONDS) as scope:
            async for chunk in request.stream():
                await in_thread(file.write, chunk)
                scope.deadline = trio.current_time() + BODY_SECONDS
            await in_thread(file.flush)
    except trio.TooSlowError:
        raise Problem(408, f"nothing of the body came for {BODY_SECONDS:g} s") from None
    except ClientDisconnect:
        raise Problem(400, "the body ends early") from None
