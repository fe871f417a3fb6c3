"""The throughput check: the time to converge is bounded by what the links can carry.

The check follows the liveness check in plans that limit the bandwidth. The converged nodes get the
plan's latency, bandwidth and queue size back, without its other faults. One node then writes
several seconds' worth of data, which must reach all the others in time.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from itertools import permutations

from coterie.crdt import CrdtError
from coterie.gossip.wire.envelope import MAX_DATAGRAM
from coterie.sim.environment.link import DEFAULT_QUEUE_BYTES
from coterie.sim.environment.network import Faults
from coterie.sim.environment.random_streams import stream
from coterie.sim.invariants.catalog import Rule, invariant_of
from coterie.sim.plans.liveness import POLL_SECONDS
from coterie.sim.simulation import Simulation

MIN_BANDWIDTH = 10_000
"""Slower links, in bytes per second, are not checked, because gossip takes a large part of them."""

MAX_DATA_BYTES = 100_000
ENTRY_BYTES = 2_000

DATA_SECONDS = 5
"""The data fills a link for this long, unless that exceeds `MAX_DATA_BYTES`."""

MAX_SLOWDOWN = 3
"""The transfer may take this many times as long as the bandwidth requires."""

STARTUP_ROUND_TRIPS = 40
"""The round trips allowed for measuring the link, and for the congestion window to grow."""

DETECTION_PROBE_INTERVALS = 10
"""The probe intervals allowed for a member to notice that it is behind."""


def check_throughput(sim: Simulation, core: Sequence[str], faults: Faults) -> None:
    """Check that a bulk write spreads over links with the capacity of `faults` in bounded time.

    `core` names the nodes that have converged.
    """
    queue = faults.queue or DEFAULT_QUEUE_BYTES
    if len(core) < 2 or faults.bandwidth < MIN_BANDWIDTH or queue < 2 * MAX_DATAGRAM:
        return
    link = asdict(Faults(delay=faults.delay, bandwidth=faults.bandwidth, queue=queue))
    for a, b in permutations(core, 2):
        sim.link(a, b, **link)
    random = stream(sim.seed, "throughput")
    writer = random.choice(core)
    size = min(MAX_DATA_BYTES, int(DATA_SECONDS * faults.bandwidth))
    try:
        bulk = sim[writer].map("bulk")
        for key in range(size // ENTRY_BYTES):
            bulk[str(key)] = random.randbytes(ENTRY_BYTES)
    except CrdtError:
        # The plan has given the writer a memory limit.
        return
    source = sim._hosts[writer].process
    written = source.context()
    rtt = 2 * faults.delay
    time_limit = MAX_SLOWDOWN * size / faults.bandwidth + STARTUP_ROUND_TRIPS * rtt
    time_limit += DETECTION_PROBE_INTERVALS * source.components.timing.probe_interval / 1e9
    deadline = sim.now + time_limit
    sim._driver.checkers.report.checked(Rule.THROUGHPUT)
    for name in core:
        while sim[name].running and not sim._hosts[name].process.store.context.covers(written):
            if sim.now >= deadline:
                detail = (
                    f"{size} bytes from {writer} have not arrived after {time_limit:.1f} s, at "
                    f"{faults.bandwidth:g} bytes per second and a round-trip time of {rtt:g} s"
                )
                sim.raise_violation(invariant_of(Rule.THROUGHPUT), name, detail)
            sim.run(POLL_SECONDS)
