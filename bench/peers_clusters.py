"""Compares coterie clusters with Serf and kinship, using their LAN defaults with encryption on."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from importlib.util import find_spec
from shutil import which

from coterie.bench.agents import WAIT_TIMEOUT_SECONDS, Agents, member_command
from coterie.bench.cluster import PAUSE_SECONDS, SETTLE_SECONDS, kill_one, pause_half
from coterie.bench.idle import observe_idle
from coterie.bench.measure import Measurement, summarize

SIZE = 5
"""Default number of members in a cluster."""

IDLE_SECONDS = 10.0

CRASH_TRIALS = 36
"""Number of agents killed per product. One trial depends on when the next probe happens."""

STAGGER_SECONDS = 3.0
"""Offset between the trials of different products, so that they do not compete for the CPU."""


def installed_products() -> list[str]:
    """Return the names of the other products that are installed."""
    locations = {"serf": which("serf"), "kinship": find_spec("kinship")}
    return [name for name, location in locations.items() if location]


def compare_products(
    label: str, unit: str, target: str, samples: Mapping[str, Sequence[float]]
) -> Measurement:
    """Compare coterie's samples with the samples of the other products."""
    others = {name: samples.get(name, ()) for name in ("serf", "kinship")}
    return summarize("peers", label, samples["coterie"], unit, target, others)


def idle() -> Iterator[Measurement]:
    """Measure idle members of all products concurrently. Serf runs as agents, the rest embedded."""
    products = ["coterie", *installed_products()]
    with ExitStack() as stack:
        clusters = [stack.enter_context(Agents(SIZE, member_command(name))) for name in products]
        for cluster in clusters:
            cluster.wait_for_convergence(SETTLE_SECONDS)
        agents = [agent for cluster in clusters for agent in cluster.running]
        cpu = [usage.cpu_percent for usage in observe_idle(agents, IDLE_SECONDS)]
        memory = [agent.memory_mib() for agent in agents]

    def by_product(samples: Sequence[float]) -> dict[str, Sequence[float]]:
        return {name: samples[SIZE * index :][:SIZE] for index, name in enumerate(products)}

    subject = f"an idle member of {SIZE}"
    yield compare_products(f"CPU of {subject}", "% of a core", "", by_product(cpu))
    yield compare_products(f"private memory of {subject}", "MiB", "", by_product(memory))


def concurrent_start(size: int) -> Iterator[Measurement]:
    """Measure convergence when all but one of `size` member processes start concurrently."""
    samples = {}
    for name in "coterie", *installed_products():
        samples[name] = [result_or_timeout(partial(start, size, member_command(name)))]
    label = f"{size} members start concurrently, until convergence"
    yield compare_products(label, "s", "", samples)


def start(size: int, command: Sequence[str]) -> float:
    """Start `size - 1` members that join a seed, and return the seconds until convergence."""
    with Agents(1, command) as cluster:
        started_at = time.time()
        for _ in range(size - 1):
            cluster.spawn([cluster.running[0].address])
        return cluster.wait_for_convergence(SETTLE_SECONDS) - started_at


def faults(size: int) -> Iterator[Measurement]:
    """Kill agents one at a time and then pause half of them, in the clusters of all products."""
    pause_targets = {5: "≤ 0.2", 16: "≤ 1", 48: "≤ 1.5"}
    with ExitStack() as stack, ThreadPoolExecutor() as pool:
        clusters = {
            name: stack.enter_context(Agents(size, member_command(name)))
            for name in installed_products()
        }
        clusters = {"coterie": stack.enter_context(Agents(size)), **clusters}

        def run_in_all(trial: Callable[[Agents], float], trials: int = 1) -> dict[str, list[float]]:
            samples: dict[str, list[float]] = {name: [] for name in clusters}
            for _ in range(trials):
                futures = {
                    name: pool.submit(run_after_delay, trial, cluster, index * STAGGER_SECONDS)
                    for index, (name, cluster) in enumerate(clusters.items())
                }
                for name, future in futures.items():
                    samples[name].append(future.result())
                for cluster in clusters.values():
                    cluster.add(size - len(cluster.running))
            return samples

        detection = run_in_all(lambda cluster: max(kill_one(cluster)), CRASH_TRIALS)
        label = f"crash detection by all of {size} agents"
        yield compare_products(label, "s", "≤ 2", detection)
        recovery = run_in_all(partial(pause_half, seconds=PAUSE_SECONDS))
        label = f"convergence after half of {size} agents pause for {PAUSE_SECONDS:.0f} s"
        yield compare_products(label, "s", pause_targets.get(size, ""), recovery)


def run_after_delay(trial: Callable[[Agents], float], cluster: Agents, seconds: float) -> float:
    time.sleep(seconds)
    return result_or_timeout(partial(trial, cluster))


def result_or_timeout(trial: Callable[[], float]) -> float:
    """Return the result of `trial`, or the timeout, so that a hung product does not end the run."""
    try:
        return trial()
    except TimeoutError:
        return WAIT_TIMEOUT_SECONDS
