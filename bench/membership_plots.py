"""Plots the membership benchmark as SVG files. The same samples always produce the same bytes.

matplotlib is imported only when a plot is drawn.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib import import_module
from itertools import cycle
from pathlib import Path
from typing import Any

from coterie.bench.membership_metrics import Samples, failed_fraction

Pooled = Mapping[str, Mapping[str, Samples]]
"""The samples of all seeds, by case and configuration."""

NO_MATPLOTLIB = "cannot draw plots: matplotlib is not installed (pip install matplotlib)"

CRASH_CASES = ("process crash", "host failure")
PAUSE_TOLERANCE = "pause tolerance"

LINE_STYLES = tuple(
    zip(
        # This palette is safe for color-blind readers.
        "#0072b2 #d55e00 #009e73 #aa4499 #e69f00 #56b4e9 #000000".split(),
        ("-", "--", "-.", (0, (1, 1)), (0, (5, 1)), (0, (3, 1, 1, 1)), ":"),
        "osD^vPX",
        strict=True,
    )
)
"""Color, line style and marker for each configuration, reused cyclically."""

STYLE = {
    "font.size": 10,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.titlesize": 11,
    "axes.titlelocation": "left",
    "axes.grid": True,
    "grid.color": "#dddddd",
    "axes.axisbelow": True,
    "svg.hashsalt": "coterie",
    # Keep text as text instead of converting it to paths.
    "svg.fonttype": "none",
}


def draw(pooled: Pooled, directory: Path) -> Iterator[Path]:
    """Draw every plot whose cases were run. Raises `ModuleNotFoundError` without matplotlib."""
    matplotlib = import_module("matplotlib")
    figures = import_module("matplotlib.figure")
    curves: tuple[tuple[str, tuple[str, ...], Callable[[Any, Pooled], None]], ...] = (
        ("detection", CRASH_CASES, detection),
        ("pauses", (PAUSE_TOLERANCE,), pauses),
    )
    for name, cases, plot in curves:
        if not all(case in pooled for case in cases):
            continue
        with matplotlib.rc_context(STYLE):
            figure = figures.Figure(layout="constrained")
            plot(figure, pooled)
            path = directory / f"{name}.svg"
            figure.savefig(path, metadata={"Date": None})
        yield path


def detection(figure: Any, pooled: Pooled) -> None:
    """Plot the fraction of crashes detected by at least one member over time."""
    figure.set_size_inches(10, 4)
    panel = figure.subplots()
    curves = {
        f"{name}: {case}": samples["first"]
        for case in reversed(CRASH_CASES)
        for name, samples in pooled[case].items()
    }
    for (label, samples), (color, line, _) in zip(curves.items(), cycle(LINE_STYLES)):
        times, fractions = zip((0.0, 0.0), *distribution_points(samples), strict=True)
        panel.step(times, fractions, where="post", label=label, color=color, ls=line, lw=2)
    panel.set_xlabel("seconds from crash to first detection")
    panel.set_ylabel("fraction of crashes detected")
    panel.set_xlim(0, None)
    panel.set_ylim(0, 1.02)
    add_legend(figure, panel)


def distribution_points(times: Sequence[float], max_points: int = 100) -> list[tuple[float, float]]:
    """Return the points of the cumulative distribution of `times`.

    At most `max_points` evenly spaced points are returned, and the last point is always included.
    """
    ordered = sorted(times)
    point_count = min(len(times), max_points)
    counts = [len(times) * (rank + 1) // point_count for rank in range(point_count)]
    return [(ordered[count - 1], count / len(times)) for count in counts]


def pauses(figure: Any, pooled: Pooled) -> None:
    """Plot the probability that a paused member is declared failed, by pause length."""
    figure.set_size_inches(6, 4)
    panel = figure.subplots()
    for (name, samples), (color, line, marker) in zip(
        pooled[PAUSE_TOLERANCE].items(), cycle(LINE_STYLES)
    ):
        fractions = failed_fraction(samples)
        style = {"color": color, "ls": line, "lw": 2, "marker": marker, "ms": 5}
        panel.plot(fractions.keys(), fractions.values(), label=name, clip_on=False, **style)
    panel.set_xlabel("pause duration (s)")
    panel.set_ylabel("probability of being declared failed")
    panel.set_xlim(0, None)
    panel.set_ylim(0, 1.02)
    add_legend(figure, panel)


def add_legend(figure: Any, panel: Any) -> None:
    """Draw the legend above the panel."""
    handles, names = panel.get_legend_handles_labels()
    names = [name.replace("ours", "coterie") for name in names]
    figure.legend(handles, names, loc="outside upper center", ncols=4, frameon=False)
