"""Measures whether the cost of the store stays flat over many changes and many restarts.

Changes are made by real members with data directories. Restarts are simulated, because ten thousand
real restarts would take hours, and messages, disk records and state loading are the same in the
simulator.
"""

from __future__ import annotations

import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from importlib import import_module
from itertools import cycle
from pathlib import Path
from random import Random
from statistics import median
from typing import Any

from coterie import Node
from coterie.bench.measure import Measurement, Progress
from coterie.bench.membership_plots import LINE_STYLES, MISSING, STYLE
from coterie.bench.store_members import SYNC_TIMEOUT_SECONDS, Members, message_bytes
from coterie.sim import Simulation

MEMBERS = 5
KEYS = 1_000
CHANGES_PER_WRITER = 10_000
"""Number of changes that a member makes before the next member takes over."""
SAMPLE_POINTS = 10
"""Number of sampling points after the initial sample."""


@dataclass(frozen=True, slots=True, kw_only=True)
class GrowthMeasurement(Measurement):
    """A measurement together with its intermediate values."""

    quantity: str
    series: str
    """Distinguishes several curves of the same quantity."""
    against: str
    """The label of the x axis, such as "changes" or "boots"."""
    points: tuple[tuple[int, float], ...]
    """The `(x, value)` points of the curve."""


@dataclass(frozen=True, slots=True)
class Curves:
    """Collects the points of several curves."""

    progress: Progress
    against: str
    where: str = ""
    points: dict[str, list[tuple[int, float]]] = field(default_factory=dict)
    """The points for each quantity."""

    def add(self, number: int, **quantities: float) -> None:
        """Record the values of `quantities` at x position `number`."""
        values = ", ".join(f"{quantity} {value:.1f}" for quantity, value in quantities.items())
        self.progress(f"{number:,} {self.against}{self.where}: {values}")
        for quantity, value in quantities.items():
            self.points.setdefault(quantity, []).append((number, value))

    def figures(self, units: Mapping[str, tuple[str, str, str]]) -> Iterator[GrowthMeasurement]:
        """Yield the final value and the range of each quantity.

        `units` maps each quantity to its label, unit and target.
        """
        for name, (quantity, unit, bar) in units.items():
            points = self.points[name]
            values = [value for _, value in points]
            yield GrowthMeasurement(
                topic="store",
                what=f"{quantity}, after {points[-1][0]:,} {self.against}{self.where}",
                value=values[-1],
                unit=unit,
                low=min(values),
                high=max(values),
                bar=bar,
                quantity=quantity,
                series=self.where.strip(),
                against=self.against,
                points=tuple(points),
            )


# Changes.

Change = Callable[[Node, int, int], Awaitable[None]]
"""Called as `change(node, number, before)` to make `number` changes after `before` earlier ones."""


