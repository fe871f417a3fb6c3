"""Instances and members in the shapes that Consul's clients read.

Every name here is one that Consul sends, and on which some client may depend. A member is a *node*
to them, and its failure a check of the node, `serfHealth`, beside the checks of its services.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any
from uuid import UUID

from coterie.agent.consul.blocking_queries import CHANGED, Printed
from coterie.gossip import Address, Member
from coterie.gossip.coordinates import Coordinate
from coterie.node.discovery.instances import CheckState, Instance
from coterie.node.service_definitions import STATUSES

Row = dict[str, Any]

WARNING_WEIGHT = 1
"""The weight of an instance while one of its checks warns, as Consul has it by default."""

STATES = {"alive": 1, "suspect": 1, "left": 3, "failed": 4}
"""The states of members as numbers, as Serf has them: others than these are not reached for long.
"""


def runs(member: Member) -> bool:
    """Whether a member is taken to run: a suspect is, until its time to refute is up."""
    return member.state in ("alive", "suspect")


INDEXES = {"CreateIndex": CHANGED, "ModifyIndex": CHANGED}


def node_id(member: Member) -> str:
    """The id of a member, in the form of a UUID."""
    return str(UUID(member.id))


def node(member: Member, datacenter: str) -> Row:
    """A member as a node."""
    host, family = member.address.host, "ipv6" if ":" in member.address.host else "ipv4"
    return {
        "ID": node_id(member),
        "Node": member.name,
        "Address": host,
        "Datacenter": datacenter,
        "TaggedAddresses": {
            f"{net}{form}": host for net in ("lan", "wan") for form in ("", f"_{family}")
        },
        "Meta": dict(member.tags),
        **INDEXES,
    }


def service(instance: Instance) -> Row:
    """An instance."""
    return {
        "ID": instance.id,
        "Service": instance.name,
        "Kind": "",
        "Tags": list(instance.tags),
        "Address": instance.address,
        "TaggedAddresses": {},
        "Meta": dict(instance.meta),
        "Port": instance.port,
        "Weights": {"Passing": instance.weight, "Warning": WARNING_WEIGHT},
        "EnableTagOverride": False,
        "Proxy": {},
        "Connect": {"Native": False},
        **INDEXES,
    }


def check(node: str, state: CheckState, instance: Instance | None = None) -> Row:
    """A check of a node, or of one of its instances."""
    return {
        "Node": node,
        "CheckID": state.id,
        "Name": state.name,
        "Status": state.status,
        "Notes": state.notes,
        "Output": Printed(state.output),
        "ServiceID": "" if instance is None else instance.id,
        "ServiceName": "" if instance is None else instance.name,
        "ServiceTags": [] if instance is None else list(instance.tags),
        "Type": state.kind,
        "Definition": {},
        **INDEXES,
    }


def node_check(member: Member) -> Row:
    """Whether a member runs."""
    status, output = ("passing", "Agent alive and reachable")
    if not runs(member):
        status, output = ("critical", "Agent not live or unreachable")
    state = CheckState(
        id="serfHealth", name="Serf Health Status", kind="", status=status, output=output
    )
    return check(member.name, state)


def machine_checks(node: str, states: Sequence[CheckState]) -> list[Row]:
    """The checks of a member's machine, which have no service."""
    return [check(node, state) for state in states]


def all_checks(instance: Instance) -> list[Row]:
    """The checks that tell whether an instance takes requests, but for `serfHealth`."""
    its_machine = machine_checks(instance.member.name, instance.machine_checks)
    return [*its_machine, *service_checks(instance)]


def service_checks(instance: Instance) -> list[Row]:
    """The checks of an instance, and its maintenance, which is a critical one."""
    states = list(instance.checks)
    if instance.maintenance is not None:
        maintenance = CheckState(
            id=f"_service_maintenance:{instance.id}",
            name="Service Maintenance Mode",
            kind="maintenance",
            status="critical",
            notes=instance.maintenance or "Maintenance mode is enabled for this service",
        )
        states.append(maintenance)
    return [check(instance.member.name, state, instance) for state in states]


def entry(instance: Instance, datacenter: str) -> Row:
    """An instance with its node and all checks."""
    return {
        "Node": node(instance.member, datacenter),
        "Service": service(instance),
        "Checks": [node_check(instance.member), *all_checks(instance)],
    }


def flat(instance: Instance, datacenter: str) -> Row:
    """An instance with its node in one row, as the catalog has it."""
    its_node, its_service = node(instance.member, datacenter), service(instance)
    return {
        "ID": its_node["ID"],
        "Node": its_node["Node"],
        "Address": its_node["Address"],
        "Datacenter": datacenter,
        "TaggedAddresses": its_node["TaggedAddresses"],
        "NodeMeta": its_node["Meta"],
        "ServiceKind": "",
        "ServiceID": its_service["ID"],
        "ServiceName": its_service["Service"],
        "ServiceTags": its_service["Tags"],
        "ServiceAddress": its_service["Address"],
        "ServiceTaggedAddresses": {},
        "ServiceMeta": its_service["Meta"],
        "ServicePort": its_service["Port"],
        "ServiceWeights": its_service["Weights"],
        "ServiceEnableTagOverride": False,
        "ServiceProxy": {},
        "ServiceConnect": its_service["Connect"],
        **INDEXES,
    }


def member(known: Member, datacenter: str) -> Row:
    """A member as Serf lists it, with the tags that Consul's agents have."""
    return {
        "Name": known.name,
        "Addr": known.address.host,
        "Port": known.address.port,
        "Tags": {"role": "node", "dc": datacenter, "id": node_id(known), **known.tags},
        "Status": STATES[known.state],
    }


def coordinate(member: str, its: Coordinate) -> Row:
    """Where a member is in the space of round trips, which Serf has as well."""
    place = {"Vec": [*its.place], "Error": its.error}
    place |= {"Adjustment": its.adjustment, "Height": its.height}
    return {"Node": member, "Segment": "", "Coord": place}


def worst(checks: Sequence[Row]) -> str:
    """The worst state of some checks; passing without any."""
    return max((check["Status"] for check in checks), key=STATUSES.index, default="passing")


_SOMEWHERE = Member("", "0" * 32, Address("127.0.0.1", 0), "alive", 0, {}, None)
_SOMETHING = Instance(
    id="",
    name="",
    member=_SOMEWHERE,
    address="",
    port=0,
    checks=(CheckState(id="", name="", kind="", status="passing"),),
)


def _example(row: Row) -> Row:
    """A row as a filter needs it: maps that may have any key are empty, and no index is a field."""
    kept = {key: value for key, value in row.items() if value is not CHANGED}
    return kept | ({"TaggedAddresses": {}} if "TaggedAddresses" in kept else {})


NODE = _example(node(_SOMEWHERE, ""))
SERVICE = _example(service(_SOMETHING))
CHECK = _example(node_check(_SOMEWHERE))
ENTRY: Mapping[str, Any] = {"Node": NODE, "Service": SERVICE, "Checks": [CHECK]}
FLAT = _example(flat(_SOMETHING, ""))
"""Of each kind of row one as an example, by which a filter knows the fields and their types."""
