"""Measures the CPU time per service instance and member when many members register services.

The members are simulated but use the real code and encryption. All of them register their instances
at the same moment, and the checks first pass within the next second, as when all agents of a site
start. Each instance is therefore replicated to every member twice.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import nullcontext
from cProfile import Profile
from functools import partial
from random import Random
from time import process_time
from unittest.mock import patch

from coterie.bench.measure import Measurement, Progress, summarize
from coterie.bench.sim import disable_checkers_and_disks
from coterie.crdt import store_format
from coterie.gossip.coordination.services import ServiceRecord
from coterie.node.configuration import service_definitions as definitions
from coterie.node.discovery.checks import MAX_FIRST_RUN_DELAY_SECONDS
from coterie.node.discovery.registry import merge_check_states, persisted_options
from coterie.sim import Simulation

MEMBERS = 50
INSTANCES_PER_MEMBER = 2
SETTLE_SECONDS = 5.0
"""Virtual time allowed for join updates to finish spreading after the cluster has formed."""
CONVERGENCE_TIMEOUT_SECONDS = 60.0
"""Maximum virtual time for all members to receive all instances."""


def measure(progress: Progress) -> Iterator[Measurement]:
    """Measure CPU time and the number of Python function calls, which is the same on every host."""
    instances = MEMBERS * INSTANCES_PER_MEMBER
    suffix = f"per instance and member, {instances} instances on {MEMBERS} members"
    progress(f"{instances} instances at {MEMBERS} simulated members, twice")
    profile = Profile(builtins=False)
    replicate_instances(profile)
    replicas = MEMBERS * instances
    calls = sum(entry.callcount for entry in profile.getstats()) / replicas
    microseconds = 1e6 * replicate_instances() / replicas
    yield summarize("discovery", f"CPU time {suffix}", [microseconds], "µs", "≤ 900")
    yield summarize("discovery", f"Python function calls {suffix}", [calls], "calls")


def replicate_instances(profile: Profile | None = None) -> float:
    """Return the CPU seconds until every member sees every instance as healthy."""
    simulation, random = Simulation(nodes=MEMBERS, seed=1), Random(1)
    simulation.run_until(Simulation.converged, CONVERGENCE_TIMEOUT_SECONDS)
    simulation.run(SETTLE_SECONDS)
    registries = [peer.services for peer in disable_checkers_and_disks(simulation)]
    # Disable the decode cache, which simulated members in one process would otherwise share.
    with patch.object(store_format, "MAX_CACHED_MESSAGE_BYTES", 0), profile or nullcontext():
        started_at = process_time()
        for services in registries:
            for number in range(INSTANCES_PER_MEMBER):
                name = f"web-{number}"
                services.put(name, instance_record(number, "critical"))
                passes_at = simulation.now + MAX_FIRST_RUN_DELAY_SECONDS * random.random()
                record = instance_record(number, "passing")
                simulation.at(passes_at, partial(put_record, services.put, name, record))
        simulation.run(MAX_FIRST_RUN_DELAY_SECONDS)
        simulation.run_until(Simulation.converged, CONVERGENCE_TIMEOUT_SECONDS)
        cpu_seconds = process_time() - started_at
    for services in registries:
        instances = [
            instance for name in services.names() for instance in services.find_instances(name)
        ]
        passing = [instance for instance in instances if instance.record.checks[0][3] == "passing"]
        assert len(passing) == MEMBERS * INSTANCES_PER_MEMBER, (
            "a member does not know all instances"
        )
    return cpu_seconds


def instance_record(number: int, status: str) -> ServiceRecord:
    """Build the record that a node would replicate for an instance."""
    port = 8000 + number
    check = {"http": f"http://127.0.0.1:{port}/health", "interval": "10s", "status": status}
    service = definitions.service(
        f"web-{number}", port=port, tags=["v1", "http"], meta={"version": "1.2.3"}, check=check
    )
    checks = service.checks
    return service.record._replace(
        checks=merge_check_states(checks, None),
        private_fields={"checks": persisted_options(checks)},
    )


def put_record(put: Callable[..., object], name: str, record: ServiceRecord, _: Simulation) -> None:
    put(name, record)
