"""What is known of services: their instances, the states of their checks, and lists of them.

A list is kept for a moment: a program that asks before each request gets it a hundred times faster.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from coterie.gossip import Member, Peer
from coterie.gossip.coordination.services import Found, Record, folded
from coterie.node.errors import NodeError
from coterie.node.service_definitions import STATUSES
from coterie.node.system import Machine

KEPT_SECONDS = 1.0
"""Seconds for which the members in a list stay as they were: their round trips change all the time.
Any change of a service makes a new list at once."""

KEPT_MAX = 2000
"""The most instances in the lists that are kept: 2 MB."""

HALF_LIFE = 5.0
"""Seconds after which a pick counts half."""

NEAR = 0.002
"""The least seconds that a round trip counts as. What is below is the noise of one network, and no
reason to send one instance more than another."""

UNKNOWN = 0.02
"""What it counts as while it is not known."""

PICKS_MAX = 1024
"""The most instances whose picks are counted. The first one is forgotten then."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckState:
    """The last result of one check, or of what a check of the kind ``alias`` stands for."""

    id: str
    name: str
    kind: str
    """``http``, ``tcp``, ``grpc``, ``ttl`` or ``command``; ``maintenance`` and ``member`` are
    of a machine."""
    status: str
    output: str = ""
    notes: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class Instance:
    """One process that offers a service, as its member last said."""

    id: str
    """Unique at its member."""
    name: str
    """The name of the service."""
    member: Member
    """The member that it was registered at, in its present state."""
    address: str
    """Where clients reach it: the announced host of its member unless given."""
    port: int
    tags: tuple[str, ...] = ()
    meta: Mapping[str, str] = field(default_factory=dict)
    weight: int = 1
    checks: tuple[CheckState, ...] = ()
    machine_checks: tuple[CheckState, ...] = ()
    """The checks of its member's machine, which count for all instances there."""
    maintenance: str | None = None
    """Why it takes no requests for now; None if it does."""

    @property
    def status(self) -> str:
        """The worst state of its checks and those of the machine; ``critical`` when its member does
        not run, or during maintenance.
        """
        if self.maintenance is not None or self.member.state not in ("alive", "suspect"):
            return "critical"
        states = (check.status for check in (*self.checks, *self.machine_checks))
        return max(states, key=STATUSES.index, default="passing")

    @property
    def healthy(self) -> bool:
        """Whether it takes requests: its status is not ``critical``."""
        return self.status != "critical"


def as_one(instances: Iterable[Instance]) -> list[Instance]:
    """The same instances, but of those that several members have at one address and port only those
    of one member: the workers of a server. It is the healthiest one, so the server is there while
    one of them is.
    """
    there: dict[Any, Instance] = {}
    kept = list(instances)
    for instance in kept:
        best = there.setdefault(_endpoint(instance), instance)
        if STATUSES.index(instance.status) < STATUSES.index(best.status):
            there[_endpoint(instance)] = instance
    return [each for each in kept if there[_endpoint(each)].member.name == each.member.name]


def _endpoint(instance: Instance) -> tuple[str, ...]:
    """What workers of one server have in common; an instance without a port is no server, and each
    machine has a loopback address of its own.
    """
    if not instance.port:
        return folded(instance.name), instance.member.name, instance.id
    here = instance.address in ("localhost", "::1") or instance.address.startswith("127.")
    machine = instance.member.address.host if here else ""
    return folded(instance.name), machine, instance.address, str(instance.port)


class NoSuchService(NodeError, KeyError):  # noqa: N818  # of a reader who knows what it is about
    """No service or check with this id was registered at this member. ``member`` is the name of the
    one that has it, or None.
    """

    __str__ = Exception.__str__  # a `KeyError` shows its text in quotes

    def __init__(self, what: str, member: str | None = None) -> None:
        self.member = member
        why = "no member has it" if member is None else f"it was registered at {member!r}"
        super().__init__(what, why=why, remedy="" if member is None else "the same there")


class KeptList(NamedTuple):
    """A list that was made."""

    stamp: int
    until: float
    instances: list[Instance]
    healthy: list[Instance]


