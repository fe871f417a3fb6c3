"""`coterie sim sweep`: plays many random plans in many processes, until one breaks an invariant.

Exit codes: 0 when every invariant held, 1 when one was broken (with `--keep-going` after the last
seed), 2 for invalid arguments, 3 when no Dask cluster answers. Ctrl-C stops the sweep and prints
the results so far; the exit code is then 130 unless an invariant was broken.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import sys
from collections import Counter
from contextlib import closing
from math import inf
from pathlib import Path
from textwrap import fill
from time import perf_counter
from typing import Any, TextIO

from coterie.sim.cli.run import REFRESH_SECONDS, say
from coterie.sim.errors import SimError
from coterie.sim.invariants.catalog import WORDS
from coterie.sim.plans.plan import VERSION
from coterie.sim.search.coverage import missing
from coterie.sim.search.sweep import (
    Row,
    Rows,
    UnreachableError,
    WorkersLostError,
    batches,
    here,
    there,
)

PROGRESS_SECONDS = 30.0
"""Real seconds between two lines of progress when the output is not a terminal."""

SEEDS_MAX = 100_000_000
"""Limit on the seeds of a sweep: more than any can play; their list fits into memory."""

BEGINS = b'{"version": '
"""The first bytes of each line in a file."""

REPLAY = "coterie sim replay --seed"


def add(verbs: Any) -> None:
    """Add the verb."""
    parser = verbs.add_parser("sweep", help="play many random plans until one breaks something")
    parser.add_argument("--seeds", required=True, metavar="A:B", help="the seeds from A to B - 1")
    text = "processes (default: one per core)"
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help=text)
    text = "write the result of each seed, as JSON lines"
    parser.add_argument("--out", metavar="FILE", help=text)
    text = "skip the seeds that are in FILE, and append the rest"
    parser.add_argument("--resume", action="store_true", help=text)
    parser.add_argument("--keep-going", action="store_true", help="do not stop at a violation")
    text = "stop after this time, when the next batch of seeds ends"
    parser.add_argument("--wall-seconds", type=float, default=inf, metavar="N", help=text)
    text = "use the workers of this Dask cluster, or of a `local` one"
    parser.add_argument("--dask", metavar="ADDRESS", help=text)
    parser.add_argument("-o", dest="output", default="table", choices=["table", "json"])
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """Play the plans, and report violations."""
    try:
        seeds, sweep = asked(args), Sweep(args.keep_going, args.wall_seconds)
        if args.out and args.resume:
            sweep.resume(Path(args.out))
        rest = [seed for seed in seeds if seed not in sweep.known]
        work = batches(rest, args.jobs)
        with opened(args) as out:
            if args.dask is not None:
                source = there(work, args.dask, args.jobs, go_on=args.keep_going)
            else:
                source = here(work, args.jobs, go_on=args.keep_going)
            sweep.follow(source, out, len(rest), tty=sys.stderr.isatty())
    except UnreachableError as error:
        print(f"coterie: {error}; try: its scheduler's address, tcp://HOST:8786", file=sys.stderr)
        return 3
    except ModuleNotFoundError as error:
        if error.name is None or error.name.partition(".")[0] not in {"dask", "distributed"}:
            raise
        print("coterie: --dask needs an extra; try: pip install 'coterie[dask]'", file=sys.stderr)
        return 2
    except SimError as error:
        print(f"coterie: {error}; try: coterie sim sweep --help", file=sys.stderr)
        return 1 if isinstance(error, WorkersLostError) else 2
    if args.output == "json":
        print(json.dumps(sweep.result()))
    else:
        show_text(sweep)
    if sweep.interrupted and not sweep.failures:
        return 130
    return 1 if sweep.failures else 0


def asked(args: argparse.Namespace) -> range:
    """The seeds; `SimError` for invalid arguments."""
    match = re.fullmatch(r"(-?\d+):(-?\d+)", args.seeds)
    if match is None:
        raise SimError(f"--seeds is A:B, for the seeds from A to B - 1, not {args.seeds!r}")
    seeds = range(int(match[1]), int(match[2]))
    if not seeds:
        raise SimError(f"--seeds {args.seeds}: the range is empty")
    if seeds[-1] - seeds[0] >= SEEDS_MAX:
        raise SimError(f"--seeds {args.seeds}: more than {SEEDS_MAX:,} seeds")
    if args.jobs < 1:
        raise SimError(f"--jobs is a number of processes, 1 or more, not {args.jobs}")
    if not args.wall_seconds > 0:
        raise SimError(f"--wall-seconds must be above 0, not {args.wall_seconds:g}")
    if args.resume and not args.out:
        raise SimError("--resume continues a file: name it with --out")
    return seeds


def opened(args: argparse.Namespace) -> TextIO:
    """Open the file for the results; the null device when none was named."""
    name = args.out or os.devnull
    try:
        return Path(name).open("a" if args.resume else "w", encoding="utf-8")
    except OSError as error:
        raise SimError(f"{name}: cannot be written ({error.strerror or error})") from None


class Sweep:
    """The results so far."""

    def __init__(self, go_on: bool, wall_max: float = inf) -> None:
        self.go_on = go_on
        self.wall_max = wall_max
        self.known: set[int] = set()
        """The seeds that have a result."""
        self.failures: list[Row] = []
        self.marks: Counter[str] = Counter()
        self.checks: Counter[str] = Counter()
        """How often each invariant was checked."""
        self.exemptions: Counter[str] = Counter()
        """How often each exception in the guarantees applied."""
        self.interrupted = False
        self.wall = 0.0
        """Real seconds, without those of earlier sweeps in a resumed file."""
        self.virtual = 0.0
        self._messages = 0
        self._played = 0  # without the seeds in a resumed file

    def resume(self, path: Path) -> None:
        """Read the results in a file; `SimError` if a sweep did not write it."""
        if not path.exists():
            return
        try:
            data = path.read_bytes()
        except OSError as error:
            raise SimError(f"{path}: cannot be read ({error.strerror or error})") from None
        *lines, last = data.split(b"\n")
        half = is_half(last)
        for number, line in enumerate([*lines, last] if last and not half else lines, 1):
            try:
                row = json.loads(line)
                version, _, _ = row["version"], row["seed"] + 0, row["verdict"]
            except (ValueError, KeyError, TypeError):
                raise SimError(f"{path}: line {number} is not from a sweep") from None
            if version != VERSION:
                raise SimError(f"{path}: line {number} is of version {version}, this is {VERSION}")
            self.count(row)
        if half:
            os.truncate(path, len(data) - len(last))
        elif last:
            with path.open("ab") as file:
                file.write(b"\n")

    def count(self, row: Row) -> None:
        """Add the result of a seed."""
        self.known.add(row["seed"])
        self.marks.update(row.get("marks", {}))
        self.checks.update(row.get("checks", {}))
        self.exemptions.update(row.get("exemptions", {}))
        self.virtual += row.get("virtual_seconds", 0.0)
        self._messages += row.get("messages", 0)
        if row["verdict"] != "held":
            self.failures.append(row)

    def follow(self, source: Rows, out: TextIO, total: int, *, tty: bool) -> None:
        """Collect results until all have come, one failed, or the time is up."""
        began = shown = perf_counter()
        write = say if tty else lambda text: print(text, file=sys.stderr)
        try:
            with closing(source):
                for rows in source:
                    for row in rows:
                        self.count(row)
                        self._played += 1
                        out.write(json.dumps(row) + "\n")
                    out.flush()
                    enough = perf_counter() - began > self.wall_max
                    if enough or (self.failures and not self.go_on):
                        break
                    if perf_counter() - shown > (REFRESH_SECONDS if tty else PROGRESS_SECONDS):
                        shown = perf_counter()
                        write(self.progress(total, shown - began))
        except KeyboardInterrupt:
            self.interrupted = True
        finally:
            self.wall = perf_counter() - began
            if tty:
                write("")

    def progress(self, total: int, wall: float) -> str:
        """A line of progress: seeds done, speed, violations, and the time left."""
        rate = self._played / wall
        left = (total - self._played) / rate if rate else 0.0
        found = f"{len(self.failures)} violated" if self.failures else "none violated"
        return (
            f"{self._played:,} of {total:,} seeds, {rate:.1f} a second, {found}, {left:.0f} s left"
        )

    def result(self) -> dict[str, Any]:
        """The summary, as JSON data."""
        return {
            "seeds": len(self.known),
            "failures": sorted(self.failures, key=lambda row: int(row["seed"])),
            "marks": dict(sorted(self.marks.items())),
            "never": missing(self.marks),
            "checks": {name: self.checks[name] for name in sorted(WORDS)},
            "exemptions": dict(sorted(self.exemptions.items())),
            "messages": self._messages,
            "virtual_seconds": round(self.virtual, 3),
            "wall_seconds": round(self.wall, 3),
            "seeds_per_second": round(self._played / self.wall, 1) if self.wall else 0.0,
            "interrupted": self.interrupted,
        }


def is_half(line: bytes) -> bool:
    """Whether this is the beginning of a result: a killed sweep can leave an incomplete line."""
    try:
        json.loads(line)
    except ValueError:
        return line[: len(BEGINS)] == BEGINS[: len(line)]
    return False


def failure(row: Row) -> str:
    """A violation in one line: the invariant, node, time and details, and how to replay it."""
    where = f" at {row['node']}, {row['time']:.3f} s" if "node" in row else ""
    seen = f"{row['words']}; seen: {row['detail']}"
    return f"{row['invariant']} is broken{where}: {seen}; replay: {REPLAY} {row['seed']}"


def show_text(sweep: Sweep) -> None:
    """Print a line for each failure, a summary, the checks, the exemptions and the marks."""
    result = sweep.result()
    for row in result["failures"]:
        print(failure(row))
    ended = ", interrupted" if sweep.interrupted else ""
    print(
        f"{result['seeds']:,} seeds, {len(result['failures'])} failed{ended}: "
        f"{result['virtual_seconds'] / 3600:,.1f} virtual hours, {result['messages']:,} datagrams "
        f"in {result['wall_seconds']:,.1f} s, {result['seeds_per_second']:,.1f} seeds a second"
    )
    counts = {
        key: [f"{name} {count:,}" for name, count in result[key].items() if count]
        for key in ("checks", "exemptions", "marks")
    }
    for words, names in (
        ("checked", counts["checks"]),
        ("never checked", [name for name, count in result["checks"].items() if not count]),
        ("exempted", counts["exemptions"]),
        ("met", counts["marks"]),
        ("never met", result["never"]),
    ):
        if names:
            print(fill(f"{words}: {', '.join(names)}", width=100, subsequent_indent="  "))