def changes(number: int, progress: Progress, *, change: Change, what: str) -> Iterator[Measurement]:
    """Measure growth while five members take turns writing and one restarts periodically."""
    curves, wanted, done = Curves(progress, "changes", f" of {what}"), "", 0
    with (
        tempfile.TemporaryDirectory(prefix="coterie-") as directory,
        Members(MEMBERS, Path(directory)) as cluster,
    ):
        *stay, _ = cluster.running
        before = [(member.memory, member.disk) for member in stay]
        for look in range(SAMPLE_POINTS + 1):
            while done < number * look // SAMPLE_POINTS:
                writer = cluster.running[done // CHANGES_PER_WRITER % MEMBERS]
                writer.call(change, CHANGES_PER_WRITER, done)
                done += CHANGES_PER_WRITER
            message = stay[0].call(message_bytes, "changed")
            wanted = cluster.settle()
            memory = max(m.memory - then for m, (then, _) in zip(stay, before, strict=True))
            disk = max(m.disk - then for m, (_, then) in zip(stay, before, strict=True))
            start = 1e3 * cluster.restart().catch_up(wanted)
            curves.add(done, memory=memory, disk=disk, message=message, start=start)
        progress("adding a member")
        took = cluster.add("new", disk=False).catch_up(wanted)
    yield from curves.figures(
        {
            "memory": ("memory growth", "MiB", "≤ 10"),
            "disk": ("disk growth", "MiB", "≤ 10"),
            "message": ("a datagram with one put", "bytes", ""),
            "start": ("catch-up after a restart", "ms", ""),
        }
    )
    after = f"after {done:,} changes of {what}"
    yield Measurement.of("store", f"initial sync, {after}", [took], "s", bar="≤ 1")


async def rewrite(node: Node, number: int, before: int) -> None:
    """Overwrite or delete a fixed set of keys `number` times, and wait for full replication."""
    values, random = node.map("changed"), Random(before)
    for done in range(number):
        key = f"user/{done % KEYS:04}"
        if random.random() < 0.5 and key in values:
            del values[key]
        else:
            values[key] = done
    await node.sync(acks="all", timeout=SYNC_TIMEOUT_SECONDS)


async def replace(node: Node, number: int, before: int) -> None:
    """Add unique elements while removing the oldest, and wait for full replication."""
    elements = node.set("sessions")
    for at in range(before // 2, (before + number) // 2):
        elements.add(f"session/{at:08}")
        elements.discard(f"session/{at - KEYS:08}")
    await node.sync(acks="all", timeout=SYNC_TIMEOUT_SECONDS)


# Restarts.


def boots(number: int, progress: Progress, *, disks: bool) -> Iterator[Measurement]:
    """Measure growth while members crash and restart in turn, writing after each restart."""
    curves = Curves(progress, "restarts", " with disks" if disks else " without disks")
    sim = Simulation(nodes=MEMBERS)
    sim.run_until(Simulation.converged, timeout=60)
    done = 0
    for look in range(SAMPLE_POINTS + 1):
        starts = []
        while done < number * look // SAMPLE_POINTS:
            starts.append(1e3 * boot(sim, done, disks=disks))
            done += 1
        sim.run(10.0)
        sim.run_until(Simulation.converged, timeout=60)
        assert sim["n0"].counter("boots").value == done, "restarts were not counted"
        counter, other = (len(sim["n0"].counter(name).to_bytes()) for name in ("boots", "none"))
        records = sim["n0"].snapshot().records.items()
        curves.add(
            done,
            # Subtract the causal context, which both counters include.
            counter=counter - other,
            disk=sum(len(key) + len(value) for key, value in records) / 1024,
            message=simulated_message(sim),
            **({"start": median(starts)} if starts else {}),
        )
    yield from curves.figures(
        {
            "counter": ("parts of a counter that every process changed", "bytes", "≤ 300"),
            "disk": ("records on disk", "KiB", ""),
            "message": ("a datagram with one put", "bytes", "≤ 300"),
            "start": ("CPU time of all members for a restart", "ms", ""),
        }
    )


def boot(sim: Simulation, number: int, *, disks: bool) -> float:
    """Crash and restart a member, and return the CPU seconds used by all members."""
    node = sim.nodes[number % MEMBERS]
    node.crash()
    sim.run(0.5)
    began = time.thread_time()
    node.restart(lose_disk=not disks)
    sim.run(2.0)
    took = time.thread_time() - began
    node.counter("boots").increment()
    node.map("last")["boot"] = number
    sim.run(0.5)
    return took


def simulated_message(sim: Simulation) -> float:
    """Return the size of a datagram that replicates one put."""
    node = sim["n0"]
    before = node.statistics()
    node.map("last")["boot"] = -1
    sim.run(0.0001)
    after = node.statistics()
    sent = after.datagrams_sent - before.datagrams_sent
    return (after.bytes_sent - before.bytes_sent) / max(1, sent)


__all__ = ["MISSING", "draw"]


def draw(curves: Sequence[GrowthMeasurement], directory: Path) -> Path:
    """Plot one panel per quantity, with one column for changes and one for restarts.

    Raises:
        ModuleNotFoundError: matplotlib is not installed.
    """
    matplotlib, figures = import_module("matplotlib"), import_module("matplotlib.figure")
    columns: dict[str, dict[str, list[GrowthMeasurement]]] = {}
    for curve in curves:
        columns.setdefault(curve.against, {}).setdefault(curve.quantity, []).append(curve)
    path = directory / "growth.svg"
    with matplotlib.rc_context(STYLE):
        rows = max(map(len, columns.values()))
        figure = figures.Figure(layout="constrained", figsize=(9, 2 * rows))
        panels = figure.subplots(rows, len(columns), sharex="col", squeeze=False)
        for column, (against, quantities) in zip(panels.T, columns.items(), strict=True):
            for panel, (quantity, shown) in zip(column, quantities.items(), strict=True):
                plot(panel, shown)
                panel.set_title(f"{quantity}, {shown[0].unit}")
            column[-1].set_xlabel(against)
        figure.savefig(path, metadata={"Date": None})
    return path


def plot(panel: Any, curves: Sequence[GrowthMeasurement]) -> None:
    """Plot the curves of one quantity. The y axis includes 0, so that flat curves look flat."""
    for curve, (colour, line, marker) in zip(curves, cycle(LINE_STYLES)):
        look = {"color": colour, "ls": line, "lw": 2, "marker": marker, "ms": 5}
        panel.plot(*zip(*curve.points, strict=True), label=curve.series, **look)
    panel.set_ylim(min(0, *(curve.low for curve in curves)), 1.5 * max(c.high for c in curves))
    panel.xaxis.set_major_formatter("{x:,.0f}")
    if len(curves) > 1:
        panel.legend(frameon=False, ncols=2, loc="upper left")
