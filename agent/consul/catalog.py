"""The cluster-wide read endpoints: `catalog/`, `health/`, `status/` and `coordinate/`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Any

import trio

from coterie.agent.consul import serializers
from coterie.agent.consul.blocking_queries import Result, service_topic
from coterie.agent.consul.endpoints import (
    ConsulRequest,
    Endpoint,
    Endpoints,
    RequestError,
    fixed_names,
)
from coterie.agent.consul.filters import FilterError, compile_filter
from coterie.agent.consul.serializers import Row
from coterie.gossip import Member
from coterie.node import internal_api
from coterie.node.discovery.instances import Instance
from coterie.node.node import Node


class Catalog:
    def __init__(self, node: Node, datacenter: str) -> None:
        self._node = node
        self._datacenter = datacenter

    def endpoints(self) -> Endpoints:
        def one_service(request: ConsulRequest) -> tuple[str, ...]:
            return (service_topic(request.name),)

        everything = fixed_names("services", "members")
        return {
            "GET status/leader": Endpoint(self.leader),
            "GET status/peers": Endpoint(self.peers),
            "GET catalog/datacenters": Endpoint(self.datacenters),
            "GET catalog/nodes": Endpoint(self.nodes, everything),
            "GET catalog/node/": Endpoint(self.node, everything),
            "GET catalog/node-services/": Endpoint(self.node_services, everything),
            "GET catalog/services": Endpoint(self.services, fixed_names("services")),
            "GET catalog/service/": Endpoint(
                self.service, one_service, acl_names=self._service_names
            ),
            "GET health/service/": Endpoint(
                self.health, one_service, acl_names=self._service_names
            ),
            "GET health/checks/": Endpoint(self.checks, one_service, acl_names=self._service_names),
            "GET health/node/": Endpoint(self.node_checks, everything),
            "GET health/state/": Endpoint(self.state, everything),
            "GET coordinate/nodes": Endpoint(self.coordinates, everything),
            "GET coordinate/node/": Endpoint(self.coordinate, everything),
        }

    def leader(self, _: ConsulRequest) -> Result:
        """Report this member as the leader. Clients only check that a leader exists."""
        return Result(str(self._node.address))

    def peers(self, _: ConsulRequest) -> Result:
        """List the addresses of all live members, since any of them can serve requests."""
        return Result([str(each.address) for each in self._members() if serializers.is_live(each)])

    def datacenters(self, _: ConsulRequest) -> Result:
        """List the cluster's single datacenter."""
        return Result([self._datacenter])

    def nodes(self, request: ConsulRequest) -> Result:
        """List the members as Consul nodes."""
        members = [each for each in self._members() if _has_meta(each, request)]
        found = [serializers.node(each, self._datacenter) for each in members]
        return self._sort_by_proximity(
            request, apply_filter(found, request, serializers.NODE), _node_name
        )

    def node(self, request: ConsulRequest) -> Result:
        """Return a member and its instances, keyed by ID."""
        found = self.node_services(request).value
        if found["Node"] is None:
            return Result(None)
        return Result({**found, "Services": {each["ID"]: each for each in found["Services"]}})

    def node_services(self, request: ConsulRequest) -> Result:
        """Return a member and a list of its instances."""
        member = self._member(request.name)
        if member is None:
            return Result({"Node": None, "Services": None})
        own = [serializers.service(each) for each in self._node.services.of_member(member.name)]
        services = apply_filter(own, request, serializers.SERVICE)
        return Result({"Node": serializers.node(member, self._datacenter), "Services": services})

    async def services(self, request: ConsulRequest) -> Result:
        """Return the name and tags of every service."""
        if not request.param_list("node-meta") and not request.param("filter"):
            names = self._node.services.names()
            return Result({name: list(tags) for name, tags in names.items()})
        tags: dict[str, dict[str, None]] = {}
        for row in self._catalog_rows(await self._all_instances(), request):
            tags.setdefault(row["ServiceName"], {}).update(dict.fromkeys(row["ServiceTags"]))
        return Result({name: sorted(tags[name]) for name in sorted(tags)})

    def service(self, request: ConsulRequest) -> Result:
        """List the instances of a service, regardless of health."""
        found = self._catalog_rows(self._instances(request), request)
        return self._sort_by_proximity(request, found, _node_name)

    def health(self, request: ConsulRequest) -> Result:
        """List a service's instances with their checks. `?passing` requires all checks to pass."""
        found = [
            serializers.entry(each, self._datacenter)
            for each in self._instances(request)
            if _has_meta(each.member, request)
        ]
        if request.flag("passing"):
            found = [entry for entry in found if serializers.worst(entry["Checks"]) == "passing"]
        chosen = apply_filter(found, request, serializers.ENTRY)
        return self._sort_by_proximity(request, chosen, lambda entry: str(entry["Node"]["Node"]))

    def checks(self, request: ConsulRequest) -> Result:
        """List the checks of a service."""
        # As in Consul, this endpoint ignores the `tag` parameter.
        found = [
            check
            for each in self._node.services.instances(request.name)
            if _has_meta(each.member, request)
            for check in serializers.service_checks(each)
        ]
        return self._sort_by_proximity(
            request, apply_filter(found, request, serializers.CHECK), _node_name
        )

    async def node_checks(self, request: ConsulRequest) -> Result:
        """List the checks of a member and its instances."""
        member = self._member(request.name)
        found = await self._checks([member] if member else [])
        return Result(apply_filter(found, request, serializers.CHECK))

    async def state(self, request: ConsulRequest) -> Result:
        """List all checks with the given status, or every check for "any"."""
        members = [each for each in self._members() if _has_meta(each, request)]
        found = [
            check
            for check in await self._checks(members)
            if request.name in ("any", check["Status"])
        ]
        return self._sort_by_proximity(
            request, apply_filter(found, request, serializers.CHECK), _node_name
        )

    def coordinates(self, _: ConsulRequest) -> Result:
        """List the network coordinates, from which clients estimate round-trip times."""
        known = internal_api.peer(self._node).coordinates
        found = [serializers.coordinate(name, known[name]) for name in sorted(known)]
        return Result(found, compare_as=sorted(known), cacheable=False)

    def coordinate(self, request: ConsulRequest) -> Result:
        """Return the network coordinate of one member."""
        member, known = self._member(request.name), internal_api.peer(self._node).coordinates
        if member is None or member.name not in known:
            return Result(b"", 404, cacheable=False)
        found = [serializers.coordinate(member.name, known[member.name])]
        return Result(found, compare_as=member.name, cacheable=False)

    # Shared helpers.

    def _members(self) -> list[Member]:
        """Return the members that are exposed as Consul nodes."""
        return self._node.services.members()

    def _member(self, name: str) -> Member | None:
        """Look up a member by ID or case-insensitive name."""
        found = internal_api.peer(self._node).member(name)
        if found is not None and found.state != "left":
            return found
        wanted = name.lower()
        others = (e for e in self._members() if wanted in (e.name.lower(), serializers.node_id(e)))
        return next(others, None)

    async def _all_instances(self) -> list[Instance]:
        """Return all instances, yielding to other tasks because there may be thousands."""
        found: list[Instance] = []
        for name in self._node.services.names():
            found += self._node.services.instances(name)
            await trio.lowlevel.checkpoint()
        return found

    async def _checks(self, members: Sequence[Member]) -> list[Row]:
        machines = self._node.services.machine_checks()
        by_member = {
            name: [
                serializers.node_check(each),
                *serializers.machine_checks(name, machines.get(name, ())),
            ]
            for each in members
            for name in [each.name]
        }
        for name in by_member:
            for each in self._node.services.of_member(name):
                by_member[name] += serializers.service_checks(each)
            # There may be thousands of instances, so let other tasks run.
            await trio.lowlevel.checkpoint()
        return [check for checks in by_member.values() for check in checks]

    def _service_names(self, request: ConsulRequest) -> tuple[str, ...]:
        """Return the requested service name and every spelling of it that instances use."""
        found = self._node.services.instances(request.name)
        return (request.name, *{each.name for each in found})

    def _instances(self, request: ConsulRequest) -> list[Instance]:
        """Return the service's instances that have all requested tags, ignoring case."""
        wanted = {tag.lower() for tag in request.param_list("tag")}
        found = self._node.services.instances(request.name)
        return [each for each in found if not wanted or wanted <= {*map(str.lower, each.tags)}]

    def _catalog_rows(self, instances: Sequence[Instance], request: ConsulRequest) -> list[Row]:
        found = [
            serializers.flat(each, self._datacenter)
            for each in instances
            if _has_meta(each.member, request)
        ]
        return apply_filter(found, request, serializers.FLAT)

    def _sort_by_proximity(
        self, request: ConsulRequest, found: list[Row], node_of: Callable[[Row], str]
    ) -> Result:
        """Return the rows, sorted by round-trip time if the request has `?near`.

        Round-trip times change constantly, so the order is recomputed for every response, and a
        change of order alone does not wake a blocking query.
        """
        near = request.param("near")
        if not near:
            return Result(found)
        near = self._node.name if near in ("_agent", "_ip") else near

        def distance(row: Row) -> float:
            rtt = self._node.rtt(near, node_of(row))
            return inf if rtt is None else rtt

        return Result(sorted(found, key=distance), compare_as=found, cacheable=False)


def _node_name(row: Row) -> str:
    return str(row["Node"])


def _has_meta(member: Member, request: ConsulRequest) -> bool:
    """Return whether `member` has all tags given in the `node-meta` parameters."""
    pairs = (pair.partition(":") for pair in request.param_list("node-meta"))
    return all(member.tags.get(key) == value for key, _, value in pairs)


def apply_filter(found: list[Row], request: ConsulRequest, example: Mapping[str, Any]) -> list[Row]:
    """Return the rows that match the `filter` parameter, or all rows if it is absent."""
    text = request.param("filter")
    if not text:
        return found
    try:
        return list(filter(compile_filter(text, example), found))
    except FilterError as error:
        raise RequestError(400, f"Failed to parse filter {text[:200]!r}: {error}") from None
