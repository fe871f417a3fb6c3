"""Computes the metrics of the membership benchmark from its samples."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from math import ceil
from statistics import fmean, median
from typing import NamedTuple

Samples = dict[str, list[float]]
"""The samples of one seed, by quantity. In lists of equal length, the same index refers to the same
trial.
"""

Statistic = Callable[[Samples], float]
"""Computes one number from the samples of a case."""


def pool_samples(seeds: Iterable[Samples]) -> Samples:
    """Pool the samples of several seeds."""
    pooled: Samples = {}
    for samples in seeds:
        for name, values in samples.items():
            pooled.setdefault(name, []).extend(values)
    return pooled


def p50(of: str) -> Statistic:
    return lambda samples: median(samples[of])


def p99(of: str) -> Statistic:
    """Return a statistic that computes the 99th percentile."""
    return lambda samples: sorted(samples[of])[ceil(0.99 * len(samples[of])) - 1]


def worst(of: str) -> Statistic:
    return lambda samples: max(samples[of])


def mean(of: str) -> Statistic:
    return lambda samples: fmean(samples[of])


def failed_share(samples: Samples) -> dict[float, float]:
    """Map each pause length, in ascending order, to the fraction declared failed."""
    failed: dict[float, list[float]] = {}
    for seconds, each in zip(samples["seconds"], samples["failed"], strict=True):
        failed.setdefault(seconds, []).append(each)
    return {seconds: fmean(failed[seconds]) for seconds in sorted(failed)}


def longest_tolerated_pause(samples: Samples) -> float:
    """Return the longest pause up to which no member was ever declared failed."""
    longest = 0.0
    for seconds, share in failed_share(samples).items():
        if share > 0:
            break
        longest = seconds
    return longest


class Metric(NamedTuple):
    """The definition of one metric of a case."""

    name: str
    of: Statistic
    unit: str
    bar: str = ""
    pooled: bool = True
    """True to compute the metric from the pooled samples, False to average the per-seed values."""


def counted(name: str, of: str, unit: str, bar: str = "") -> Metric:
    """Define a count of events per seed. A total would depend on the number of seeds."""
    return Metric(name, lambda samples: sum(samples[of]), f"{unit}/seed", bar, pooled=False)


def detection(median_bar: str, bar: str) -> tuple[Metric, ...]:
    """Return the metrics for a crash, with their targets."""
    return (
        Metric("first detection, median", p50("first"), "s", median_bar),
        Metric("first detection, p99", p99("first"), "s", bar),
        Metric("first detection, maximum", worst("first"), "s"),
        Metric("dissemination, median", p50("spread"), "s"),
        Metric("dissemination, p99", p99("spread"), "s"),
        Metric("dissemination, maximum", worst("spread"), "s", "≤ 0.25"),
        counted("not detected by all within 120 s", "missed", "crashes", "0"),
        counted("healthy members failed", "false", "events", "0"),
    )


def stopped(failed_bar: str, back_bar: str, suspected_bar: str) -> tuple[Metric, ...]:
    """Return the metrics for a paused member, with their targets."""
    return (
        Metric("failed", mean("failed"), "of pauses", failed_bar),
        Metric("recovery after the pause, median", p50("back"), "s"),
        Metric("recovery after the pause, maximum", worst("back"), "s", back_bar),
        counted("others suspected", "suspected-others", "events", suspected_bar),
        counted("others failed", "failed-others", "events", "0"),
    )


KNOWN = (
    Metric("last detection, median", p50("known"), "s"),
    Metric("last detection, maximum", worst("known"), "s"),
    Metric(
        "last detection, over 4 s",
        lambda samples: sum(t > 4 for t in samples["known"]),
        "partitions",
    ),
    counted("healthy members failed", "false", "events", "0"),
)
"""The metrics for a partitioned cluster."""
FALSE = (
    counted("healthy members failed", "false", "events", "0"),
    counted("healthy members suspected", "suspected", "events"),
)
STARVED = (
    counted("healthy members failed", "false", "events"),
    counted("healthy members failed by healthy members", "false-at-healthy", "events"),
    counted("healthy members suspected", "suspected", "events"),
)
LOAD = (
    Metric("datagrams sent per member", mean("datagrams"), "datagrams/s", "≤ 2.5, flat"),
    Metric("bytes sent per member", mean("bytes"), "B/s", "≤ 800 at 1,000"),
)
