"""Members, services and their checks as JSON: their fields, and how these are read."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from coterie.agent.http.requests.schemas import COUNT, Schema, fields, listed, mapping, one_of
from coterie.gossip import Member, MemberEvent, NameConflict
from coterie.node.discovery.instances import CheckState, Instance, member_check
from coterie.node.service_definitions import STATUSES

NULLABLE: Schema = {"type": ["string", "null"]}

STATUS = one_of(*STATUSES)

CHECK = fields(id=str, name=str, kind=str, status=STATUS, output=str, notes=str)

MEMBER = fields(
    name=str,
    id=str,
    address=str,
    state=one_of("alive", "suspect", "failed", "left"),
    incarnation=COUNT,
    tags=mapping(str),
    rtt={"type": ["number", "null"]},
)

INSTANCE = fields(
    name=str,
    id=str,
    member=str,
    address=str,
    port=COUNT,
    status=STATUS,
    tags=listed(str),
    meta=mapping(str),
    weight=COUNT,
    maintenance=NULLABLE,
    checks=listed(CHECK),
    machine_checks=listed(CHECK),
)


def read(thing: object, schema: Schema) -> dict[str, Any]:
    """The attributes of a thing that are the fields of a schema."""
    return {name: getattr(thing, name) for name in schema["properties"]}


def member_object(member: Member) -> dict[str, Any]:
    known = {"address": str(member.address), "tags": dict(member.tags)}
    return read(member, MEMBER) | known


def event_object(event: MemberEvent) -> dict[str, Any]:
    """A membership event: its name and the member as it is now; for a `NameConflict` also the
    address of the rival.
    """
    content = {"event": type(event).__name__, "member": member_object(event.member)}
    return content | ({"rival": str(event.rival)} if isinstance(event, NameConflict) else {})


def check_object(check: CheckState) -> dict[str, Any]:
    return read(check, CHECK)


def machine_check_objects(member: Member, checks: Iterable[CheckState]) -> list[dict[str, Any]]:
    """The checks of a member's machine; the first one tells if it has failed."""
    return [check_object(each) for each in (member_check(member), *checks) if each is not None]


def instance_object(instance: Instance) -> dict[str, Any]:
    return read(instance, INSTANCE) | {
        "member": instance.member.name,
        "meta": dict(instance.meta),
        "checks": [*map(check_object, instance.checks)],
        "machine_checks": machine_check_objects(instance.member, instance.machine_checks),
    }
