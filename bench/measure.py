"""Timing helpers. Each measurement is the median of several runs, reported with its range.

Runs of other libraries are interleaved with coterie's in the same process, because the speed of a
shared host varies and both must be measured under the same conditions.
"""

import gc
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from statistics import median
from time import perf_counter
from typing import Any

Progress = Callable[[str], None]
"""Callback that receives a progress message."""

Run = Callable[[], object]
"""The operation that is timed."""

Prepare = Callable[[], Run]
"""Prepares one run, outside the measured time."""

RUNS = 7

UNFINISHED = math.inf
"""The sample of a run that did not finish. It sorts last, and is null in the JSON output."""

JSON_NAMES = {
    "label": "what",
    "comparisons": "beside",
    "target": "bar",
    "product": "peer",
    "metric": "figure",
    "x_label": "against",
}
"""The fields that have another name in the JSON output, which `--against` also reads."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """The same measurement for another product. The numbers are None if it is not installed."""

    product: str
    value: float | None = None
    low: float | None = None
    high: float | None = None
    ratio: float | None = None
    """The median of the per-round ratios of coterie's sample to the other product's sample.

    Rounds in which the other sample is zero or `UNFINISHED` have no ratio.
    """

    @classmethod
    def between(cls, product: str, own: Sequence[float], other: Sequence[float]) -> Comparison:
        """Compare coterie's samples with those of `product`, which has none if not installed."""
        if not other:
            return cls(product)
        ratios = [a / b for a, b in zip(own, other, strict=True) if b not in (0, UNFINISHED)]
        ratio = median(ratios) if ratios else None
        return cls(product, median(other), min(other), max(other), ratio)


@dataclass(frozen=True, slots=True)
class Measurement:
    """One measured quantity: the median `value` of the runs, and their range `low` to `high`."""

    topic: str
    label: str
    """`--against` matches measurements across releases by label, so a label should not change."""
    value: float
    unit: str
    low: float
    high: float
    comparisons: tuple[Comparison, ...] = ()
    target: str = ""
    """The desired value. It is only displayed, never enforced."""

    def to_json(self) -> dict[str, Any]:
        return asdict(self, dict_factory=_json_object)


def _json_object(fields: Iterable[tuple[str, object]]) -> dict[str, object]:
    return {
        JSON_NAMES.get(name, name): None if value == UNFINISHED else value for name, value in fields
    }


def summarize(
    topic: str,
    label: str,
    samples: Sequence[float],
    unit: str,
    target: str = "",
    others: Mapping[str, Sequence[float]] = {},
) -> Measurement:
    """Summarize `samples`, and compare them with the samples of each product in `others`."""
    comparisons = tuple(Comparison.between(name, samples, other) for name, other in others.items())
    low = min(samples)
    high = max(samples)
    return Measurement(topic, label, median(samples), unit, low, high, comparisons, target)


def rates(prepare: Callable[[], Callable[[int], object]], count: int) -> list[float]:
    """Return the calls per second of an operation, for each run.

    `prepare` is not timed. It returns the operation, which is called with each number in
    `range(count)`.
    """
    samples = []
    for _ in range(RUNS):
        operation = prepare()
        started_at = perf_counter()
        for number in range(count):
            operation(number)
        samples.append(count / (perf_counter() - started_at))
    return samples


def time_run(prepare: Prepare) -> float:
    """Run a garbage collection, then time one run."""
    run = prepare()
    gc.collect()
    started_at = perf_counter()
    # Hold on to the result, so that freeing it is not timed.
    result = run()
    elapsed = perf_counter() - started_at
    del result
    return elapsed


def run_interleaved(contestants: Mapping[str, Prepare]) -> dict[str, list[float]]:
    """Time `RUNS` interleaved runs of each contestant, in seconds."""
    samples: dict[str, list[float]] = {name: [] for name in contestants}
    for _ in range(RUNS):
        for name, prepare in contestants.items():
            samples[name].append(time_run(prepare))
    return samples


def compare(
    topic: str,
    runs: Mapping[str, Prepare],
    other_runs: Mapping[str, Prepare | None],
    unit: str,
    to_unit: Callable[[float], float],
    target: str = "",
) -> list[Measurement]:
    """Measure coterie's `runs`, by label, and compare each with `other_runs`, by product.

    None marks a product that is not installed. `to_unit` converts the seconds of a run to `unit`.
    """
    installed = {name: prepare for name, prepare in other_runs.items() if prepare is not None}
    durations = run_interleaved({**runs, **installed})
    samples = {name: list(map(to_unit, seconds)) for name, seconds in durations.items()}
    others = {product: samples.get(product, []) for product in other_runs}
    return [summarize(topic, label, samples[label], unit, target, others) for label in runs]
