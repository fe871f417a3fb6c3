"""Plots the membership benchmark as SVG files. The same samples always produce the same bytes.

matplotlib is imported only when a plot is drawn.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from importlib import import_module
from itertools import cycle
from pathlib import Path
from typing import Any

from coterie.bench.membership_metrics import (
    Samples,
    failed_fraction,
    longest_tolerated_pause,
    p50,
    p99,
)

Pooled = Mapping[str, Mapping[str, Samples]]
"""The samples of all seeds, by case and configuration."""

NO_MATPLOTLIB = "cannot draw plots: matplotlib is not installed (pip install matplotlib)"

CRASH_CASES = ("process crash", "host failure")
STARVATION = "CPU starvation"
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
        ("trade-off", (*CRASH_CASES, STARVATION, PAUSE_TOLERANCE), trade_off),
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
    figure.set_size_inches(9, 4)
    panels = figure.subplots(1, 2, sharex=True, sharey=True)
    for panel, case in zip(panels, CRASH_CASES, strict=True):
        for (name, samples), (color, line, _) in zip(pooled[case].items(), cycle(LINE_STYLES)):
            times, fractions = zip((0.0, 0.0), *distribution_points(samples["first"]), strict=True)
            panel.step(times, fractions, where="post", label=name, color=color, ls=line, lw=2)
        panel.axhline(0.99, color="#888888", lw=0.8)
        panel.annotate("99%", (1, 0.99), (3, 0), "axes fraction", "offset points", va="center")
        panel.set(title=case, xlabel="seconds from crash to first detection")
        panel.set_xlim(0, None)
        panel.set_ylim(0, 1.02)
    panels[0].set_ylabel("fraction of crashes detected")
    add_legend(figure, panels[0])


def distribution_points(times: Sequence[float], max_points: int = 100) -> list[tuple[float, float]]:
    """Return the points of the cumulative distribution of `times`.

    At most `max_points` evenly spaced points are returned, and the last point is always included.
    """
    ordered = sorted(times)
    point_count = min(len(times), max_points)
    counts = [len(times) * (rank + 1) // point_count for rank in range(point_count)]
    return [(ordered[count - 1], count / len(times)) for count in counts]


def trade_off(figure: Any, pooled: Pooled) -> None:
    """Plot detection time against false positives and against the longest tolerated pause."""
    figure.set_size_inches(9, 7)
    rows = figure.subplots(2, 2, sharex=True, sharey="col")
    for panels, case in zip(rows, CRASH_CASES, strict=True):
        for (name, samples), (color, _, marker) in zip(pooled[case].items(), cycle(LINE_STYLES)):
            times = [p50("first")(samples), p99("first")(samples)]
            heights = (
                sum(pooled[STARVATION][name]["false"]),
                longest_tolerated_pause(pooled[PAUSE_TOLERANCE][name]),
            )
            for panel, height in zip(panels, heights, strict=True):
                style = {"color": color, "marker": marker, "ms": 8, "clip_on": False}
                panel.plot(times, [height] * 2, color=color, lw=1.5)
                panel.plot(times[:1], [height], label=name, ls="", **style)
                panel.plot(times[1:], [height], mfc="white", ls="", **style)
        panels[0].set_ylabel(f"{case}\n\nhealthy members declared failed")
        panels[1].set_ylabel("longest tolerated pause (s)")
    worst = max(sum(samples["false"]) for samples in pooled[STARVATION].values())
    rows[0][0].set_title("some members starved of CPU")
    rows[0][1].set_title("one member paused")
    rows[0][0].set_yscale("symlog", linthresh=1)
    rows[0][0].set_ylim(-0.3, 3 * max(3, worst))
    rows[0][1].set_ylim(0, None)
    for panel in rows[1]:
        panel.set_xlim(0, None)
        panel.set_xlabel("seconds to the first detection:\nmedian (filled) and p99 (hollow)")
    add_legend(figure, rows[0][0])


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
    """Draw one legend above all panels."""
    handles, names = panel.get_legend_handles_labels()
    figure.legend(handles, names, loc="outside upper center", ncols=4, frameon=False)
