"""RPC endpoint through which web workers (`coterie.adapters`) use a cache in their local agent.

The request body is a msgpack list: the name of a `ReplicatedCache` method, the cache options `size`
and `cull`, and the method's arguments. The response is the msgpack-encoded return value. Cached
bytes are opaque to the agent.
"""

from __future__ import annotations

from types import NoneType
from typing import Any

import msgpack
import trio
from starlette.requests import Request
from starlette.responses import Response

from coterie.agent.http.requests.problems import Problem, translate_errors
from coterie.agent.http.requests.routing import Resource, route
from coterie.agent.http.requests.schemas import described
from coterie.crdt.values import normalise, pack
from coterie.node import internal_api
from coterie.node.coordination.replicated_cache import ReplicatedCache
from coterie.node.errors import SyncTimeout

OCTET_STREAM = "application/octet-stream"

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
"""The methods that clients may call, with the allowed types of each argument."""

REPLICATION_TIMEOUT_SECONDS = 3.0
"""Maximum time that `wait_for_replication` waits for earlier writes to reach the other members."""

MEMBER_POLL_SECONDS = 0.1
"""Interval at which `wait_for_replication` recounts the live members while it waits."""


class CacheRoutes(Resource):
    @route("POST /v1/caches/{name:text}", "write", "name")
    @described(body={}, body_media_type=OCTET_STREAM, media_type=OCTET_STREAM)
    async def call(self, request: Request) -> Response:
        """Call a method of a cache in this agent. `CoterieCache` uses this route when it is
        configured with `agent=` or `AGENT`.
        """
        method, size, cull, arguments = _parse_call(await request.body())
        name = f"agent {request.path_params['name']}"
        await internal_api.sort_new_keys(self.node)
        with translate_errors():
            if method == "pass_on":
                await self._wait_for_replication()
                return Response(pack(None), media_type=OCTET_STREAM)
            cache = ReplicatedCache(lambda: self.node, name, size, cull)
            result = getattr(cache, method)(*arguments)
        return Response(pack(normalise(result)), media_type=OCTET_STREAM)

    async def _wait_for_replication(self) -> None:
        with trio.move_on_after(REPLICATION_TIMEOUT_SECONDS):
            while True:
                alive = sum(member.state == "alive" for member in self.node.members())
                try:
                    await self.node.sync(acks=max(1, alive), timeout=MEMBER_POLL_SECONDS)
                except SyncTimeout:
                    continue
                return


def _parse_call(body: bytes) -> tuple[str, int, int, list[Any]]:
    """Return the method, `size`, `cull` and arguments of a call, or raise a 400 `Problem`."""
    try:
        method, size, cull, *arguments = msgpack.unpackb(body)
        options = zip(((int,), (int,), *METHODS[method]), (size, cull, *arguments), strict=True)
        if min(size, cull) >= 0 and all(
            kind is ANY or type(value) in kind for kind, value in options
        ):
            return method, size, cull, arguments
    except (ValueError, TypeError, KeyError, RecursionError, msgpack.UnpackException):
        pass
    raise Problem(400, "invalid cache request: keys must be strings and increments integers")
