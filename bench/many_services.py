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

from coterie.bench.measure import Measurement, Progress
from coterie.bench.sim import unwatched
from coterie.crdt import store_format
from coterie.gossip.coordination.services import ServiceRecord
from coterie.node.configuration import service_definitions as definitions
from coterie.node.discovery.checks import MAX_FIRST_RUN_DELAY_SECONDS
from coterie.node.discovery.registry import merge_check_states, persisted_options
from coterie.sim import Simulation

MEMBERS = 50
EACH = 2
"""Number of instances per member."""
SETTLE_SECONDS = 5.0
"""Virtual time allowed for join updates to finish spreading after the cluster has formed."""
CONVERGENCE_TIMEOUT_SECONDS = 60.0
"""Maximum virtual time for all members to receive all instances."""


def measure(progress: Progress) -> Iterator[Measurement]:
    """Measure CPU time and the number of Python function calls, which is the same on every host."""
    what = f"per instance and member, {MEMBERS * EACH} instances on {MEMBERS} members"
    progress(f"{MEMBERS * EACH} instances at {MEMBERS} simulated members, twice")
    profile = Profile(builtins=False)
    spread(profile)
    calls = sum(entry.callcount for entry in profile.getstats())
    pairs = MEMBERS * MEMBERS * EACH
    yield Measurement.of(
        "discovery", f"CPU time {what}", [1e6 * spread() / pairs], "µs", bar="≤ 900"
    )
    yield Measurement.of("discovery", f"Python function calls {what}", [calls / pairs], "calls")


def spread(profile: Profile | None = None) -> float:
    """Return the CPU seconds until every member sees every instance as healthy."""
    simulation, random = Simulation(nodes=MEMBERS, seed=1), Random(1)
    simulation.run_until(Simulation.converged, CONVERGENCE_TIMEOUT_SECONDS)
    simulation.run(SETTLE_SECONDS)
    registries = [peer.services for peer in unwatched(simulation)]
    # Disable the decode cache, which simulated members in one process would otherwise share.
    with patch.object(store_format, "MAX_CACHED_MESSAGE_BYTES", 0), profile or nullcontext():
        began = process_time()
        for services in registries:
            for number in range(EACH):
                services.put(f"web-{number}", record(number, "critical"))
                passes = partial(services.put, f"web-{number}", record(number, "passing"))
                at = simulation.now + MAX_FIRST_RUN_DELAY_SECONDS * random.random()
                simulation.at(at, ignoring(passes))
        simulation.run(MAX_FIRST_RUN_DELAY_SECONDS)
        simulation.run_until(Simulation.converged, CONVERGENCE_TIMEOUT_SECONDS)
        taken = process_time() - began
    for services in registries:
        found = [each for name in services.names() for each in services.find_instances(name)]
        passing = [each for each in found if each.record.checks[0][3] == "passing"]
        assert len(passing) == MEMBERS * EACH, "a member does not know all instances"
    return taken


def record(number: int, status: str) -> ServiceRecord:
    """Build the record that a node would replicate for an instance."""
    port = 8000 + number
    check = {"http": f"http://127.0.0.1:{port}/health", "interval": "10s", "status": status}
    service = definitions.service(
        f"web-{number}", port=port, tags=["v1", "http"], meta={"version": "1.2.3"}, check=check
    )
    checks = service.checks
    return service.record._replace(
        checks=merge_check_states(checks, None), rest={"checks": persisted_options(checks)}
    )


def ignoring(action: Callable[[], object]) -> Callable[[Simulation], object]:
    """Wrap `action` as a scenario callback that ignores the simulation argument."""
    return lambda _: action()
