"""The `coterie bench [TOPIC] [-o json]` subcommand. Results never affect the exit status."""

from __future__ import annotations

import argparse
import json
import math
import os
import platform
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING

from coterie.bench import against
from coterie.bench.measure import UNFINISHED, Comparison, Measurement, Progress

if TYPE_CHECKING:
    # The type that `add_subparsers` returns.
    Subparsers = argparse._SubParsersAction[argparse.ArgumentParser]

TOPICS = {
    "crdt": "speed and size of CRDTs, compared with other libraries",
    "channel": "cost of encryption between members; use with --against to compare releases",
    "node": "throughput and CPU cost of encrypted datagrams on a real node over loopback",
    "sim": "speed of the simulator with 10, 100 and 1,000 members, relative to real time",
    "membership": "detection times, false suspicions and traffic of a simulated cluster",
    "cluster": "real agents: latency of crash detection, leaves and events; cold starts; pauses",
    "network": "real agents on slow and long links, compared with TCP (mostly needs root)",
    "store": "cost of a node's store after long use, with many entries, and under load",
    "embed": "embedded nodes: calls from threads and asyncio, startup, CPU-bound applications",
    "apps": "rate limits, caches, sessions, key ownership and leader election",
    "http": "an agent's HTTP API: reads, writes, watchers, scrapes",
    "discovery": "services: checks, DNS and health queries, instances on many agents",
    "idle": "CPU time, wake-ups and memory of an idle agent",
    "peers": "comparison with Serf, kinship, Redis, Consul, etcd, pycrdt and loro, if installed",
    "sharded": "sharded maps across eight processes, compared with Redis",
}

OPTIONS = {
    "membership": ("full", "only", "jobs", "plots"),
    "cluster": ("full", "only"),
    "network": ("full", "only", "scale", "against"),
    "store": ("full", "only", "plots"),
    "peers": ("full", "against"),
    "sharded": ("full",),
}
"""The command-line options that each topic accepts."""

MAX_SCALE = 10


