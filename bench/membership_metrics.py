"""Computes the metrics of the membership benchmark from its samples."""

from collections.abc import Callable, Iterable
from math import ceil
from statistics import fmean, median
from typing import NamedTuple

Samples = dict[str, list[float]]
"""The samples of one seed, by quantity. In lists of equal length, the same index refers to the same
trial. The quantities are keys of `samples.json`. These need explanation:

* `first`, `spread`: the seconds until the first detection, and from then until the last detection.
* `known`, `alone`: the seconds until the other side of a partition is declared failed, by all
  connected members and by an isolated member.
* `back`, `agreement`: the seconds until convergence after a pause or a partition.
* `false`: the number of false positives.
* `missed`: 1 if the expected event did not happen before the timeout, otherwise 0.
"""

Statistic = Callable[[Samples], float]
"""Computes one number from the samples of a case."""


def pool_samples(seeds: Iterable[Samples]) -> Samples:
    pooled: Samples = {}
    for samples in seeds:
        for name, values in samples.items():
            pooled.setdefault(name, []).extend(values)
    return pooled


def p50(quantity: str) -> Statistic:
    return lambda samples: median(samples[quantity])


def p90(quantity: str) -> Statistic:
    """Return a statistic that computes the 90th percentile."""
    return lambda samples: sorted(samples[quantity])[ceil(0.9 * len(samples[quantity])) - 1]


def maximum(quantity: str) -> Statistic:
    return lambda samples: max(samples[quantity])


def mean(quantity: str) -> Statistic:
    return lambda samples: fmean(samples[quantity])


def failed_fraction(samples: Samples) -> dict[float, float]:
    """Map each pause length, in ascending order, to the fraction declared failed."""
    failed: dict[float, list[float]] = {}
    for seconds, has_failed in zip(samples["seconds"], samples["failed"], strict=True):
        failed.setdefault(seconds, []).append(has_failed)
    return {seconds: fmean(failed[seconds]) for seconds in sorted(failed)}


def longest_tolerated_pause(samples: Samples) -> float:
    """Return the longest pause up to which no member was ever declared failed."""
    longest = 0.0
    for seconds, fraction in failed_fraction(samples).items():
        if fraction > 0:
            break
        longest = seconds
    return longest


class Metric(NamedTuple):
    """The definition of one metric of a case."""

    name: str
    compute: Statistic
    unit: str
    target: str = ""
    is_pooled: bool = True
    """True to compute the metric from the pooled samples, False to average the per-seed values."""


def count_per_seed(name: str, quantity: str, unit: str, target: str = "") -> Metric:
    """Define a count of events per seed. A total would depend on the number of seeds."""
    return Metric(
        name, lambda samples: sum(samples[quantity]), f"{unit}/seed", target, is_pooled=False
    )


def crash_metrics(median_target: str, maximum_target: str) -> tuple[Metric, ...]:
    return (
        Metric("first detection, median", p50("first"), "s", median_target),
        Metric("first detection, p90", p90("first"), "s"),
        Metric("first detection, maximum", maximum("first"), "s", maximum_target),
        Metric("dissemination, median", p50("spread"), "s"),
        Metric("dissemination, maximum", maximum("spread"), "s", "≤ 0.25"),
        count_per_seed("not detected by all within 120 s", "missed", "crashes", "0"),
        count_per_seed("healthy members failed", "false", "events", "0"),
    )


def pause_metrics(
    failed_target: str = "", recovery_target: str = "", suspected_target: str = ""
) -> tuple[Metric, ...]:
    return (
        Metric("failed", mean("failed"), "of pauses", failed_target),
        Metric("recovery after the pause, median", p50("back"), "s"),
        Metric("recovery after the pause, maximum", maximum("back"), "s", recovery_target),
        count_per_seed("others suspected", "suspected-others", "events", suspected_target),
        count_per_seed("others failed", "failed-others", "events", "0"),
    )


PARTITION_METRICS = (
    Metric("last detection, median", p50("known"), "s"),
    Metric("last detection, maximum", maximum("known"), "s"),
    Metric(
        "last detection, over 4 s",
        lambda samples: sum(t > 4 for t in samples["known"]),
        "partitions",
    ),
    count_per_seed("healthy members failed", "false", "events", "0"),
)
FALSE_POSITIVE_METRICS = (
    count_per_seed("healthy members failed", "false", "events", "0"),
    count_per_seed("healthy members suspected", "suspected", "events"),
)
STARVATION_METRICS = (
    count_per_seed("healthy members failed", "false", "events"),
    count_per_seed("healthy members failed by healthy members", "false-at-healthy", "events"),
    count_per_seed("healthy members suspected", "suspected", "events"),
)
TRAFFIC_METRICS = (
    Metric("datagrams sent per member", mean("datagrams"), "datagrams/s", "≤ 2.5, flat"),
    Metric("bytes sent per member", mean("bytes"), "B/s", "≤ 800"),
)
