"""`node.services`: the services of all members, and those of this one."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import Any, Protocol

from coterie.crdt import CrdtError, OverLimit
from coterie.crdt.mutation_lock import REFUSED, changes
from coterie.gossip import Member, Peer
from coterie.gossip.coordination.services import MACHINE, NO_MACHINE, Found, Record, folded
from coterie.gossip.coordination.services import Services as Records
from coterie.node import service_definitions as definitions
from coterie.node.coordination.handles import Handle, HandleRuntime
from coterie.node.discovery.checks import Checks
from coterie.node.discovery.instances import (
    CheckState,
    Instance,
    InstanceCache,
    NoSuchService,
    machine_states,
    made,
)
from coterie.node.errors import ConfigError
from coterie.node.log_events import log_event
from coterie.node.node_lock import reads, uninterrupted
from coterie.node.service_definitions import Check, Service, Tables
from coterie.node.subscriptions import StateReader, while_kept

log = logging.getLogger("coterie")

CHECKS_MAX = 2000
"""The most checks of one member: 200 of them a second at the usual interval."""


class ServicesRuntime(HandleRuntime, Protocol):
    """The members of `runtime.Runtime` that `Services` uses."""

    checks: Checks
    instance_cache: InstanceCache


@uninterrupted
class Services(Handle):
    """What the processes of a cluster offer, and where.

    Reads and registrations are plain calls on local memory. An instance belongs to the member that
    it was registered at. It is critical when that fails, and gone when that leaves; it is back with
    it. All members see the same within milliseconds, and both sides of a partition their own.
    """

    _runtime: Callable[[], ServicesRuntime]

    # What this member offers.

    @changes(answer=REFUSED)
    def register(
        self,
        name: str,
        *,
        port: int = 0,
        address: str | None = None,
        tags: Collection[str] = (),
        meta: Mapping[str, str] | None = None,
        check: Mapping[str, Any] | Sequence[Mapping[str, Any]] | None = None,
        id: str | None = None,  # noqa: A002
        weight: int = 1,
    ) -> Instance:
        """Offer a service at this member; the same id replaces it, and keeps the states of its
        checks. Without an `id`, the name is the id.

        `check` is a table of options, or a list of such: `{"http": "http://127.0.0.1:8080/health",
        "interval": "10s"}`. `TypeError` or `ValueError` for what cannot be registered.
        """
        described = definitions.service(
            name,
            id=id,
            port=port,
            address=address,
            tags=tags,
            meta=meta,
            weight=weight,
            check=check,
        )
        return self._offer(described)

    @changes(answer=REFUSED)
    def offer(self, service: Service, *, keep_checks: bool = False) -> Instance:
        """The same for a service that was described by a table of options. With `keep_checks`, the
        checks that it had stay beside these; but not those that came without an id, if others do.
        """
        if keep_checks:
            given, usual = {check.id for check in service.checks}, f"service:{service.id}:"
            had = [each for each in self._runtime().checks.of(service.id) if each.id not in given]
            if service.checks:
                had = [each for each in had if not f"{each.id}:".startswith(usual)]
            checks = (*service.checks, *had)
            if len(checks) > definitions.CHECKS_MAX:
                raise OverLimit("there is no room for another check")
            service = service._replace(checks=checks)
        return self._offer(service)

    def follow_settings(self, services: Tables, checks: Tables) -> None:
        """Offer the services of the operator's settings, and no longer those that only earlier
        settings had; the same for the checks of the machine. For the node's own thread;
        `ConfigError` where one cannot be offered.
        """
        peer = self._peer()
        there = {check.id for check in self._runtime().checks.of(MACHINE)}
        # First without new ones: a check may have moved to the machine from a service, or back.
        self._follow_checks(peer, {id_: checks[id_] for id_ in checks if id_ in there})
        for instance, record in peer.services.own().items():
            if record.rest.get("settings") and instance not in services:
                self._withdraw(instance)
        for instance, options in services.items():
            try:
                self._offer(definitions.service_of(options, instance), settings=True)
            except (ValueError, CrdtError) as error:
                raise ConfigError("services", f"{instance}: {error}") from None
        self._follow_checks(peer, checks)

    def _follow_checks(self, peer: Peer, checks: Tables) -> None:
        record, known = _machine(peer), self._runtime().checks
        wanted = [definitions.machine_check(options, id_) for id_, options in checks.items()]
        if not (checks or record.checks):
            return
        former = record.rest.get("settings")
        others = [*checks, *(former if isinstance(former, list) else ())]
        all_ = *(check for check in known.of(MACHINE) if check.id not in others), *wanted
        try:
            for check in wanted:
                known.refuse_taken(check, MACHINE)
            if len(all_) > definitions.CHECKS_MAX:
                raise ValueError(f"with those of programs there are {len(all_)}, which is too many")
        except ValueError as error:
            raise ConfigError("checks", str(error)) from None
        self._write(peer, MACHINE, record, all_, settings=[*checks])

    def _offer(self, service: Service, *, settings: bool = False) -> Instance:
        peer, known = self._peer(), self._runtime().checks
        before = peer.services.get(service.id)
        checks = known.number - len(known.of(service.id)) + len(service.checks)
        if before is None and peer.services.count_own() >= definitions.INSTANCES_MAX:
            raise OverLimit(
                f"this member has {definitions.INSTANCES_MAX} services, and no room for another"
            )
        if service.checks and checks > CHECKS_MAX:
            raise OverLimit(f"this member has {CHECKS_MAX} checks, and no room for others")
        for check in service.checks:
            known.refuse_taken(check, service.id)
        record = service.record
        renamed = before is None or before.name != record.name
        if renamed and not definitions.HOST_NAME.fullmatch(record.name):
            log.info(
                "the service %r has a name that DNS cannot carry",
                record.name,
                extra=log_event("service.not_in_dns", "service"),
            )
        if before is not None:
            record = record._replace(maintenance=before.maintenance)
        record = self._write(peer, service.id, record, service.checks, settings=settings or None)
        return self._own(peer, service.id, record)

    @changes(answer=None)
    def deregister(self, service: str) -> None:
        """No longer offer the one with this id. `KeyError` unless it was registered here; it names
        the member.
        """
        self._record(self._peer(), service)
        self._withdraw(service)

    def _withdraw(self, service: str) -> None:
        self._runtime().checks.set(service, ())
        self._peer().services.delete(service)

    @changes(answer=None)
    def maintenance(self, service: str | None, reason: str | None = "") -> None:
        """Take it out of what is healthy, until this is called with the reason None. Without a
        service, it is the machine: all services of this member, also those that come later.
        """
        peer = self._peer()
        record = _machine(peer) if service is None else self._record(peer, service)
        if reason is not None:
            definitions.text("the reason", reason, most=1024, empty=True)
        _put(peer, service or MACHINE, record._replace(maintenance=reason), always=True)

    @changes(answer=REFUSED)
    def add_check(self, service: str | None, check: Mapping[str, Any]) -> str:
        """Another check of a service of this member; the id of the check. One with the same id is
        replaced. Without a service, it is about the machine: while it is critical, no service of
        this member takes requests.
        """
        peer, known = self._peer(), self._runtime().checks
        if service is None:
            instance, record = MACHINE, _machine(peer)
            made = definitions.machine_check(check)
        else:
            instance, record = service, self._record(peer, service)
            taken = {each.id for each in known.of(service)}
            usual = (f"service:{service}:{number}" for number in range(1, len(taken) + 2))
            made = definitions.check(check, next(each for each in usual if each not in taken))
        checks = (*(each for each in known.of(instance) if each.id != made.id), made)
        known.refuse_taken(made, instance)
        if len(checks) > definitions.CHECKS_MAX or known.number >= CHECKS_MAX:
            raise OverLimit("there is no room for another check")
        self._write(peer, instance, record, checks)
        return made.id

    @changes(answer=None)
    def remove_check(self, check: str) -> None:
        """Remove one check by its id. `KeyError` when this member has no such check."""
        peer, known = self._peer(), self._runtime().checks
        service = known.owner(check)
        if service is None:
            raise NoSuchService(f"{peer.name!r} has no check with the id {check!r}")
        checks = tuple(each for each in known.of(service) if each.id != check)
        record = _machine(peer) if service == MACHINE else self._record(peer, service)
        self._write(peer, service, record, checks)

    def _write(
        self, peer: Peer, id_: str, record: Record, checks: tuple[Check, ...], settings: Any = None
    ) -> Record:
        """Write a record with these checks, if that says something new. `settings` marks one that
        follows those of the operator: True, or for the machine the ids of the checks from there.
        """
        known, before = self._runtime().checks, peer.services.get(id_)
        rest = record.rest | {"checks": kept(checks)}
        if settings is not None:
            rest["settings"] = settings
        record = record._replace(checks=states(checks, before), rest=rest)
        if record != before or checks != known.of(id_):
            _put(peer, id_, record, always=settings is not None)
        known.set(id_, checks)
        return record

    @reads
    def with_check(self, check: str) -> str | None:
        """The id of the service of this member that has a check with this id."""
        return self._runtime().checks.owner(check)

    @changes(answer=None)
    def report(self, check: str, status: str, output: str = "") -> None:
        """The state of a check of the kind ``ttl``, by its id. `KeyError` when this member has no
        such check.
        """
        status = definitions.state(status)
        if not isinstance(output, str):
            raise TypeError(f"the output of a check is a text, not {type(output).__name__}")
        peer, known = self._peer(), self._runtime().checks
        if known.owner(check) is None:
            raise NoSuchService(f"{peer.name!r} has no check with the id {check!r}")
        known.report(check, status, output)

    @reads
    def own(self) -> list[Instance]:
        """The instances that were registered at this member."""
        peer = self._peer()
        records = peer.services.own()
        return [self._own(peer, instance, records[instance]) for instance in records]

    @reads
    def one(self, service: str) -> Instance:
        """The instance with this id, of this member. `KeyError`, as for `deregister`."""
        peer = self._peer()
        return self._own(peer, service, self._record(peer, service))

    @reads
    def own_machine_checks(self) -> tuple[CheckState, ...]:
        """The checks of this member's machine."""
        return machine_states(_machine(self._peer()))

    # What all members offer.

    @reads
    def names(self) -> dict[str, tuple[str, ...]]:
        """All services, each with the tags that any instance has."""
        return self._peer().services.names()

    @reads
    def machine_checks(self) -> dict[str, tuple[CheckState, ...]]:
        """The checks of the machines of all members, by the names of these."""
        machines = self._peer().services.machines()
        return {name: machine_states(machine) for name, machine in machines.items()}

    @reads
    def instances(self, name: str | None = None) -> list[Instance]:
        """All instances of a service, or of all services, in whatever state. Workers of one server
        are one instance.
        """
        peer = self._peer()
        names = peer.services.names() if name is None else [name]
        return [
            instance
            for each in names
            for instance in self._runtime().instance_cache.of(each).instances
        ]

    @reads
    def stamp(self, name: str) -> int:
        """A number that is another one after each change of a service; 0 if it is not there."""
        return self._peer().services.stamp(name)

    @reads
    def members(self) -> list[Member]:
        """The members that may have instances: those that did not leave. One that had failed before
        this one started is there as long as its instances are listed.
        """
        peer = self._peer()
        return [*(each for each in peer.members() if each.state != "left"), *peer.services.lost()]

    @reads
    def of_member(self, member: str) -> list[Instance]:
        """The instances that were registered at a member, in whatever state: also those that
        `instances` shows as one with those of another member.
        """
        peer = self._peer()
        return list(made(peer, peer.services.offered_by(member)))

    @reads
    def healthy(
        self, name: str, tag: str | Collection[str] = (), *, near: bool = True
    ) -> list[Instance]:
        """The instances that take requests: no check is critical, and their member runs. Those of
        near members come first. Workers of one server are one instance.
        """
        peer, wanted = self._peer(), {tag} if isinstance(tag, str) else set(tag)
        found = self._runtime().instance_cache.of(name).healthy
        found = [each for each in found if wanted <= set(each.tags)] if wanted else list(found)
        if near:
            me = peer.name
            found.sort(key=lambda each: distance(each.member, me))
        return found

    @reads
    def follow(self, changed: Callable[[str], None]) -> Callable[[], None]:
        """Call `changed` with the name of each service that changes, and ``""`` when the list of
        names or the checks of a machine do; what is returned ends that. It is called in the node's
        thread or in another one that has a turn, and returns at once.
        """
        services = self._peer().services

        def follower(name: str) -> None:  # another one for each call
            changed(name)

        services.follow(follower)
        return lambda: services.unfollow(follower)

    @reads
    def watch(self, name: str) -> ServiceReader:
        """Iterate over the instances of a service: all that there are, first as they are now, and
        then after each change, until the node has left. A slow reader gets the latest.
        """
        definitions.text("the name of a service", name)
        reader = ServiceReader(self._peer().services, self._runtime().instance_cache, name)
        self._runtime().subscribe(reader)
        return reader

    def _record(self, peer: Peer, service: str) -> Record:
        """An own record; `NoSuchService` says which member has it, if another one does."""
        record = peer.services.get(service) if service != MACHINE else None
        if record is None:
            what = f"{peer.name!r} has no service with the id {service!r}"
            raise NoSuchService(what, peer.services.member_with(service) if service else None)
        return record

    def _own(self, peer: Peer, instance: str, record: Record) -> Instance:
        return next(made(peer, [Found(instance, record, peer.name, _machine(peer))]))


