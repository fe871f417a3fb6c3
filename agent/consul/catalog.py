"""What is known of all members and their services: `catalog/`, `health/`, `status/`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Any

import trio

from coterie.agent.consul import serializers as rows
from coterie.agent.consul.blocking_queries import Found, topic_of
from coterie.agent.consul.endpoints import ConsulQuestion, Endpoint, Endpoints, Refused, always
from coterie.agent.consul.filters import FilterError, selector
from coterie.agent.consul.serializers import Row
from coterie.gossip import Member
from coterie.node import internal_api as inner
from coterie.node.discovery.instances import Instance
from coterie.node.node import Node


class Catalog:
    def __init__(self, node: Node, datacenter: str) -> None:
        self._node = node
        self._datacenter = datacenter

    def endpoints(self) -> Endpoints:
        def one_service(question: ConsulQuestion) -> tuple[str, ...]:
            return (topic_of(question.name),)

        everything = always("services", "members")
        return {
            "GET status/leader": Endpoint(self.leader),
            "GET status/peers": Endpoint(self.peers),
            "GET catalog/datacenters": Endpoint(self.datacenters),
            "GET catalog/nodes": Endpoint(self.nodes, everything),
            "GET catalog/node/": Endpoint(self.node, everything),
            "GET catalog/node-services/": Endpoint(self.node_services, everything),
            "GET catalog/services": Endpoint(self.services, always("services")),
            "GET catalog/service/": Endpoint(self.service, one_service, about=self._about),
            "GET health/service/": Endpoint(self.health, one_service, about=self._about),
            "GET health/checks/": Endpoint(self.checks, one_service, about=self._about),
            "GET health/node/": Endpoint(self.node_checks, everything),
            "GET health/state/": Endpoint(self.state, everything),
            "GET coordinate/nodes": Endpoint(self.coordinates, everything),
            "GET coordinate/node/": Endpoint(self.coordinate, everything),
        }

    def leader(self, _: ConsulQuestion) -> Found:
        """Clients only look whether there is a leader. Here every member can answer, and this one
        does.
        """
        return Found(str(self._node.address))

    def peers(self, _: ConsulQuestion) -> Found:
        """The members that can answer: all that run."""
        return Found([str(each.address) for each in self._members() if rows.runs(each)])

    def datacenters(self, _: ConsulQuestion) -> Found:
        """The only one."""
        return Found([self._datacenter])

    def nodes(self, question: ConsulQuestion) -> Found:
        """All members."""
        members = [each for each in self._members() if _has_meta(each, question)]
        found = [rows.node(each, self._datacenter) for each in members]
        return self._near(question, selected(found, question, rows.NODE), _name_of)

    def node(self, question: ConsulQuestion) -> Found:
        """A member and its instances, by their ids."""
        found = self.node_services(question).value
        if found["Node"] is None:
            return Found(None)
        return Found({**found, "Services": {each["ID"]: each for each in found["Services"]}})

    def node_services(self, question: ConsulQuestion) -> Found:
        """A member and its instances, as a list."""
        member = self._member(question.name)
        if member is None:
            return Found({"Node": None, "Services": None})
        own = [rows.service(each) for each in self._node.services.of_member(member.name)]
        services = selected(own, question, rows.SERVICE)
        return Found({"Node": rows.node(member, self._datacenter), "Services": services})

    async def services(self, question: ConsulQuestion) -> Found:
        """All services with their tags."""
        if not question.all("node-meta") and not question.one("filter"):
            names = self._node.services.names()
            return Found({name: list(tags) for name, tags in names.items()})
        tags: dict[str, dict[str, None]] = {}
        for row in self._flat(await self._all(), question):
            tags.setdefault(row["ServiceName"], {}).update(dict.fromkeys(row["ServiceTags"]))
        return Found({name: sorted(tags[name]) for name in sorted(tags)})

    def service(self, question: ConsulQuestion) -> Found:
        """The instances of a service, in whatever state."""
        found = self._flat(self._instances(question), question)
        return self._near(question, found, _name_of)

    def health(self, question: ConsulQuestion) -> Found:
        """The instances of a service with all checks; with `passing`, those without a worse one."""
        found = [
            rows.entry(each, self._datacenter)
            for each in self._instances(question)
            if _has_meta(each.member, question)
        ]
        if question.on("passing"):
            found = [entry for entry in found if rows.worst(entry["Checks"]) == "passing"]
        chosen = selected(found, question, rows.ENTRY)
        return self._near(question, chosen, lambda entry: str(entry["Node"]["Node"]))

    def checks(self, question: ConsulQuestion) -> Found:
        """The checks of a service."""
        found = [  # whatever their tags are
            check
            for each in self._node.services.instances(question.name)
            if _has_meta(each.member, question)
            for check in rows.service_checks(each)
        ]
        return self._near(question, selected(found, question, rows.CHECK), _name_of)

    async def node_checks(self, question: ConsulQuestion) -> Found:
        """The checks of a member and of its instances."""
        member = self._member(question.name)
        found = await self._checks([member] if member else [])
        return Found(selected(found, question, rows.CHECK))

    async def state(self, question: ConsulQuestion) -> Found:
        """All checks in one state, or in any."""
        members = [each for each in self._members() if _has_meta(each, question)]
        found = [
            check
            for check in await self._checks(members)
            if question.name in ("any", check["Status"])
        ]
        return self._near(question, selected(found, question, rows.CHECK), _name_of)

    def coordinates(self, _: ConsulQuestion) -> Found:
        """Where members are, so that clients know how far any two are apart."""
        known = inner.peer(self._node).coordinates
        found = [rows.coordinate(name, known[name]) for name in sorted(known)]
        return Found(found, likewise=sorted(known), lasting=False)

    def coordinate(self, question: ConsulQuestion) -> Found:
        """Where one member is."""
        member, known = self._member(question.name), inner.peer(self._node).coordinates
        if member is None or member.name not in known:
            return Found(b"", 404, lasting=False)
        found = [rows.coordinate(member.name, known[member.name])]
        return Found(found, likewise=member.name, lasting=False)

    # What endpoints have in common.

    def _members(self) -> list[Member]:
        """The members that clients see as nodes."""
        return self._node.services.members()

    def _member(self, name: str) -> Member | None:
        """A member by its name, in any letter case, or its id."""
        found = inner.peer(self._node).member(name)
        if found is not None and found.state != "left":
            return found
        wanted = name.lower()
        others = (e for e in self._members() if wanted in (e.name.lower(), rows.node_id(e)))
        return next(others, None)

    async def _all(self) -> list[Instance]:
        """All instances. Other tasks run in between: there may be ten thousand."""
        found: list[Instance] = []
        for name in self._node.services.names():
            found += self._node.services.instances(name)
            await trio.lowlevel.checkpoint()
        return found

    async def _checks(self, members: Sequence[Member]) -> list[Row]:
        machines = self._node.services.machine_checks()
        by_member = {
            name: [rows.node_check(each), *rows.machine_checks(name, machines.get(name, ()))]
            for each in members
            for name in [each.name]
        }
        for name in by_member:
            for each in self._node.services.of_member(name):
                by_member[name] += rows.service_checks(each)
            await trio.lowlevel.checkpoint()  # there may be ten thousand
        return [check for checks in by_member.values() for check in checks]

    def _about(self, question: ConsulQuestion) -> tuple[str, ...]:
        """A service by its name in the question, and by those that its instances have."""
        found = self._node.services.instances(question.name)
        return (question.name, *{each.name for each in found})

    def _instances(self, question: ConsulQuestion) -> list[Instance]:
        """The instances of a service that have all tags, in any letter case."""
        wanted = {tag.lower() for tag in question.all("tag")}
        found = self._node.services.instances(question.name)
        return [each for each in found if not wanted or wanted <= {*map(str.lower, each.tags)}]

    def _flat(self, instances: Sequence[Instance], question: ConsulQuestion) -> list[Row]:
        found = [
            rows.flat(each, self._datacenter)
            for each in instances
            if _has_meta(each.member, question)
        ]
        return selected(found, question, rows.FLAT)

    def _near(
        self, question: ConsulQuestion, found: list[Row], node_of: Callable[[Row], str]
    ) -> Found:
        """The rows, those of near members first if that is asked. Round trips change all the time:
        the order is worked out anew for each answer, and is no reason for another one.
        """
        near = question.one("near")
        if not near:
            return Found(found)
        near = self._node.name if near in ("_agent", "_ip") else near

        def away(row: Row) -> float:
            rtt = self._node.rtt(near, node_of(row))
            return inf if rtt is None else rtt

        return Found(sorted(found, key=away), likewise=found, lasting=False)


def _name_of(row: Row) -> str:
    return str(row["Node"])


def _has_meta(member: Member, question: ConsulQuestion) -> bool:
    """Whether a member has the tags that `node-meta` asks for."""
    pairs = (pair.partition(":") for pair in question.all("node-meta"))
    return all(member.tags.get(key) == value for key, _, value in pairs)


def selected(found: list[Row], question: ConsulQuestion, example: Mapping[str, Any]) -> list[Row]:
    """The rows that `filter` selects; all without one."""
    text = question.one("filter")
    if not text:
        return found
    try:
        return list(filter(selector(text, example), found))
    except FilterError as error:
        raise Refused(400, f"Failed to parse filter {text[:200]!r}: {error}") from None
