"""Measures failure detection in simulated clusters: latency, false suspicions and traffic.

Every configuration runs in virtual time with the same seeds. A task is one combination of case,
configuration and seed. Tasks run in worker processes and are collected in order, so results do not
depend on the number of workers. The range of each measurement spans the results of individual
seeds.
"""

from __future__ import annotations

import gc
import json
import multiprocessing
import os
import signal
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from statistics import fmean
from time import perf_counter
from typing import Any, NamedTuple

from coterie.bench import membership_cases
from coterie.bench import membership_figures as figures
from coterie.bench.measure import Measurement, Progress
from coterie.bench.membership_figures import Metric, Samples, pool_samples
from coterie.bench.membership_plots import MISSING, draw
from coterie.gossip import Timing

CONFIGURATIONS: dict[str, Timing] = {
    "swim": Timing.swim(),
    "lifeguard": Timing.lifeguard(),
    "ours": Timing.lan(),
}
"""The timing configurations to compare, by name."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Case:
    """A fault or load scenario, with its arguments for a quick run and for a full run."""

    play: membership_cases.Play
    figures: Sequence[Metric]
    quick: Mapping[str, Any]
    full: Mapping[str, Any]
    seeds: tuple[int, int] = (2, 4)
    """The number of seeds for a quick run and for a full run."""


@dataclass(frozen=True, slots=True)
class MembershipMeasurement(Measurement):
    """A measurement of one configuration in one case."""

    configuration: str = ""
    case: str = ""
    figure: str = ""
    seeds: int = 0


PAUSES = [1, 1.5, 2, 2.5, 3, 3.5, 4, 5, 6, 7, 8, 9, 10, 12, 14, 16]

PARTITION_SIZES = [4, 5, 6, 7, 8, 10, 12, 16, 24, 36, 50]
"""Sizes of the partitioned clusters. With as many seeds as sizes, this gives 121 partitions."""

CASES: dict[str, Case] = {
    "process crash": Case(
        play=membership_cases.crashes,
        figures=figures.detection("≤ 1.5", "≤ 3.0"),
        quick={"trials": 10},
        full={"trials": 75},
    ),
    "host gone": Case(
        play=partial(membership_cases.crashes, power=True),
        figures=figures.detection("≤ 3.5", "≤ 5.0"),
        quick={"trials": 10},
        full={"trials": 75},
    ),
    "stopped for 2 s": Case(
        play=partial(membership_cases.stops, seconds=2.0),
        figures=figures.stopped("0", "", "0"),
        quick={"trials": 10},
        full={"trials": 25},
    ),
    "stopped for 10 s": Case(
        play=partial(membership_cases.stops, seconds=10.0),
        figures=figures.stopped("", "≤ 1", ""),
        quick={"trials": 10},
        full={"trials": 25},
    ),
    "halves cut off": Case(
        play=membership_cases.cuts,
        figures=figures.KNOWN,
        quick={"nodes": PARTITION_SIZES[::3]},
        full={"nodes": PARTITION_SIZES},
        seeds=(2, len(PARTITION_SIZES)),
    ),
    "one cut off": Case(
        play=partial(membership_cases.cuts, one=True),
        figures=(
            *figures.KNOWN,
            Metric("detection by the isolated member, maximum", figures.worst("alone"), "s"),
        ),
        quick={"nodes": PARTITION_SIZES[::3]},
        full={"nodes": PARTITION_SIZES},
        seeds=(2, len(PARTITION_SIZES)),
    ),
    "all but one crashed": Case(
        play=membership_cases.survivors,
        figures=(
            figures.KNOWN[0],
            Metric("last detection, maximum", figures.worst("known"), "s", "≤ 4.0"),
        ),
        quick={"nodes": PARTITION_SIZES[::3]},
        full={"nodes": PARTITION_SIZES},
        seeds=(2, len(PARTITION_SIZES)),
    ),
    "a stop forgiven": Case(
        play=membership_cases.stops,
        figures=(
            Metric(
                "longest pause never declared a failure",
                figures.longest_tolerated_pause,
                "s",
            ),
        ),
        quick={"trials": 2, "seconds": PAUSES[::2]},
        full={"trials": 4, "seconds": PAUSES},
    ),
    "some starved of CPU": Case(
        play=membership_cases.starvation,
        figures=figures.STARVED,
        quick={
            "starved": [4],
            "service": [0, 0.5],
            "bad": [8.192],
            "good": [0.016],
            "lasting": 60.0,
        },
        full={
            "starved": [4, 16],
            "service": [0, 0.5],
            "bad": [8.192, 32.768],
            "good": [0.016, 1.024],
            "lasting": 60.0,
        },
        seeds=(2, 2),
    ),
    "10% loss": Case(
        play=partial(membership_cases.quiet, loss=0.1),
        figures=figures.FALSE,
        quick={"seconds": 60.0},
        full={"seconds": 3600.0},
        seeds=(2, 1),
    ),
    **{
        f"idle, {nodes:,} members": Case(
            play=partial(membership_cases.quiet, nodes=nodes),
            figures=figures.LOAD,
            quick=kwargs,
            full=kwargs,
            seeds=seeds,
        )
        for nodes, kwargs, seeds in (
            (10, {"seconds": 120.0}, (2, 4)),
            (30, {"seconds": 120.0}, (2, 4)),
            (100, {"seconds": 60.0}, (2, 4)),
            (300, {"seconds": 30.0}, (1, 2)),
            (1000, {"seconds": 30.0}, (0, 1)),
        )
    },
    "healed halves": Case(
        play=membership_cases.halves,
        figures=(
            Metric("convergence, median", figures.p50("agreement"), "s"),
            Metric("convergence, maximum", figures.worst("agreement"), "s", "≤ 30"),
        ),
        quick={"seconds": 120.0},
        full={"seconds": 3600.0},
        seeds=(2, 4),
    ),
    "joining through one": Case(
        play=membership_cases.joining,
        figures=(Metric("convergence, maximum", figures.worst("full"), "s", "≤ 20 at 1,000"),),
        quick={"nodes": 100},
        full={"nodes": 1000},
        seeds=(2, 1),
    ),
}


class Task(NamedTuple):
    """One seed of one case, in one configuration."""

    case: str
    configuration: str
    seed: int
    play: membership_cases.Play
    timing: Timing
    kwargs: Mapping[str, Any]

    def __str__(self) -> str:
        return f"{self.case}, {self.configuration}, seed {self.seed}"


class TaskResult(NamedTuple):
    """The samples of a task and its wall-clock duration in seconds."""

    task: Task
    samples: Samples
    wall: float


def measure(
    progress: Progress,
    *,
    full: bool = False,
    only: str = "",
    jobs: int = 0,
    plots: Path | None = None,
) -> Iterator[MembershipMeasurement]:
    """Run the matching cases in all configurations, and write plots and samples to `plots`."""
    work = list(tasks(CASES, CONFIGURATIONS, full=full, only=only))
    if not work:
        progress(f"no case, configuration or seed matches {only!r}")
    pooled: dict[str, dict[str, list[Samples]]] = {}
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count()
    for result in run_tasks(work, jobs if jobs > 0 else cores or 1):
        progress(f"{result.task}: {result.wall:.1f} s")
        configurations = pooled.setdefault(result.task.case, {})
        configurations.setdefault(result.task.configuration, []).append(result.samples)
    for case, configurations in pooled.items():
        for metric in CASES[case].figures:
            for configuration, samples in configurations.items():
                yield figure(case, configuration, metric, samples)
    if plots is not None:
        write(plots, pooled, progress)


def tasks(
    cases: Mapping[str, Case], configurations: Mapping[str, Timing], *, full: bool, only: str
) -> Iterator[Task]:
    """Yield each combination of case, seed and configuration whose name contains `only`."""
    for name, case in cases.items():
        for seed in range(case.seeds[full]):
            for configuration, timing in configurations.items():
                kwargs = case.full if full else case.quick
                task = Task(name, configuration, seed, case.play, timing, kwargs)
                if only in str(task):
                    yield task


def run_tasks(work: Sequence[Task], jobs: int) -> Iterator[TaskResult]:
    """Run the tasks in `jobs` processes, and yield the results in task order."""
    if jobs == 1:
        yield from map(play, work)
        return
    context = multiprocessing.get_context("spawn")
    # Ctrl-C reaches the whole process group. The default action exits without a traceback.
    default_sigint = (signal.SIGINT, signal.SIG_DFL)
    pool = ProcessPoolExecutor(jobs, context, signal.signal, default_sigint)
    try:
        yield from pool.map(play, work)
    finally:
        pool.shutdown(cancel_futures=True)


def play(task: Task) -> TaskResult:
    """Run one task with the garbage collector disabled.

    A run creates no cyclic garbage, and scanning its millions of live objects would take longer
    than the run itself.
    """
    began = perf_counter()
    collects = gc.isenabled()
    gc.disable()
    try:
        samples = task.play(task.timing, task.seed, **task.kwargs)
    finally:
        if collects:
            gc.enable()
    # The finished simulation is itself a reference cycle.
    gc.collect()
    return TaskResult(task, samples, perf_counter() - began)


def figure(
    case: str, configuration: str, metric: Metric, seeds: Sequence[Samples]
) -> MembershipMeasurement:
    """Compute one metric over all seeds, with the range of the individual seeds."""
    each = [metric.of(samples) for samples in seeds]
    value = metric.of(pool_samples(seeds)) if metric.pooled else fmean(each)
    return MembershipMeasurement(
        topic="membership",
        what=f"{case}: {metric.name}, {configuration}",
        value=value,
        unit=metric.unit,
        # A pooled count can exceed the count of every individual seed.
        low=min(*each, value),
        high=max(*each, value),
        bar=metric.bar,
        configuration=configuration,
        case=case,
        figure=metric.name,
        seeds=len(seeds),
    )


def write(
    directory: Path, pooled: Mapping[str, Mapping[str, list[Samples]]], progress: Progress
) -> None:
    """Write the plots and the raw samples to `directory`."""
    directory.mkdir(parents=True, exist_ok=True)
    samples = {
        case: {
            configuration: pool_samples(seeds) for configuration, seeds in configurations.items()
        }
        for case, configurations in pooled.items()
    }
    (directory / "samples.json").write_text(json.dumps(samples) + "\n", "utf-8")
    try:
        for path in draw(samples, directory):
            progress(f"wrote {path}")
    except ModuleNotFoundError:
        progress(MISSING)
