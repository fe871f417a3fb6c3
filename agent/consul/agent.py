"""This agent and what is registered at it: `agent/`."""

from __future__ import annotations

import platform
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from coterie import __version__
from coterie.agent.consul import serializers as rows
from coterie.agent.consul.blocking_queries import Found, topic_of
from coterie.agent.consul.catalog import selected
from coterie.agent.consul.endpoints import (
    NO_MESH,
    TRUTHS,
    About,
    ConsulQuestion,
    Endpoint,
    Endpoints,
    Refused,
    by_name,
    squeezed_keys,
)
from coterie.crdt import OverLimit
from coterie.node import service_definitions as definitions
from coterie.node.discovery.instances import Instance
from coterie.node.node import Node

STATES = {"pass": "passing", "warn": "warning", "fail": "critical"}
"""The states that a program reports, by the paths for that."""

HEALTH = {"passing": 200, "warning": 429, "critical": 503, "maintenance": 503}
"""The states of services as what a load balancer reads."""

ALL = ("",)
"""What a check of the machine is about: no prefix of a token fits it."""

MESH = "kind connect proxy".split()
"""What a registration has for a service mesh."""


class LocalAgent:
    def __init__(self, node: Node, datacenter: str) -> None:
        self._node = node
        self._datacenter = datacenter

    def endpoints(self) -> Endpoints:
        """All of them. Older clients register and report with GET."""
        service, check = self._of_service, self._of_check
        writes: dict[str, tuple[Callable[[ConsulQuestion], None], About | None]] = {
            "service/register": (self.register, self._of_registration),
            "service/deregister/": (self.deregister, service),
            "service/maintenance/": (self.service_maintenance, service),
            "check/register": (self.register_check, self._of_new_check),
            "check/deregister/": (self.deregister_check, check),
            "check/update/": (self.update_check, check),
            **{
                f"check/{path}/": (self._reporter(status), check) for path, status in STATES.items()
            },
            "maintenance": (self.maintenance, None),
        }
        return {
            "GET agent/self": Endpoint(self.self),
            "GET agent/host": Endpoint(self.host),
            "GET agent/members": Endpoint(self.members),
            "GET agent/services": Endpoint(self.services),
            "GET agent/service/": Endpoint(self.service, self._topics, by_hash=True, about=service),
            "GET agent/checks": Endpoint(self.checks),
            "GET agent/health/service/id/": Endpoint(self.health_by_id, about=service),
            "GET agent/health/service/name/": Endpoint(self.health_by_name, about=by_name),
            **{
                f"* agent/{path}": Endpoint(
                    partial(_carried_out, change), scope="write", about=about
                )
                for path, (change, about) in writes.items()
            },
        }

    # The services that questions are about, by name: see `Endpoint.about`.

    def _named(self, service: object) -> tuple[str, ...]:
        """The service with this id."""
        return tuple(each.name for each in self._node.services.own() if each.id == service)

    def _of_service(self, question: ConsulQuestion) -> tuple[str, ...]:
        return self._named(question.name)

    def _topics(self, question: ConsulQuestion) -> tuple[str, ...]:
        return (topic_of(self._one(question).name),)

    def _of_check(self, question: ConsulQuestion) -> tuple[str, ...]:
        if question.name in [check.id for check in self._node.services.own_machine_checks()]:
            return ALL
        own = self._node.services.own()
        return tuple(
            each.name for each in own if question.name in [check.id for check in each.checks]
        )

    def _of_registration(self, question: ConsulQuestion) -> tuple[str, ...]:
        """The service as it will be, and as it was."""
        fields = question.fields()
        name = fields.get("name", fields.get("id", ""))
        return (str(name), *self._named(fields.get("id") or name))

    def _of_new_check(self, question: ConsulQuestion) -> tuple[str, ...]:
        service = question.fields().get("serviceid")
        return self._named(service) if service else ALL

    # What there is.

    def self(self, _: ConsulQuestion) -> Found:
        """Who this agent is."""
        members = self._node.members()
        me = next(each for each in members if each.name == self._node.name)
        config = {
            "Datacenter": self._datacenter,
            "NodeName": me.name,
            "NodeID": rows.node_id(me),
            "Server": False,
            "Version": __version__,
        }
        return Found(
            {
                "Config": config,
                "Member": rows.member(me, self._datacenter),
                "Meta": dict(me.tags),
                # Texts, as `consul info` shows them.
                "Stats": {"serf_lan": {"members": str(len(members))}},
            }
        )

    def host(self, _: ConsulQuestion) -> Found:
        host = {"hostname": platform.node(), "os": platform.system().lower()}
        host |= {"kernelVersion": platform.release(), "kernelArch": platform.machine()}
        return Found({"Host": host, "CollectionTime": time.time_ns()})

    def members(self, _: ConsulQuestion) -> Found:
        """All members, as Serf lists them."""
        return Found([rows.member(each, self._datacenter) for each in self._node.members()])

    def services(self, question: ConsulQuestion) -> Found:
        """The instances that were registered here, by their ids."""
        found = [self._row(each) for each in self._node.services.own()]
        return Found({row["ID"]: row for row in selected(found, question, rows.SERVICE)})

    def service(self, question: ConsulQuestion) -> Found:
        """One of them."""
        return Found(self._row(self._one(question)))

    def _one(self, question: ConsulQuestion) -> Instance:
        with refusals("unknown service ID"):
            return self._node.services.one(question.name)

    def checks(self, question: ConsulQuestion) -> Found:
        """Their checks and those of the machine, by their ids."""
        found = rows.machine_checks(self._node.name, self._node.services.own_machine_checks())
        found += [each for own in self._node.services.own() for each in rows.service_checks(own)]
        return Found({row["CheckID"]: row for row in selected(found, question, rows.CHECK)})

    def health_by_id(self, question: ConsulQuestion) -> Found:
        """The state of an instance, also as the status of the answer."""
        own = [each for each in self._node.services.own() if each.id == question.name]
        return self._health(question, own, one=True)

    def health_by_name(self, question: ConsulQuestion) -> Found:
        """The worst state of the instances of a service that were registered here."""
        own = [each for each in self._node.services.own() if each.name == question.name]
        return self._health(question, own, one=False)

    def _health(self, question: ConsulQuestion, own: Sequence[Instance], *, one: bool) -> Found:
        found: list[rows.Row] = []
        for each in own:
            checks = rows.all_checks(each)
            rests = any(check["Type"] == "maintenance" for check in checks)
            status = "maintenance" if rests else rows.worst(checks)
            service = self._row(each)
            found.append({"AggregatedStatus": status, "Service": service, "Checks": checks})
        if not found:
            nothing = {"AggregatedStatus": "critical", "Service": None, "Checks": None}
            return Found(nothing if one else [], 404)
        state = max((each["AggregatedStatus"] for each in found), key=[*HEALTH].index)
        if question.one("format") == "text":
            return Found(state.encode(), HEALTH[state], kind="text/plain; charset=utf-8")
        return Found(found[0] if one else found, HEALTH[state])

    def _row(self, instance: Instance) -> rows.Row:
        return rows.service(instance) | {"Datacenter": self._datacenter}

    # What programs register.

    def register(self, question: ConsulQuestion) -> None:
        """Offer a service. What is not known here is passed over: clients send the fields of many
        releases of Consul. Checks that were added to it stay, unless the client says otherwise.
        """
        fields = question.fields()
        if any(fields.get(name) for name in MESH):
            raise Refused(501, NO_MESH)
        name = fields.get("name", fields.get("id", ""))
        checks = [fields.get("check"), *_listed(fields.get("checks"))]
        weights = squeezed_keys(fields.get("weights"), "Weights")
        given = [_check(each, str(name)) for each in checks if each]
        given = [self._with_free_id(each, fields.get("id") or name) for each in given]
        described = definitions.service(
            name,
            id=fields.get("id") or None,
            port=fields.get("port", 0),
            address=fields.get("address") or None,
            tags=_filled(fields.get("tags", ())),
            meta=_filled(fields.get("meta")),
            weight=weights.get("passing", 1),
            check=given,
        )
        replaces = question.params.get("replace-existing-checks", ["false"])[0]
        keep = replaces != "" and not TRUTHS.get(replaces)  # Consul refuses no other value here
        self._node.services.offer(described, keep_checks=keep)

    def _with_free_id(self, check: dict[str, Any], service: object) -> dict[str, Any]:
        """A check without its id, where one of another service has it: many files have the ids of
        examples. A program that reports by such an id is refused, since it would report the other.
        """
        if "ttl" in check or self._node.services.with_check(str(check.get("id"))) in (
            None,
            service,
        ):
            return check
        return {name: value for name, value in check.items() if name != "id"}

    def deregister(self, question: ConsulQuestion) -> None:
        """No longer offer it."""
        self._node.services.deregister(question.name)

    def service_maintenance(self, question: ConsulQuestion) -> None:
        """Take an instance out, or back in."""
        self._node.services.maintenance(question.name, _maintenance(question))

    def maintenance(self, question: ConsulQuestion) -> None:
        """Take out the machine with all instances that are registered here, or back in."""
        self._node.services.maintenance(None, _maintenance(question))

    def register_check(self, question: ConsulQuestion) -> None:
        """Add a check to a service, or to the machine. Its name will do as its id."""
        fields = question.fields()
        service = fields.pop("serviceid", None) or None
        check = definitions.from_client(fields)
        if check.get("name"):
            check["id"] = check.get("id") or check["name"]
        elif service is not None:
            check = _check(fields, service)
        elif not check.get("id"):
            raise Refused(400, "Missing check name")
        self._node.services.add_check(service, check)

    def deregister_check(self, question: ConsulQuestion) -> None:
        """Remove a check."""
        with refusals("Unknown check ID"):
            self._node.services.remove_check(question.name)

    def update_check(self, question: ConsulQuestion) -> None:
        """Report the state of a check, with what it printed."""
        fields = question.fields()
        self._report(question, fields.get("status", ""), fields.get("output", ""))

    def _reporter(self, status: str) -> Callable[[ConsulQuestion], None]:
        return lambda question: self._report(question, status, question.one("note"))

    def _report(self, question: ConsulQuestion, status: str, output: str) -> None:
        # Clients register again when they read one of these phrases, some this, and some that.
        missing = f'CheckID "{question.name}" does not have associated TTL'
        with refusals(f"Unknown check ID: {missing}"):
            self._node.services.report(question.name, status, output)


