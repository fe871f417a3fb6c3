"""Schemas and JSON serializers for members, service instances and health checks."""

from collections.abc import Iterable
from typing import Any

from coterie.agent.http.requests.schemas import COUNT, Schema, array_of, fields, mapping, one_of
from coterie.gossip import Member, MemberEvent, NameConflict
from coterie.node.configuration.service_definitions import STATUSES
from coterie.node.discovery.instances import CheckState, Instance, member_check

NULLABLE_STRING: Schema = {"type": ["string", "null"]}

STATUS = one_of(*STATUSES)

CHECK = fields(id=str, name=str, kind=str, status=STATUS, output=str, notes=str)

MEMBER = fields(
    "observer",
    name=str,
    id=str,
    address=str,
    state=one_of("alive", "suspect", "failed", "left"),
    incarnation=COUNT,
    tags=mapping(str),
    rtt={"type": ["number", "null"]},
    observer=bool,
)

INSTANCE = fields(
    name=str,
    id=str,
    member=str,
    address=str,
    port=COUNT,
    status=STATUS,
    tags=array_of(str),
    meta=mapping(str),
    weight=COUNT,
    maintenance=NULLABLE_STRING,
    checks=array_of(CHECK),
    machine_checks=array_of(CHECK),
)


def pick_fields(source: object, schema: Schema) -> dict[str, Any]:
    """Return the attributes of `source` that `schema` lists as properties."""
    return {name: getattr(source, name) for name in schema["properties"]}


def member_object(member: Member) -> dict[str, Any]:
    overrides = {"address": str(member.address), "tags": dict(member.tags)}
    content = pick_fields(member, MEMBER) | overrides
    if not member.observer:
        del content["observer"]
    return content


def event_object(event: MemberEvent) -> dict[str, Any]:
    """Serialize a membership event as its name and the member's current state.

    A `NameConflict` also includes the address of the conflicting member, as `rival`.
    """
    content = {"event": type(event).__name__, "member": member_object(event.member)}
    return content | ({"rival": str(event.rival)} if isinstance(event, NameConflict) else {})


def check_object(check: CheckState) -> dict[str, Any]:
    return pick_fields(check, CHECK)


def machine_check_objects(member: Member, checks: Iterable[CheckState]) -> list[dict[str, Any]]:
    """Serialize the host-level checks of `member`. If the member has failed, a check that reports
    the failure comes first.
    """
    return [check_object(check) for check in (member_check(member), *checks) if check is not None]


def instance_object(instance: Instance) -> dict[str, Any]:
    return pick_fields(instance, INSTANCE) | {
        "member": instance.member.name,
        "meta": dict(instance.meta),
        "checks": list(map(check_object, instance.checks)),
        "machine_checks": machine_check_objects(instance.member, instance.machine_checks),
    }