def add(subparsers: Subparsers) -> None:
    """Register the subcommand. Called through the `coterie.verbs` entry-point group."""
    listed = "\n".join(f"  {topic:10} {what}" for topic, what in TOPICS.items())
    parser = subparsers.add_parser(
        "bench",
        help="run benchmarks on this host",
        description="Run one benchmark topic, or all topics, on this host:\n\n" + listed,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("topic", nargs="?", default="all", choices=["all", *TOPICS])
    parser.add_argument("-o", dest="output", default="table", choices=["table", "json"])
    text = "compare with the coterie release installed in PYTHON, using interleaved runs"
    parser.add_argument("--against", default="", metavar="PYTHON", help=text)
    trials = parser.add_argument_group("membership, cluster, network and store")
    trials.add_argument("--full", action="store_true", help="run all trials and sizes")
    text = "run only the cases whose name contains TEXT"
    trials.add_argument("--only", default="", metavar="TEXT", help=text)
    curves = parser.add_argument_group("membership and store")
    text = "write plots and raw membership samples to DIR"
    curves.add_argument("--plots", type=Path, metavar="DIR", help=text)
    campaign = parser.add_argument_group("membership")
    campaign.add_argument(
        "--jobs", type=int, default=0, help="worker processes (default: one per core)"
    )
    network = parser.add_argument_group("network")
    text = "multiply data sizes by FACTOR, such as 0.1 for a quick run (default: 1)"
    network.add_argument("--scale", type=parse_scale, default=1.0, metavar="FACTOR", help=text)
    parser.set_defaults(run=run)


def parse_scale(text: str) -> float:
    try:
        scale = float(text)
    except ValueError:
        scale = math.nan
    if not 0 < scale <= MAX_SCALE:
        expected = f"a number above 0 and at most {MAX_SCALE}"
        raise argparse.ArgumentTypeError(f"invalid factor {text!r}: expected {expected}")
    return scale


def run(args: argparse.Namespace) -> int:
    """Run the selected topics in order, printing progress to stderr and results to stdout."""
    topics = list(TOPICS) if args.topic == "all" else [args.topic]

    def progress(text: str) -> None:
        print(text, file=sys.stderr, flush=True)

    options = {
        topic: {name: getattr(args, name) for name in names} for topic, names in OPTIONS.items()
    }
    measurements: list[Measurement] = []
    for topic in topics:
        # The "network" topic runs the other release's agents itself, so that release does not need
        # to have the topic. The "peers" topic does its own comparison when it is run alone.
        if args.against and topic != "network" and args.topic != "peers":
            measurements += against.compare_releases([topic], args.against, progress)
        else:
            measurements += measure([topic], progress, options)
    if args.output == "json":
        figures = [asdict(each, dict_factory=json_object) for each in measurements]
        print(json.dumps({"machine": machine(), "figures": figures}))
    elif measurements:
        show(measurements)
    return 0


def json_object(fields: Sequence[tuple[str, object]]) -> dict[str, object]:
    """Return `fields` as a dict with None for `UNFINISHED`, because JSON has no infinity."""
    return {name: None if value == UNFINISHED else value for name, value in fields}


def measure(
    topics: Sequence[str], progress: Progress, options: Mapping[str, Mapping[str, object]]
) -> Iterator[Measurement]:
    """Import the module of each topic when it is needed, and yield its measurements."""
    for topic in topics:
        module = import_module(f"coterie.bench.{topic}")
        measured: Callable[..., Iterator[Measurement]] = module.measure

        def topic_progress(text: str, topic: str = topic) -> None:
            progress(f"{topic}: {text}")

        yield from measured(topic_progress, **options.get(topic, {}))


def machine() -> dict[str, object]:
    return {
        "python": platform.python_version(),
        "system": f"{platform.system()} {platform.machine()}",
        "cores": len(os.sched_getaffinity(0)) if sys.platform == "linux" else os.cpu_count(),
    }


HEADINGS = ("topic", "what", "median", "lowest", "highest", "unit")
NUMERIC_COLUMNS = range(2, 5)
"""Indexes of the numeric columns, which are right-aligned."""


def show(measurements: Sequence[Measurement]) -> None:
    """Print the results, using rich if it is installed and stdout is a terminal."""
    rows = table(measurements)
    if sys.stdout.isatty() and find_spec("rich"):
        draw(rows)
    else:
        print(aligned(rows))


def table(measurements: Sequence[Measurement]) -> list[list[str]]:
    """Return a heading row and one row per measurement, omitting empty columns."""
    rows = [[*HEADINGS, "beside", "bar"]]
    for f in measurements:
        numbers = [rounded(number) for number in (f.value, f.low, f.high)]
        rows.append(
            [f.topic, f.what, *numbers, f.unit, "; ".join(map(format_comparison, f.beside)), f.bar]
        )
    columns = [column for column in zip(*rows, strict=True) if any(column[1:])]
    return [list(row) for row in zip(*columns, strict=True)]


def format_comparison(beside: Comparison) -> str:
    """Format another product's result together with the ratio of coterie's result to it."""
    if beside.value is None:
        return f"{beside.peer} not installed"
    if beside.ratio is None or beside.ratio == UNFINISHED:
        return f"{beside.peer} {rounded(beside.value)}"
    return f"{beside.peer} {rounded(beside.value)} ({rounded(beside.ratio)}×)"


def draw(rows: Sequence[Sequence[str]]) -> None:
    """Print the table with rich, wrapped to the width of the terminal."""
    from rich.console import Console
    from rich.table import Table

    drawn = Table()
    headings, *others = rows
    for column, heading in enumerate(headings):
        drawn.add_column(heading, justify="right" if column in NUMERIC_COLUMNS else "left")
    for row in others:
        drawn.add_row(*row)
    Console().print(drawn)


def aligned(rows: Sequence[Sequence[str]]) -> str:
    """Format the table as plain text with aligned columns."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = []
    for row in rows:
        cells = [
            cell.rjust(width) if column in NUMERIC_COLUMNS else cell.ljust(width)
            for column, (cell, width) in enumerate(zip(row, widths, strict=True))
        ]
        lines.append("  ".join(cells).rstrip())
    return "\n".join(lines)


def rounded(number: float) -> str:
    """Format `number` with three significant digits. Further digits would be noise."""
    if number == UNFINISHED:
        return "did not finish"
    if abs(number) < 100:
        return f"{number:.3g}"
    digits = len(str(int(abs(number)))) - 3
    return f"{round(number, -digits):,.0f}"