def _carried_out(change: Callable[[ConsulQuestion], None], question: ConsulQuestion) -> Found:
    """The answer to a request for a change."""
    with refusals("Unknown service ID"):
        change(question)
    return Found(b"")


def _check(options: Any, service: str) -> dict[str, Any]:
    """A check as the registry takes it."""
    if not isinstance(options, dict):
        raise Refused(400, "Request decode failed: a check is no object")
    return {"name": f"Service {service!r} check", **definitions.from_client(options)}


def _listed(checks: Any) -> list[Any]:
    """The checks of a registration."""
    if not isinstance(checks, list | None):
        raise Refused(400, "Request decode failed: Checks is no list")
    return checks or []


def _maintenance(question: ConsulQuestion) -> str | None:
    """The reason for maintenance, or None for its end."""
    if not question.one("enable"):
        raise Refused(400, "Missing value for enable: ?enable=true or ?enable=false")
    return question.one("reason") if question.truth("enable") else None


def _filled(values: Any) -> Any:
    """Tags without empty ones, since in Go an empty text splits into one of these; or meta, where
    nothing is an empty text.
    """
    if isinstance(values, list):
        return [value for value in values if value not in (None, "")]
    if isinstance(values, dict):
        return {key: "" if value is None else value for key, value in values.items()}
    return values


@contextmanager
def refusals(unknown: str = "") -> Iterator[None]:
    """Turn errors of the registry into refusals; they are raised before anything has changed."""
    try:
        yield
    except KeyError as error:
        raise Refused(404, f"{unknown}: {error}") from None
    except OverLimit as error:
        raise Refused(429, str(error)) from None
    except (TypeError, ValueError, PermissionError) as error:
        raise Refused(400, f"Invalid request: {error}") from None
