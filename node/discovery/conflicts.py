"""Compares the configured services and checks with those that were registered at run time.

The comparison changes nothing, so that a reload can be refused as a whole.
"""

from collections.abc import Iterator
from typing import Literal, NamedTuple

from coterie.gossip import Peer
from coterie.gossip.coordination.services import EMPTY_HOST_RECORD, HOST_RECORD_ID
from coterie.node.configuration import service_definitions as definitions
from coterie.node.configuration.service_definitions import Check, Tables
from coterie.node.discovery.checks import Checks
from coterie.node.errors import ConfigError


class Conflict(NamedTuple):
    """A registration that has a configured check id, or for which the settings leave no room."""

    kind: Literal["service", "host check"]
    id: str
    error: ConfigError


def added_host_checks(peer: Peer, scheduler: Checks, checks: Tables) -> list[Check]:
    """Return the host's checks that were added at run time, unless `checks` replaces them."""
    record = peer.components.services.get(HOST_RECORD_ID) or EMPTY_HOST_RECORD
    previous_ids = record.private_fields.get("settings")
    replaced = [*checks, *(previous_ids if isinstance(previous_ids, list) else ())]
    return [check for check in scheduler.of_instance(HOST_RECORD_ID) if check.id not in replaced]


def find_conflicts(
    peer: Peer, scheduler: Checks, services: Tables, checks: Tables
) -> Iterator[Conflict]:
    """Yield the registrations that prevent the settings `services` and `checks` from applying."""
    parsed = [definitions.parse_service(options, id_) for id_, options in services.items()]
    setting_by_id = {check.id: "services" for service in parsed for check in service.checks}
    free_checks = definitions.MAX_CHECKS_PER_MEMBER - len(setting_by_id)
    free_instances = definitions.MAX_INSTANCES - len(services)
    setting_by_id |= dict.fromkeys(checks, "checks")
    for instance, record in peer.components.services.local_instances().items():
        if instance in services or record.private_fields.get("settings"):
            continue
        ids = {check.id for check in scheduler.of_instance(instance)}
        if taken := min(ids & setting_by_id.keys(), default=None):
            problem = f"the check {taken!r} already belongs to {instance!r}"
            yield Conflict("service", instance, ConfigError(setting_by_id[taken], problem))
        elif free_instances == 0 or len(ids) > free_checks:
            problem = (
                f"a member can have at most {definitions.MAX_INSTANCES} services and"
                f" {definitions.MAX_CHECKS_PER_MEMBER} checks, including those added at run time"
            )
            yield Conflict("service", instance, ConfigError("services", problem))
        else:
            free_instances -= 1
            free_checks -= len(ids)
    added = added_host_checks(peer, scheduler, checks)
    for check in added:
        if check.id in setting_by_id:
            problem = f"the check {check.id!r} already belongs to the host"
            yield Conflict("host check", check.id, ConfigError("services", problem))
    host_ids = [*checks, *(check.id for check in added if check.id not in setting_by_id)]
    for check_id in host_ids[definitions.MAX_CHECKS :]:
        problem = f"too many: there are {len(host_ids)}, including checks added at run time"
        yield Conflict("host check", check_id, ConfigError("checks", problem))
