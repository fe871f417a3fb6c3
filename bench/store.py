"""Measures the cost of a node's store after long use, with many entries, and under load.

A node must run for years, so its cost should depend on the data currently stored, not on the write
history. The small sizes give the order of magnitude in about two minutes. `--full` uses the sizes
that the targets refer to.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from coterie.bench.measure import Measurement, Progress
from coterie.bench.store_growth import (
    KEYS,
    MISSING,
    GrowthMeasurement,
    boots,
    changes,
    draw,
    replace,
    rewrite,
)
from coterie.bench.store_speed import entries, few_differ, idle, one_differs, visible, writes

Case = Callable[[int, Progress], Iterator[Measurement]]
"""A benchmark case. The first argument is its size."""

CASES: dict[str, tuple[int, int, Case]] = {
    "changes": (
        50_000,
        10_000_000,
        partial(changes, change=rewrite, what=f"the same {KEYS:,} keys"),
    ),
    "sessions": (20_000, 1_000_000, partial(changes, change=replace, what="new elements")),
    "boots with disks": (100, 10_000, partial(boots, disks=True)),
    "boots without disks": (100, 10_000, partial(boots, disks=False)),
    "entries": (50_000, 1_000_000, entries),
    "few differ": (10_000, 100_000, few_differ),
    "one differs": (10_000, 1_000_000, one_differs),
    "visible": (100, 1_000, visible),
    "writes": (20_000, 200_000, writes),
    "idle": (600, 3_600, idle),
}
"""The cases by name, each with its small size and its full size."""


def measure(
    progress: Progress, *, full: bool = False, only: str = "", plots: Path | None = None
) -> Iterator[Measurement]:
    """Run the cases whose name contains `only`, and write their plots to `plots`."""
    chosen = {name: case for name, case in CASES.items() if only in name}
    if not chosen:
        progress(f"no case matches {only!r}; available cases: {', '.join(CASES)}")
    curves = []
    for small, large, case in chosen.values():
        for measurement in case(large if full else small, progress):
            if isinstance(measurement, GrowthMeasurement):
                curves.append(measurement)
            yield measurement
    if plots is not None and curves:
        plots.mkdir(parents=True, exist_ok=True)
        try:
            progress(f"wrote {draw(curves, plots)}")
        except ModuleNotFoundError:
            progress(MISSING)