class InstanceCache:
    """The lists of one run of a node."""

    def __init__(self, peer: Peer, machine: Machine) -> None:
        self._peer = peer
        self._uptime = machine.uptime
        self._kept: dict[str, KeptList] = {}
        """By service, the one that was asked for last at the end."""
        self._number = 0
        """The instances in all of them."""

    def of(self, name: str) -> KeptList:
        """The instances of a service, the workers of one server as one. The lists are not for
        users, who might change them.
        """
        name = folded(name)
        stamp, now = self._peer.services.stamp(name), self._uptime()
        kept = self._kept.pop(name, None)
        if kept is not None and (kept.stamp != stamp or kept.until < now):
            self._number -= len(kept.instances)
            kept = None
        if kept is None:
            instances = as_one(made(self._peer, self._peer.services.found(name)))
            kept = KeptList(
                stamp, now + KEPT_SECONDS, instances, [each for each in instances if each.healthy]
            )
            self._number += len(instances)
        if kept.instances:
            self._kept[name] = kept
        while self._number > KEPT_MAX:
            self._number -= len(self._kept.pop(next(iter(self._kept))).instances)
        return kept


def made(peer: Peer, records: Sequence[Found]) -> Iterator[Instance]:
    """What records and member table say together."""
    members = {name: peer.services.member(name) for name in {found.member for found in records}}
    machines = {found.member: found.machine for found in records}
    machine_checks = {name: machine_states(machine) for name, machine in machines.items()}
    for id_, record, name, _ in records:
        member = members[name]
        if member is not None:
            yield Instance(
                id=id_,
                name=record.name,
                member=member,
                address=record.address or member.address.host,
                port=record.port,
                tags=tuple(record.tags),
                meta=record.meta,
                weight=record.weight,
                checks=tuple(map(state_of, record.checks)),
                machine_checks=machine_checks[name],
                maintenance=record.maintenance,
            )


def machine_states(machine: Record) -> tuple[CheckState, ...]:
    """The checks of a machine, and its maintenance, which is a critical one: as in Consul."""
    states = [state_of(texts) for texts in machine.checks]
    if machine.maintenance is not None:
        maintenance = CheckState(
            id="_node_maintenance",
            name="Node Maintenance Mode",
            kind="maintenance",
            status="critical",
            notes=machine.maintenance or "Maintenance mode is enabled for this node",
        )
        states.append(maintenance)
    return tuple(states)


def member_check(member: Member) -> CheckState | None:
    """The failure of a member, as one more check of its machine: what the others said last is not
    looked at any more. None while it runs.
    """
    if member.state in ("alive", "suspect"):
        return None
    why = f"{member.name} has failed, and runs no checks"
    return CheckState(id="_member", name="Member", kind="member", status="critical", output=why)


def state_of(texts: Sequence[str]) -> CheckState:
    """The state of a check from its texts in a record. One that this release does not know counts
    as critical.
    """
    fields = dict(zip(("id", "name", "kind", "status", "output", "notes"), texts, strict=False))
    known = {"id": "", "name": "", "kind": "", **fields}
    status = known.get("status")
    return CheckState(**known | {"status": status if status in STATUSES else "critical"})


class LoadBalancer:
    """What one process has picked lately, and its next pick: by the power of two choices.

    Of two instances that are drawn, the one that costs less is picked: the round trip to its
    member, times the requests that this process sent it lately. So load is spread without asking
    for it, near instances get more of it, and no member is flooded because it is the nearest one to
    all.

    Reference: Mitzenmacher, "The Power of Two Choices in Randomized Load Balancing" (2001).
    """

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._random = machine.random()
        self._picked: dict[tuple[str, str], tuple[float, float]] = {}
        """By member and id of the instance: how often, and when that was counted."""

    def pick(self, instances: Sequence[Instance], me: str) -> Instance | None:
        """One of these instances; None where there are none."""
        if not instances:
            return None
        now = self._machine.uptime()
        drawn = [instances[0]]
        if len(instances) > 1:
            drawn = self._random.sample(instances, 2)
        chosen = min(drawn, key=lambda each: self._cost(each, me, now))
        key = chosen.member.name, chosen.id
        count = self._count(key, now) + 1
        self._picked.pop(key, None)
        self._picked[key] = count, now
        if len(self._picked) > PICKS_MAX:
            del self._picked[next(iter(self._picked))]
        return chosen

    def _cost(self, instance: Instance, me: str, now: float) -> float:
        rtt = 0.0 if instance.member.name == me else instance.member.rtt
        away = UNKNOWN if rtt is None else max(rtt, NEAR)
        picked = self._count((instance.member.name, instance.id), now)
        return away * (1 + picked) / instance.weight

    def _count(self, key: tuple[str, str], now: float) -> float:
        """The picks of an instance, the older the less."""
        count, then = self._picked.get(key, (0.0, now))
        return count * math.exp2((then - now) / HALF_LIFE)
