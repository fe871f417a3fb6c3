"""The agent's HTTP interface: a Starlette application over one `Node`.

``/healthz`` is a liveness check, for a supervisor that restarts processes that hang. It is 200 as
long as the event loop runs, however busy it is, and says nothing about the cluster.

``/readyz`` is a readiness check, for a load balancer or a rolling start: the next member may be
restarted when this one is ready. It is 200 once all other members count the node as alive and the
data that they held then has arrived; or after ten seconds in which nothing answered. With a data
directory, all that the node holds then has to be on the disk too. Else it is 503, and says what is
missing. It is 503 while the node leaves.

The agent answers programs of its own machine, but not web pages in a browser there: see `Entrance`.
With tokens, it answers whoever has one: see `Need`.
Probes may come from other machines, at an address for them alone.
"""

from __future__ import annotations

import resource
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import asdict

import trio
from starlette.background import BackgroundTask
from starlette.requests import Request
from starlette.responses import Response

from coterie import __version__
from coterie.agent.access.certificates import Certificates
from coterie.agent.access.tokens import TokenFile
from coterie.agent.grpc.service import GrpcRoutes
from coterie.agent.http.caches import CacheRoutes
from coterie.agent.http.coordination import CoordinationRoutes, LimitRoutes
from coterie.agent.http.dashboard import BrowsingRoutes, DashboardRoutes
from coterie.agent.http.data import BackupRoutes, DataRoutes
from coterie.agent.http.keyring import KeyRoutes
from coterie.agent.http.members import DiagnosisRoutes, MemberRoutes
from coterie.agent.http.messaging import MessagingRoutes
from coterie.agent.http.metrics import ScrapeRoutes
from coterie.agent.http.requests.bodies import answer, read_described
from coterie.agent.http.requests.idempotency import CarriedOut
from coterie.agent.http.requests.problems import Problem
from coterie.agent.http.requests.routing import Resource, Routing, route
from coterie.agent.http.requests.schemas import described, fields, listed, only
from coterie.agent.http.services import MachineCheckRoutes, ServiceRoutes
from coterie.agent.http.sharded import ShardedRoutes
from coterie.agent.process.listeners import Listeners
from coterie.agent.server.auditing import AuditRoutes, audited
from coterie.agent.server.connections import IDLE_SECONDS, ListenerOptions, Server
from coterie.agent.server.middleware import Entrance, refuse_plain
from coterie.agent.server.openapi import OpenApiRoutes
from coterie.gossip import Address
from coterie.node import internal_api as inner
from coterie.node.node import Node

PROBED = ("/healthz", "/readyz", "/metrics", "/grpc.health.v1.Health/Check")
"""The paths that are answered at the address for probes, as far as the agent has them."""


class AgentRoutes(Resource):
    def __init__(self, node: Node, url: str, stop: Callable[[], None]) -> None:
        super().__init__(node)
        self.url = url
        self.stop = stop

    @route("GET /healthz", "read", "*")
    @described(answer=fields(status=str))
    async def healthz(self, _: Request) -> Response:
        """Always 200: an answer at all shows that the event loop runs."""
        return answer({"status": "ok"})

    @route("GET /readyz", "read", "*")
    @described(answer=fields(status=str, reason=str))
    async def readyz(self, _: Request) -> Response:
        """Whether the node can take traffic; see the module's docstring."""
        if self.node.phase != "running":
            raise Problem(503, f"the node is {self.node.phase}")
        readiness = self.node.readiness
        if not readiness.ready:
            raise Problem(503, readiness.reason)
        return answer({"status": "ready", "reason": readiness.reason})

    @route("GET /v1/status", "read")
    @described(answer=fields(name=str, id=str, address=str, phase=str, digest=str))
    async def status(self, _: Request) -> Response:
        """The agent's name and addresses, and the cluster as seen from here."""
        digest = await inner.digest(self.node)
        members = inner.members(self.node)
        return answer(
            {
                "name": self.node.name,
                "id": self.node.id,
                "address": str(self.node.address),
                "http": self.url,
                "phase": self.node.phase,
                "handover": self.node.config.handover,
                "digest": digest,
                "converged": self.node.converged(),
                "members": Counter(member.state for member in members),
                "quorum": asdict(self.node.quorum),
                "statistics": asdict(self.node.statistics()),
                "data": inner.usage(self.node),
                "version": __version__,
            }
        )

    @route("GET /v1/digest", "read")
    @described(answer=fields(digest=str))
    async def digest(self, _: Request) -> Response:
        """Equal on two agents exactly when their states are equal."""
        return answer({"digest": await inner.digest(self.node)})

    @route("POST /v1/leave", "admin")
    @described(answer=fields(name=str, phase=str))
    async def leave(self, _: Request) -> Response:
        """Leave the cluster. The agent ends after the answer."""
        await self.node.leave()
        response = answer({"name": self.node.name, "phase": self.node.phase})
        response.background = BackgroundTask(self._stop)
        return response

    async def _stop(self) -> None:  # a plain function would be run in a thread
        self.stop()

    @route("PUT /v1/faults", "admin")
    @described(body=only(block=listed(str)), answer=fields(block=listed(str)))
    async def faults(self, request: Request) -> Response:
        """``{"block": ["host:port", …]}``: exchange no datagrams with these any more."""
        if not self.node.config.fault_injection:
            raise Problem(403, "this agent was not started with --fault-injection")
        block = (await read_described(request))["block"]
        try:
            self.node.block([Address.parse(text) for text in block])
        except ValueError as error:
            raise Problem(400, f"'block' has to be a list of host:port: {error}") from None
        return answer({"block": block})


