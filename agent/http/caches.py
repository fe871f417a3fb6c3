"""The caches of web workers in the agent of their machine: `coterie.adapters` asks here.

A request has the msgpack of a list: a method of `ReplicatedCache`, its two options, and what it is
given. The answer is that of the method. Only the workers know what their bytes are.
"""

from __future__ import annotations

from types import NoneType
from typing import Any

import msgpack
import trio
from starlette.requests import Request
from starlette.responses import Response

from coterie.agent.http.requests.problems import Problem, refusals
from coterie.agent.http.requests.routing import Resource, route
from coterie.agent.http.requests.schemas import described
from coterie.crdt.values import normalise, pack
from coterie.node import internal_api as inner
from coterie.node.coordination.replicated_cache import ReplicatedCache
from coterie.node.errors import SyncTimeout

OCTETS = "application/octet-stream"

KEY, VALUE, TTL, ANY = (str,), (bytes, int), (int, float, NoneType), (object,)

METHODS: dict[str, tuple[tuple[type, ...], ...]] = {
    "get": (KEY,),
    "put": (KEY, VALUE, TTL),
    "add": (KEY, VALUE, TTL),
    "replace": (KEY, ANY, VALUE),
    "touch": (KEY, TTL),
    "begin": (KEY, (int,), TTL),
    "increase": (KEY, (int,)),
    "delete": (KEY,),
    "clear": (),
    "pass_on": (),
}
"""What can be asked, and the types of what each is given."""

PASS_ON_SECONDS = 3.0
"""Limit on the seconds for which a write waits until other members have it."""

LOOK_SECONDS = 0.1
"""Seconds between two looks which members run."""


class CacheRoutes(Resource):
    @route("POST /v1/caches/{name:text}", "write", "name")
    @described(body={}, takes=OCTETS, media=OCTETS)
    async def ask(self, request: Request) -> Response:
        """What `CoterieCache` asks of a cache in this agent, for `agent=` and `AGENT`."""
        method, size, cull, arguments = _parsed(await request.body())
        name = f"agent {request.path_params['name']}"
        await inner.sort(self.node)
        with refusals():
            if method == "pass_on":
                await self._pass_on()
                return Response(pack(None), media_type=OCTETS)
            values = ReplicatedCache(lambda: self.node, name, size, cull)
            found = getattr(values, method)(*arguments)
        return Response(pack(normalise(found)), media_type=OCTETS)

    async def _pass_on(self) -> None:
        with trio.move_on_after(PASS_ON_SECONDS):
            while True:
                running = sum(member.state == "alive" for member in self.node.members())
                try:
                    await self.node.sync(acks=max(1, running), timeout=LOOK_SECONDS)
                except SyncTimeout:
                    continue
                return


def _parsed(body: bytes) -> tuple[str, int, int, list[Any]]:
    """What is asked; a `Problem` when it is nothing that can be."""
    try:
        method, size, cull, *arguments = msgpack.unpackb(body)
        options = zip(((int,), (int,), *METHODS[method]), (size, cull, *arguments), strict=True)
        if min(size, cull) >= 0 and all(
            kind is ANY or type(value) in kind for kind, value in options
        ):
            return method, size, cull, arguments
    except (ValueError, TypeError, KeyError, RecursionError, msgpack.UnpackException):
        pass
    raise Problem(400, "no question for a cache: keys are text, and only whole numbers are added")
