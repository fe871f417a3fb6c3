"""The cluster's secrets over HTTP, and members that are thrown out. No answer has a secret."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from starlette.requests import Request
from starlette.responses import Response

from coterie.agent.http.requests.bodies import answer, duration, flag, read_described
from coterie.agent.http.requests.problems import Problem
from coterie.agent.http.requests.routing import Resource, route
from coterie.agent.http.requests.schemas import TIME, described, fields, listed, only
from coterie.node.errors import NodeClosed, NodeError, SyncTimeout
from coterie.node.keyring import CONFIRMED

SECRET = fields(id=str, members=listed(str), settings=listed(str))


@contextmanager
def changing() -> Iterator[None]:
    """Turn what a change of the keyring raises into problems."""
    try:
        yield
    except NodeClosed:
        raise
    except SyncTimeout as error:
        detail = f"{error}; the change stays, and goes on spreading"
        raise Problem(503, detail, missing=error.missing) from None
    except NodeError as error:
        raise Problem(409, str(error)) from None


class KeyRoutes(Resource):
    @route("GET /v1/keys", "admin")
    @described(answer=fields(keys=listed(SECRET)))
    async def keys(self, _: Request) -> Response:
        """The valid secrets: the running members that hold each, and that are set to it."""
        keys = await self.node.keys.list()
        return answer(
            {"keys": [{"id": k.id, "members": k.members, "settings": k.settings} for k in keys]}
        )

    @route("POST /v1/keys", "admin")
    @described(query={"timeout": TIME}, body=only(secret=str), answer=fields(id=str))
    async def add(self, request: Request) -> Response:
        """Let in whoever has a further secret, too."""
        secret = (await read_described(request))["secret"]
        timeout = duration(request, "timeout", CONFIRMED)
        with changing():
            return answer({"id": await self.node.keys.add(secret, timeout=timeout)})

    @route("DELETE /v1/keys/{id:text}", "admin")
    @described(query={"force": bool, "timeout": TIME}, answer=fields(id=str))
    async def remove(self, request: Request) -> Response:
        """Let nobody in with this secret any more. Without ``?force=true``, it stays while running
        members hold no other one, or have it in their settings.
        """
        id_, force = request.path_params["id"], flag(request, "force")
        timeout = duration(request, "timeout", CONFIRMED)
        with changing():
            await self.node.keys.remove(id_, force=force, timeout=timeout)
        return answer({"id": id_})

    @route("POST /v1/members/expel", "admin")
    @described(
        query={"timeout": TIME},
        body=only("force", names=listed(str), secret=str, force=bool),
        answer=fields(outdated=listed(str)),
    )
    async def expel(self, request: Request) -> Response:
        """Throw members out for ever. `secret` is the only one from then on; `outdated` has the
        members that need it in their settings before their next start.
        """
        asked = await read_described(request)
        timeout = duration(request, "timeout", CONFIRMED)
        with changing():
            outdated = await self.node.expel(
                *asked["names"],
                secret=asked["secret"],
                force=asked.get("force", False),
                timeout=timeout,
            )
        return answer({"outdated": outdated})
