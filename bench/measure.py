"""Timing helpers. Each measurement is the median of several runs, reported with its range.

Runs of other libraries are interleaved with coterie's in the same process, because the speed of a
shared host varies and both must be measured under the same conditions.
"""

from __future__ import annotations

import gc
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from statistics import median
from time import perf_counter

Progress = Callable[[str], None]
"""Callback that receives a progress message."""

Run = Callable[[], object]
"""The operation that is timed."""

Prepare = Callable[[], Run]
"""Prepares one run, outside the measured time."""

RUNS = 7

UNFINISHED = math.inf
"""The sample of a run that did not finish. It sorts last, and is null in the JSON output."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """The same measurement for another product. The numbers are None if it is not installed."""

    peer: str
    value: float | None = None
    low: float | None = None
    high: float | None = None
    ratio: float | None = None
    """The median of the per-round ratios of coterie's sample to the other product's sample.

    Rounds in which the other sample is zero or `UNFINISHED` have no ratio.
    """

    @classmethod
    def of(cls, peer: str, ours: Sequence[float], theirs: Sequence[float]) -> Comparison:
        """Compare two lists of interleaved samples."""
        rounds = zip(ours, theirs, strict=True)
        ratios = [mine / other for mine, other in rounds if other not in (0, UNFINISHED)]
        ratio = median(ratios) if ratios else None
        return cls(peer, median(theirs), min(theirs), max(theirs), ratio)


@dataclass(frozen=True, slots=True)
class Measurement:
    """One measured quantity: the median `value` of the runs, and their range `low` to `high`.

    The field names appear in the JSON output. `what` is the label, which `--against` uses to match
    measurements across releases, and `beside` holds the results of other products.
    """

    topic: str
    what: str
    value: float
    unit: str
    low: float
    high: float
    beside: tuple[Comparison, ...] = ()
    bar: str = ""
    """The target value. It is only displayed, never enforced."""

    @classmethod
    def of(
        cls,
        topic: str,
        what: str,
        samples: Iterable[float],
        unit: str,
        beside: Iterable[Comparison] = (),
        bar: str = "",
    ) -> Measurement:
        """Summarize one or more samples."""
        taken = sorted(samples)
        return cls(topic, what, median(taken), unit, taken[0], taken[-1], tuple(beside), bar)


def rates(prepare: Callable[[], Callable[[int], object]], count: int) -> list[float]:
    """Return the calls per second of an operation, for each run.

    `prepare` is not timed. It returns the operation, which is called with each number in
    `range(count)`.
    """
    taken = []
    for _ in range(RUNS):
        operation = prepare()
        began = perf_counter()
        for number in range(count):
            operation(number)
        taken.append(count / (perf_counter() - began))
    return taken


def seconds(prepare: Prepare) -> float:
    """Run a garbage collection, then time one run."""
    run = prepare()
    gc.collect()
    began = perf_counter()
    # Hold on to the result, so that freeing it is not timed.
    kept = run()
    elapsed = perf_counter() - began
    del kept
    return elapsed


def run_interleaved(contestants: Mapping[str, Prepare]) -> dict[str, list[float]]:
    """Time `RUNS` interleaved runs of each contestant, in seconds."""
    taken: dict[str, list[float]] = {name: [] for name in contestants}
    for _ in range(RUNS):
        for name, prepare in contestants.items():
            taken[name].append(seconds(prepare))
    return taken


def compare(
    topic: str,
    ours: Mapping[str, Prepare],
    theirs: Mapping[str, Prepare | None],
    unit: str,
    scale: Callable[[float], float],
    bar: str = "",
) -> list[Measurement]:
    """Measure each of `ours`, and compare it with each of `theirs`.

    None in `theirs` marks a product that is not installed. `scale` converts the seconds of a run to
    `unit`.
    """
    present = {peer: prepare for peer, prepare in theirs.items() if prepare is not None}
    taken = {
        name: [scale(each) for each in samples]
        for name, samples in run_interleaved({**ours, **present}).items()
    }
    measurements = []
    for what in ours:
        beside = [
            Comparison.of(peer, taken[what], taken[peer]) if peer in present else Comparison(peer)
            for peer in theirs
        ]
        measurements.append(Measurement.of(topic, what, taken[what], unit, beside, bar))
    return measurements


def row(
    what: str, unit: str, bar: str, ours: Sequence[float], theirs: Mapping[str, Sequence[float]]
) -> Measurement:
    """Build a comparison with other products. A product without samples is not installed."""
    beside = [
        Comparison.of(peer, ours, samples) if samples else Comparison(peer)
        for peer, samples in theirs.items()
    ]
    return Measurement.of("peers", what, ours, unit, beside, bar)