GRACE_SECONDS = 1.0
"""Seconds that answers under way have when the agent ends. Streams end with the node, but a client
that stands still, like a suspended `coterie monitor`, does not take the end of its one.
"""

SPARE_FILES = 128
"""Descriptors that connections leave to the rest of the process."""

PROBES_MAX = 16
"""Connections for probes, which take some of these: probes are answered when all others wait."""


async def serve_http(
    node: Node,
    url: str,
    listeners: Listeners,
    *,
    certificates: Certificates | None = None,
    tokens: TokenFile | None = None,
    stop: Callable[[], None],
    until: Callable[[], Awaitable[None]],
) -> None:
    """Answer requests until `until()` returns, then end those under way. `stop` ends the agent
    after ``POST /v1/leave``.
    """
    files = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    server, for_probes = (
        Server(room, IDLE_SECONDS) for room in (max(files - SPARE_FILES, files // 2), PROBES_MAX)
    )
    scrapes, carried_out = ScrapeRoutes(node, certificates), CarriedOut(node)
    async with trio.open_nursery() as nursery:
        async with trio.open_nursery() as running:
            resources = (
                AgentRoutes(node, url, stop),
                scrapes,
                KeyRoutes(node),
                MemberRoutes(node),
                DataRoutes(node, carried_out),
                BackupRoutes(node),
                MessagingRoutes(node, carried_out),
                CoordinationRoutes(node, running),
                LimitRoutes(node),
                CacheRoutes(node),
                ShardedRoutes(node),
                DashboardRoutes(node),
                BrowsingRoutes(node),
                DiagnosisRoutes(node, certificates),
                ServiceRoutes(node),
                MachineCheckRoutes(node),
                AuditRoutes(node),
            )
            routes = [each for resource in resources for each in resource.routes()]
            routes += [*OpenApiRoutes([*routes]).routes(), *GrpcRoutes(node).routes()]
            app = audited(Routing(routes), node)
            probes = Routing(each for each in routes if each.path in PROBED)
            # Who may open the Unix socket needs no token.
            for listener, taking, entrance, tls in (
                (listeners.http, server, Entrance(app, tokens=tokens), certificates),
                (listeners.local, server, Entrance(app, anyone=True), None),
                (listeners.health, for_probes, Entrance(probes, anyone=True, bodies=False), None),
            ):
                if listener is not None:
                    options = ListenerOptions(nursery, scrapes.counted(entrance), tls, refuse_plain)
                    running.start_soon(taking.accept, listener, options)
            running.start_soon(server.close_idle)
            running.start_soon(for_probes.close_idle)
            await until()
            running.cancel_scope.cancel()
        server.end()
        for_probes.end()
        nursery.cancel_scope.deadline = trio.current_time() + GRACE_SECONDS
