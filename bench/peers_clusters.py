"""Compares coterie clusters with Serf and kinship, using their LAN defaults with encryption on."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec
from shutil import which

from coterie.bench.agents import WAIT_TIMEOUT_SECONDS, Agents, member
from coterie.bench.cluster import SETTLE_SECONDS, STOPPED_SECONDS, kill_one, stop_half
from coterie.bench.idle import observe_idle
from coterie.bench.measure import Measurement, row

SIZE = 5
"""Default number of members in a cluster."""

IDLE_SECONDS = 10.0

STAGGER_SECONDS = 3.0
"""Offset between the trials of different products, so that they do not compete for the CPU."""


def peers() -> list[str]:
    """Return the names of the other products that are installed."""
    there = {"serf": which("serf"), "kinship": find_spec("kinship")}
    return [name for name, found in there.items() if found]


def compare_products(
    what: str, unit: str, bar: str, taken: Mapping[str, Sequence[float]]
) -> Measurement:
    """Compare coterie's samples with the samples of the other products."""
    theirs = {name: taken.get(name, ()) for name in ("serf", "kinship")}
    return row(what, unit, bar, taken["coterie"], theirs)


def idle() -> Iterator[Measurement]:
    """Measure idle members of all products concurrently. Serf runs as agents, the rest embedded."""
    products = ["coterie", *peers()]
    with ExitStack() as stack:
        clusters = [stack.enter_context(Agents(SIZE, member(name))) for name in products]
        for cluster in clusters:
            cluster.wait_until_together(SETTLE_SECONDS)
        members = [each for cluster in clusters for each in cluster.running]
        shares = [each.share for each in observe_idle(members, IDLE_SECONDS)]
        sizes = [each.mebibytes("Private_") for each in members]
    where = f"an idle member of {SIZE}"
    for what, unit, bar, taken in (
        (f"CPU of {where}", "% of a core", "≤ 0.1", shares),
        (f"private memory of {where}", "MiB", "≤ 20", sizes),
    ):
        measurements = {
            name: taken[number * SIZE : (number + 1) * SIZE] for number, name in enumerate(products)
        }
        yield compare_products(what, unit, bar, measurements)


def started(size: int) -> Iterator[Measurement]:
    """Measure convergence when all but one of `size` member processes start concurrently."""
    took = {name: [bounded(partial(start, size, member(name)))] for name in ("coterie", *peers())}
    what = f"{size} members start concurrently, until convergence"
    yield compare_products(what, "s", "≤ 3.3 times kinship", took)


def start(size: int, command: Sequence[str]) -> float:
    """Start `size - 1` members that join a seed, and return the seconds until convergence."""
    with Agents(1, command) as cluster:
        began = time.time()
        for _ in range(size - 1):
            cluster.fork([cluster.running[0].address])
        return cluster.wait_until_together(SETTLE_SECONDS) - began


def faults(size: int) -> Iterator[Measurement]:
    """Kill one agent and then pause half of the agents, in the clusters of all products."""
    bars = {5: "≤ 0.2", 16: "≤ 1", 48: "≤ 1.5"}
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        clusters = {name: stack.enter_context(Agents(size, member(name))) for name in peers()}
        clusters = {"coterie": stack.enter_context(Agents(size)), **clusters}

        def each(trial: Callable[[Agents], float]) -> dict[str, list[float]]:
            running = [
                pool.submit(run_after_delay, trial, cluster, number * STAGGER_SECONDS)
                for number, cluster in enumerate(clusters.values())
            ]
            return {name: [one.result()] for name, one in zip(clusters, running, strict=True)}

        killed = each(lambda cluster: max(kill_one(cluster)))
        what = f"crash detection by all of {size} agents"
        yield compare_products(what, "s", "≤ 2", killed)
        for cluster in clusters.values():
            cluster.add(1)
        stopped = each(partial(stop_half, seconds=STOPPED_SECONDS))
        what = f"convergence after half of {size} agents pause for {STOPPED_SECONDS:.0f} s"
        yield compare_products(what, "s", bars.get(size, ""), stopped)


def run_after_delay(trial: Callable[[Agents], float], cluster: Agents, seconds: float) -> float:
    time.sleep(seconds)
    return bounded(partial(trial, cluster))


def bounded(trial: Callable[[], float]) -> float:
    """Return the result of `trial`, or the timeout, so that one hung product cannot abort the
    run.
    """
    try:
        return trial()
    except TimeoutError:
        return WAIT_TIMEOUT_SECONDS
