"""Serializes members, service instances and checks in Consul's JSON formats.

Every field is one that Consul sends and that some client may depend on. A member appears as what
Consul calls a node, and its liveness as the node check `serfHealth`.
"""

from collections.abc import Mapping, Sequence
from typing import Any
from uuid import UUID

from coterie.agent.consul.blocking_queries import RESPONSE_INDEX, CheckOutput
from coterie.gossip import Address, Member
from coterie.gossip.latency.coordinates import Coordinate
from coterie.node.configuration.service_definitions import STATUSES
from coterie.node.discovery.instances import CheckState, Instance

Row = dict[str, Any]

WARNING_WEIGHT = 1
"""The weight of an instance that has a check in the warning state; Consul's default."""

SERF_STATUS_CODES = {"alive": 1, "suspect": 1, "left": 3, "failed": 4}
"""Serf's numeric code for each member state. Serf's other states are only transient."""


def is_live(member: Member) -> bool:
    """Return whether `member` is presumed running, as a suspect is until it is declared failed."""
    return member.state in ("alive", "suspect")


INDEXES = {"CreateIndex": RESPONSE_INDEX, "ModifyIndex": RESPONSE_INDEX}


def node_id(member: Member) -> str:
    """Return the member's ID formatted as a UUID."""
    return str(UUID(member.id))


def node(member: Member, datacenter: str) -> Row:
    """Serialize a member as a Consul node."""
    host = member.address.host
    family = "ipv6" if ":" in member.address.host else "ipv4"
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
    """Serialize a service instance."""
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
    """Serialize a check of `instance`, or of the node if `instance` is None."""
    return {
        "Node": node,
        "CheckID": state.id,
        "Name": state.name,
        "Status": state.status,
        "Notes": state.notes,
        "Output": CheckOutput(state.output),
        "ServiceID": "" if instance is None else instance.id,
        "ServiceName": "" if instance is None else instance.name,
        "ServiceTags": [] if instance is None else list(instance.tags),
        "Type": state.kind,
        "Definition": {},
        **INDEXES,
    }


def node_check(member: Member) -> Row:
    """Return the `serfHealth` check, which reports whether `member` is live."""
    status = "passing"
    output = "Agent alive and reachable"
    if not is_live(member):
        status = "critical"
        output = "Agent not live or unreachable"
    state = CheckState(
        id="serfHealth", name="Serf Health Status", kind="", status=status, output=output
    )
    return check(member.name, state)


def machine_checks(node: str, states: Sequence[CheckState]) -> list[Row]:
    """Serialize a member's host-level checks, which belong to no service."""
    return [check(node, state) for state in states]


def all_checks(instance: Instance) -> list[Row]:
    """Serialize every check that affects the health of `instance`, except `serfHealth`."""
    host_checks = machine_checks(instance.member.name, instance.machine_checks)
    return [*host_checks, *service_checks(instance)]


def service_checks(instance: Instance) -> list[Row]:
    """Serialize the instance's own checks. Maintenance mode appears as a critical check."""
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
    """Serialize an instance with its node and checks, for `health/service/`."""
    return {
        "Node": node(instance.member, datacenter),
        "Service": service(instance),
        "Checks": [node_check(instance.member), *all_checks(instance)],
    }


def flat(instance: Instance, datacenter: str) -> Row:
    """Serialize an instance and its node as one flat row, for `catalog/service/`."""
    node_row = node(instance.member, datacenter)
    service_row = service(instance)
    return {
        "ID": node_row["ID"],
        "Node": node_row["Node"],
        "Address": node_row["Address"],
        "Datacenter": datacenter,
        "TaggedAddresses": node_row["TaggedAddresses"],
        "NodeMeta": node_row["Meta"],
        "ServiceKind": "",
        "ServiceID": service_row["ID"],
        "ServiceName": service_row["Service"],
        "ServiceTags": service_row["Tags"],
        "ServiceAddress": service_row["Address"],
        "ServiceTaggedAddresses": {},
        "ServiceMeta": service_row["Meta"],
        "ServicePort": service_row["Port"],
        "ServiceWeights": service_row["Weights"],
        "ServiceEnableTagOverride": False,
        "ServiceProxy": {},
        "ServiceConnect": service_row["Connect"],
        **INDEXES,
    }


def member(known: Member, datacenter: str) -> Row:
    """Serialize a member in Serf's format, adding the tags that Consul agents have."""
    return {
        "Name": known.name,
        "Addr": known.address.host,
        "Port": known.address.port,
        "Tags": {"role": "node", "dc": datacenter, "id": node_id(known), **known.tags},
        "Status": SERF_STATUS_CODES[known.state],
    }


def coordinate(member: str, coord: Coordinate) -> Row:
    """Serialize a member's network coordinate in Serf's format."""
    fields = {"Vec": list(coord.position), "Error": coord.error}
    fields |= {"Adjustment": coord.adjustment, "Height": coord.height}
    return {"Node": member, "Segment": "", "Coord": fields}


def worst(checks: Sequence[Row]) -> str:
    """Return the worst status among `checks`, or "passing" if there are none."""
    return max((check["Status"] for check in checks), key=STATUSES.index, default="passing")


_EXAMPLE_MEMBER = Member("", "0" * 32, Address("127.0.0.1", 0), "alive", 0, {}, None)
_EXAMPLE_INSTANCE = Instance(
    id="",
    name="",
    member=_EXAMPLE_MEMBER,
    address="",
    port=0,
    checks=(CheckState(id="", name="", kind="", status="passing"),),
)


def _example(row: Row) -> Row:
    """Turn `row` into a sample for filters by emptying free-form maps and removing the indexes."""
    fields = {key: value for key, value in row.items() if value is not RESPONSE_INDEX}
    return fields | ({"TaggedAddresses": {}} if "TaggedAddresses" in fields else {})


NODE = _example(node(_EXAMPLE_MEMBER, ""))
SERVICE = _example(service(_EXAMPLE_INSTANCE))
CHECK = _example(node_check(_EXAMPLE_MEMBER))
ENTRY: Mapping[str, Any] = {"Node": NODE, "Service": SERVICE, "Checks": [CHECK]}
FLAT = _example(flat(_EXAMPLE_INSTANCE, ""))
"""A sample of each row type, from which filters learn the fields and their types."""
