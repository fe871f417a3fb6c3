"""Sharded maps over HTTP: what `node.sharded` does."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import asdict
from typing import TYPE_CHECKING, Any

from starlette.requests import Request
from starlette.responses import Response

from coterie.agent.http.requests.bodies import answer, number, plain, plain_key, read_json
from coterie.agent.http.requests.problems import Problem, refusals
from coterie.agent.http.requests.routing import Resource, route
from coterie.agent.http.requests.schemas import COUNT, TIME, described, fields, mapping
from coterie.agent.http.values import ttl
from coterie.gossip.sharding.placement import SHARDS
from coterie.node.coordination.sharded import PAGES, TIMEOUT
from coterie.node.errors import CopiesUnreachable

if TYPE_CHECKING:
    from collections.abc import Iterator

LIMIT = 1000
"""The entries of a page, unless the client says otherwise."""

VALUE = fields(value=Any)


class ShardedRoutes(Resource):
    @route("GET /v1/shards", "read")
    @described(
        answer=fields(
            copies=COUNT, held=COUNT, entries=COUNT, bytes=COUNT, lacking=COUNT, moving=COUNT
        )
    )
    async def shards(self, _: Request) -> Response:
        """How the entries of all sharded maps are spread, as this agent sees it."""
        return answer(asdict(self.node.shards()))

    @route("GET /v1/sharded/{name:text}", "read", "name")
    @described(query={"after": str, "limit": COUNT}, answer=fields(value=mapping(Any), next=Any))
    async def page(self, request: Request) -> Response:
        """Some of the entries, in no order; `next` is the `after` for the next ones, or null."""
        entries, query = self.node.sharded(request.path_params["name"]), request.query_params
        limit = number(query.get("limit", str(LIMIT)), "limit: not a number of entries", least=1)
        shard, key = _place(query.get("after", ""))
        found = dict[str, Any]()
        with _reaching():
            for page in PAGES[shard // len(PAGES[0]) :]:
                for place, name, value in await entries.listed(page, TIMEOUT):
                    if place <= (shard, key):
                        continue
                    found[plain_key(name)] = plain(value)
                    if len(found) == limit:
                        return answer({"value": found, "next": f"{place[0]}.{place[1].hex()}"})
        return answer({"value": found, "next": None})

    @route("GET /v1/sharded/{name:text}/{key:text}", "read", "name")
    @described(answer=VALUE)
    async def get(self, request: Request) -> Response:
        """The value of one key, 404 if it is absent."""
        name, key = request.path_params.values()
        with _reaching():
            found = await self.node.sharded(name).get_many([key])
        if key not in found:
            raise Problem(404, f"{key!r} is not in the map")
        return answer({"value": plain(found[key])})

    @route("PUT /v1/sharded/{name:text}/{key:text}", "write", "name")
    @described(body=Any, query={"ttl": TIME}, answer=VALUE)
    async def put(self, request: Request) -> Response:
        """Put the body, a bare JSON value, under a key; answer when enough members have it."""
        (name, key), value = request.path_params.values(), await read_json(request)
        _unconditional(request)
        with _reaching():
            await self.node.sharded(name).put(key, value, ttl(request))
        return answer({"value": value})

    @route("DELETE /v1/sharded/{name:text}/{key:text}", "write", "name")
    @described(answer=VALUE)
    async def delete(self, request: Request) -> Response:
        """Delete a key, also an absent one."""
        name, key = request.path_params.values()
        _unconditional(request)
        with _reaching():
            await self.node.sharded(name).delete(key)
        return answer({"value": None})


def _unconditional(request: Request) -> None:
    """Refuse conditions: no agent knows whether they hold at all copies, or what others did."""
    for header in ("If-Match", "If-None-Match", "Idempotency-Key"):
        if header in request.headers:
            raise Problem(400, f"writes of a sharded map take no {header}")


@contextmanager
def _reaching() -> Iterator[None]:
    """Answer with 503 where the copies are out of reach."""
    try:
        with refusals():
            yield
    except CopiesUnreachable as error:
        raise Problem(503, str(error)) from None


def _place(after: str) -> tuple[int, bytes]:
    """A shard and a key in it, after which a page begins."""
    shard, _, key = after.partition(".")
    if not after:
        return 0, b""
    try:
        return range(SHARDS)[int(shard)], bytes.fromhex(key)
    except (ValueError, IndexError):
        raise Problem(400, f"after: {after!r} is not the `next` of an answer") from None
