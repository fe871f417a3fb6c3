"""Measures single cache, session and limiter calls on a `HostAgent` and on Redis.

The calls run in the workers of the site of `coterie bench web`. Each request repeats one call, so
that the cost of HTTP is negligible. The method is described in docs/explanation/benchmarks.md.
"""

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import NamedTuple

from coterie.bench import web
from coterie.bench.measure import Measurement, Progress, summarize
from coterie.bench.web_servers import Servers

CLIENTS = 32
"""The number of workers of each site. They all call at once to find the ceiling of the server."""

CALLS = 6_400
"""The number of calls that all clients together make in one round."""

SETTLE_SECONDS = 1.2
"""How long the accounting continues after a round. Both servers sync writes within a second."""

OPERATIONS = {
    "cache hit": "cache_hit",
    "cache miss": "cache_miss",
    "cache set": "cache_set",
    "session load": "session_load",
    "session load and save": "session_save",
    "limiter hit": "limiter_hit",
}
"""The method of `web_site.Calls` for each label."""


class Cost(NamedTuple):
    """The CPU seconds per call."""

    total: float
    server: float


def run_round(servers: Servers, operation: str, clients: int) -> Cost:
    """Let `clients` workers repeat `operation` concurrently, and return the cost of one call."""
    count = CALLS // clients
    before = servers.cpu_seconds(), servers.storage_cpu_seconds()
    with ThreadPoolExecutor(clients) as pool:
        for response in pool.map(servers.hosts[0].get, [operation] * clients, [count] * clients):
            if response.number != count:
                raise RuntimeError(f"only {response.number} of {count} {operation} calls succeeded")
    time.sleep(SETTLE_SECONDS)
    after = servers.cpu_seconds(), servers.storage_cpu_seconds()
    return Cost(
        *((end - start) / (count * clients) for start, end in zip(before, after, strict=True))
    )


def measure(progress: Progress) -> Iterator[Measurement]:
    with ExitStack() as stack:
        sites = web.start_sites(stack, ["HostAgent", "redis"], CLIENTS, progress)
        if not sites:
            return
        for label, operation in OPERATIONS.items():
            progress(label)
            costs: dict[str, list[float]] = {name: [] for name in sites}
            ceilings: dict[str, list[float]] = {name: [] for name in sites}
            for _ in range(web.ROUNDS):
                for name, servers in sites.items():
                    costs[name].append(1e6 * run_round(servers, operation, 1).total)
                    ceilings[name].append(1 / run_round(servers, operation, CLIENTS).server)
            for metric, unit, samples in (
                ("CPU per call, one client", "µs", costs),
                (f"calls per server CPU second, {CLIENTS} clients", "1/s", ceilings),
            ):
                own = samples["HostAgent"]
                others = {"redis": samples.get("redis", [])}
                yield summarize("operations", f"{label}: {metric}", own, unit, others=others)