def _machine(peer: Peer) -> Record:
    """What is known of the machine of this member."""
    return peer.services.get(MACHINE) or NO_MACHINE


def _put(peer: Peer, instance: str, record: Record, *, always: bool = False) -> None:
    """Write a record; that of a machine only where it says something."""
    if instance == MACHINE and not record.checks and record.maintenance is None:
        peer.services.delete(instance)
    else:
        peer.services.put(instance, record, always=always)


def states(checks: Sequence[Check], before: Record | None) -> list[list[str]]:
    """The states of checks, as they are kept: those that were there before stay as they were."""
    known = {} if before is None else {state[0]: state for state in before.checks}
    return [
        [c.id, c.name, c.kind, *known.get(c.id, [c.id, c.name, c.kind, c.status, ""])[3:5], c.notes]
        for c in checks
    ]


def kept(checks: Sequence[Check]) -> list[dict[str, Any]]:
    """The options of checks, for the next run of this member. A command is not kept: other members
    can write to what is, and it would run as this process. Until it is set again, a report counts.
    """
    usual = {"ttl": definitions.SET_AGAIN_WITHIN}
    return [{**(usual if c.kind == "command" else c.options), "id": c.id} for c in checks]


def distance(member: Member, me: str) -> float:
    """The round trip to a member; a great one where it is not known."""
    return 0.0 if member.name == me else math.inf if member.rtt is None else member.rtt


class ServiceReader(StateReader[list[Instance]]):
    """Iterates over the states of one service, for one reader."""

    def __init__(self, services: Records, lists: InstanceCache, name: str) -> None:
        super().__init__(
            lambda: list(lists.of(name).instances), lambda state: [*map(essence, state)]
        )
        self._name = folded(name)
        services.follow(while_kept(self._changed, services.unfollow))

    def _changed(self, name: str) -> None:
        if folded(name) == self._name:
            self.notice()


def essence(instance: Instance) -> object:
    """What a reader of changes is told of: not the round trip to the member, for example."""
    return replace(instance, member=None), instance.member.name, instance.status  # type: ignore[arg-type]
