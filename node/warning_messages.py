"""What the log says of troubles that an operator can mend: the cause, and what to try."""

from __future__ import annotations

from coterie.gossip.effects import NameConflict, Trouble
from coterie.gossip.members.reconnect import CommonPorts
from coterie.node.local_group.well_known_port import common_ports
from coterie.node.log_events import LogMessage, log_event
from coterie.node.network.addresses import GOSSIP_PORT

WORDS = {
    "unread": (
        "secret.differs",
        (
            "{at} answers, and cannot read what this node sends;"
            " compare `secret` and `cluster` of both{rest}"
        ),
    ),
    "unreadable": (
        "secret.differs",
        (
            "what {at} sends cannot be read here; compare `secret` and `cluster` of both,"
            " if it is to be in this cluster"
        ),
    ),
    "elsewhere": (
        "secret.differs",
        (
            "{at} answers, and cannot read what this node sends: it is another application, or"
            " `secret` or `cluster` differ{rest}"
        ),
    ),
    "version": (
        "version.differs",
        (
            "{at} speaks another version of the protocol, so it and this node cannot be in one"
            " cluster; see Upgrading in the operator's guide"
        ),
    ),
    "not admitted": (
        "name.refused",
        (
            "{member} at {at} does not count this node as a member:"
            " another process has its name, or the clock of this machine is wrong"
        ),
    ),
    "unreached": (
        "address.unreached",
        (
            "{member} does not reach this node at {at}, which this node announces;"
            " check `advertise`, published ports and firewalls for UDP"
        ),
    ),
    "alone": (
        "agent.alone",
        (
            "no other member has answered, so this node begins alone;"
            " if there are others, check the addresses in `join`{rest}"
        ),
    ),
    "closed": (
        "secret.unsafe",
        (
            "members were expelled on both sides of a partition: until the next"
            " `coterie keys add`, only members that both sides knew get in"
        ),
    ),
    "secret lost": (
        "secret.lost",
        (
            "the secrets were changed at two members at once, and what the other did counts;"
            " see `coterie keys list`"
        ),
    ),
    "outdated": (
        "secret.outdated",
        (
            "the secret in the settings was removed from the cluster, and this node goes on"
            " with a valid one; put that into `secret_file` before the next start"
        ),
    ),
    "last holder": (
        "data.unheld",
        "this node leaves, and no other member holds all of its data; `handover` waits for one",
    ),
    "repaired": (
        "data.repaired",
        (
            "{member} at {at} had data that this node lacked, although both have seen the same"
            " changes; it is here now, and the disk or the memory of this machine may be damaged"
        ),
    ),
    "renamed": (
        "name.changed",
        (
            "{at} has the name of this machine too, so this node is called {member};"
            " `name` gives it another"
        ),
    ),
    "copied": (
        "data.copied",
        (
            "{at} runs with the key of this data directory, so this is a copy: this node is a new"
            " member now, {member}, without the rights of bounded counters that came with it"
        ),
    ),
}
"""The event name and the message template of each kind of warning."""


def sentence(trouble: Trouble, rest: str = "") -> LogMessage:
    """The line for the log; some can have a `hint` at their end."""
    event, template = WORDS[trouble.kind]
    fields: dict[str, object] = {}
    if "{member}" in template:
        fields["member"] = trouble.member
    if "{at}" in template:
        fields["address"] = trouble.address
    text = template.format(at=trouble.address, member=trouble.member, rest=rest)
    return LogMessage(text, log_event(event, **fields))


def hint(trouble: Trouble, cluster: str | None, ports: CommonPorts | None) -> str:
    """What the ports have to do with a trouble of a member of this cluster. It has common `ports`
    if it belongs to an application with members on several machines.
    """
    at = trouble.address
    if trouble.kind == "alone" and ports is not None:
        return f", and firewalls for UDP at ports {ports.usual} and {ports.own}"
    if trouble.kind == "elsewhere" and ports is not None:
        return f"; nobody answers at port {ports.own} there, which firewalls have to let pass"
    if trouble.kind == "unread" and ports is None and cluster and at and at.port == GOSSIP_PORT:
        own = at._replace(port=common_ports(cluster).own)
        return f"; if that is another cluster, `join` can name the port of this one: {own}"
    return ""


def conflict(event: NameConflict) -> LogMessage:
    """The line for the log about another process with the name or the key of this node."""
    member = event.member
    text = (
        f"NameConflict: {member.name} at {member.address}: another process at {event.rival} has"
        " this name, or this key, and others count only one of the two; try: for each its own"
        " `name` and `data_dir` (--name and --data-dir)"
    )
    extra = log_event(
        "name.conflict", member=member.name, address=member.address, rival=event.rival
    )
    return LogMessage(text, extra)
