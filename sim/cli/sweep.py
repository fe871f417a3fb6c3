"""`coterie sim sweep`: runs random plans, or one plan with many seeds, in parallel until one fails.

Exit codes: 0 if every invariant held, 1 on a violation (after the last seed with `--keep-going`) or
if a worker process died, 2 for invalid arguments, 3 if the Dask cluster is unreachable. Ctrl-C
stops the sweep and prints the results so far; the exit code is then 130 unless there was a
violation.
"""

import argparse
import json
import os
import re
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import closing
from hashlib import sha256
from math import inf
from pathlib import Path
from textwrap import fill
from time import perf_counter
from typing import Any, TextIO

from coterie.node.platform import quote_argument
from coterie.sim.cli.run import REFRESH_SECONDS, write_status
from coterie.sim.cli.sources import load_with_warnings
from coterie.sim.errors import SimError, format_violation
from coterie.sim.invariants.catalog import INVARIANT_DESCRIPTIONS
from coterie.sim.plans.plan import VERSION
from coterie.sim.plans.saved_plans import MAX_FILE_BYTES, SavedPlan
from coterie.sim.search.coverage import missing_marks
from coterie.sim.search.sweep import (
    Row,
    RowBatches,
    UnreachableError,
    WorkersLostError,
    run_locally,
    run_on_dask,
    split_into_batches,
)

PROGRESS_SECONDS = 30.0
"""Real seconds between two lines of progress when the output is not a terminal."""

MAX_SWEEP_SEEDS = 100_000_000
"""Maximum number of seeds: more than a sweep can run, but few enough to list in memory."""

ROW_PREFIX = b'{"version": '
"""The prefix of every line in a results file."""


def add(subparsers: Any) -> None:
    """Register the `sweep` subcommand."""
    parser = subparsers.add_parser("sweep", help="run random plans, or one plan, with many seeds")
    help_text = "a plan in TOML or JSON to run with each seed, instead of random plans"
    parser.add_argument("file", nargs="?", metavar="PLAN", help=help_text)
    parser.add_argument("--seeds", required=True, metavar="A:B", help="the seeds from A to B - 1")
    help_text = "processes (default: one per core)"
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help=help_text)
    help_text = "write the result of each seed, as JSON lines"
    parser.add_argument("--out", metavar="FILE", help=help_text)
    help_text = "skip the seeds that are in FILE, and append the rest"
    parser.add_argument("--resume", action="store_true", help=help_text)
    parser.add_argument("--keep-going", action="store_true", help="do not stop at a violation")
    help_text = "stop after this time, when the next batch of seeds ends"
    parser.add_argument("--wall-seconds", type=float, default=inf, metavar="N", help=help_text)
    help_text = "run on this Dask cluster (`local` starts one)"
    parser.add_argument("--dask", metavar="ADDRESS", help=help_text)
    parser.add_argument("-o", dest="output", default="table", choices=["table", "json"])
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """Run the sweep and report violations."""
    try:
        seeds = parse_seeds(args)
        saved = None if args.file is None else load_with_warnings(args.file)
        sweep = Sweep(args.keep_going, args.wall_seconds, args.file, saved)
        if args.out and args.resume:
            sweep.resume(Path(args.out))
        remaining = [seed for seed in seeds if seed not in sweep.finished_seeds]
        batches = split_into_batches(remaining, args.jobs)
        with open_results(args) as out:
            if args.dask is not None:
                source = run_on_dask(
                    batches, args.dask, args.jobs, keep_going=args.keep_going, saved=saved
                )
            else:
                source = run_locally(batches, args.jobs, keep_going=args.keep_going, saved=saved)
            sweep.collect(source, out, len(remaining), tty=sys.stderr.isatty())
    except UnreachableError as error:
        hint = "pass its scheduler's address, tcp://HOST:8786"
        print(f"coterie: {error}; try: {hint}", file=sys.stderr)
        return 3
    except ModuleNotFoundError as error:
        if error.name is None or error.name.partition(".")[0] not in {"dask", "distributed"}:
            raise
        print("coterie: --dask needs Dask; try: pip install distributed", file=sys.stderr)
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


def parse_seeds(args: argparse.Namespace) -> range:
    """Validate the arguments and return the seed range. Raise `SimError` if they are invalid."""
    match = re.fullmatch(r"(-?\d+):(-?\d+)", args.seeds)
    if match is None:
        raise SimError(f"--seeds must be A:B (the seeds from A to B - 1), got {args.seeds!r}")
    seeds = range(int(match[1]), int(match[2]))
    if not seeds:
        raise SimError(f"--seeds {args.seeds}: the range is empty")
    if seeds[-1] - seeds[0] >= MAX_SWEEP_SEEDS:
        raise SimError(f"--seeds {args.seeds}: more than {MAX_SWEEP_SEEDS:,} seeds")
    if args.jobs < 1:
        raise SimError(f"--jobs must be at least 1, got {args.jobs}")
    if not args.wall_seconds > 0:
        raise SimError(f"--wall-seconds must be positive, got {args.wall_seconds:g}")
    if args.resume and not args.out:
        raise SimError("--resume requires --out")
    return seeds


def open_results(args: argparse.Namespace) -> TextIO:
    """Open the results file, or the null device if `--out` was not given."""
    name = args.out or os.devnull
    try:
        return Path(name).open("a" if args.resume else "w", encoding="utf-8")
    except OSError as error:
        raise SimError(f"{name}: cannot be written ({error.strerror or error})") from None


class Sweep:
    """The accumulated results of a sweep."""

    def __init__(
        self,
        keep_going: bool,
        max_wall_seconds: float = inf,
        file: str | None = None,
        saved: SavedPlan | None = None,
    ) -> None:
        self.file = file
        """The plan file from which `saved` was read, or None for a sweep of random plans."""
        # Each row identifies its plan, so that `--resume` cannot skip the seeds of another plan.
        self._plan_hash = saved and sha256(json.dumps(saved.to_data()).encode()).hexdigest()[:16]
        self.keep_going = keep_going
        self.max_wall_seconds = max_wall_seconds
        self.finished_seeds: set[int] = set()
        self.failures: list[Row] = []
        self.marks: Counter[str] = Counter()
        """How often each situation that a sweep should cover was reached, such as a fault."""
        self.checks: Counter[str] = Counter()
        """How often each invariant was checked."""
        self.exemptions: Counter[str] = Counter()
        """How often each exemption from an invariant applied."""
        self.interrupted = False
        self.wall_seconds = 0.0
        """Elapsed real seconds, excluding earlier sweeps in a resumed file."""
        self.virtual_seconds = 0.0
        self._messages = 0
        # Seeds loaded from a resumed file are not counted.
        self._completed = 0

    def resume(self, path: Path) -> None:
        """Load earlier results from `path`. Raise `SimError` if it is not a results file."""
        if not path.exists():
            return
        line = b"\n"
        for number, line in enumerate(read_lines(path), 1):
            if not line.endswith(b"\n") and is_truncated(line):
                os.truncate(path, path.stat().st_size - len(line))
                return
            try:
                row = json.loads(line)
                version = row["version"]
                check_sweep_row(row)
            except ValueError, KeyError, TypeError:
                raise SimError(f"{path}: line {number} is not from a sweep") from None
            if version != VERSION:
                raise SimError(f"{path}: line {number} is of version {version}, this is {VERSION}")
            if row.get("plan") != self._plan_hash:
                raise SimError(f"{path}: line {number} is from a sweep of another plan")
            self.add_row(row)
        if not line.endswith(b"\n"):
            with path.open("ab") as file:
                file.write(b"\n")

    def add_row(self, row: Row) -> None:
        """Add the result of a seed."""
        self.finished_seeds.add(row["seed"])
        self.marks.update(row.get("marks", {}))
        self.checks.update(row.get("checks", {}))
        self.exemptions.update(row.get("exemptions", {}))
        self.virtual_seconds += row.get("virtual_seconds", 0.0)
        self._messages += row.get("messages", 0)
        if row["verdict"] != "held":
            file = "" if self.file is None else f" {quote_argument(self.file)}"
            self.failures.append(row | {"replay": f"coterie sim replay{file} --seed {row['seed']}"})

    def collect(self, source: RowBatches, out: TextIO, total: int, *, tty: bool) -> None:
        """Collect results until the sweep completes, a seed fails or time runs out."""
        started_at = perf_counter()
        shown_at = started_at
        write = write_status if tty else lambda text: print(text, file=sys.stderr)
        try:
            with closing(source):
                for rows in source:
                    for row in rows:
                        self.add_row(row)
                        self._completed += 1
                        plan = {"plan": self._plan_hash} if self._plan_hash else {}
                        out.write(json.dumps(row | plan) + "\n")
                    out.flush()
                    timed_out = perf_counter() - started_at > self.max_wall_seconds
                    if timed_out or (self.failures and not self.keep_going):
                        break
                    if perf_counter() - shown_at > (REFRESH_SECONDS if tty else PROGRESS_SECONDS):
                        shown_at = perf_counter()
                        write(self.progress(total, shown_at - started_at))
        except KeyboardInterrupt:
            self.interrupted = True
        finally:
            self.wall_seconds = perf_counter() - started_at
            if tty:
                write("")

    def progress(self, total: int, wall_seconds: float) -> str:
        """Format the seeds completed, throughput, violations and estimated time remaining."""
        rate = self._completed / wall_seconds
        seconds_left = (total - self._completed) / rate if rate else 0.0
        failed = f"{len(self.failures)} violated" if self.failures else "none violated"
        done = f"{self._completed:,} of {total:,} seeds"
        return f"{done}, {rate:.1f} a second, {failed}, {seconds_left:.0f} s left"

    def result(self) -> dict[str, Any]:
        """Return the summary as JSON-compatible data."""
        rate = self._completed / self.wall_seconds if self.wall_seconds else 0.0
        return {
            "seeds": len(self.finished_seeds),
            "failures": sorted(self.failures, key=lambda row: int(row["seed"])),
            "marks": dict(sorted(self.marks.items())),
            "never": missing_marks(self.marks),
            "checks": {name: self.checks[name] for name in sorted(INVARIANT_DESCRIPTIONS)},
            "exemptions": dict(sorted(self.exemptions.items())),
            "messages": self._messages,
            "virtual_seconds": round(self.virtual_seconds, 3),
            "wall_seconds": round(self.wall_seconds, 3),
            "seeds_per_second": round(rate, 1),
            "interrupted": self.interrupted,
        }


def read_lines(path: Path) -> Iterator[bytes]:
    """Yield the lines of a results file, which may be too large to read whole."""
    try:
        with path.open("rb") as file:
            while line := file.readline(MAX_FILE_BYTES + 1):
                if len(line) > MAX_FILE_BYTES:
                    raise SimError(f"{path}: has a line of more than {MAX_FILE_BYTES} bytes")
                yield line
    except OSError as error:
        raise SimError(f"{path}: cannot be read ({error.strerror or error})") from None


def check_sweep_row(row: dict[str, Any]) -> None:
    """Raise `ValueError` unless `row` has a numeric seed and a verdict."""
    if not isinstance(row.get("seed"), int | float) or "verdict" not in row:
        raise ValueError("a field is missing")


def is_truncated(line: bytes) -> bool:
    """Return whether `line` is a truncated result, which a killed sweep can leave behind."""
    try:
        json.loads(line)
    except ValueError:
        return line[: len(ROW_PREFIX)] == ROW_PREFIX[: len(line)]
    return False


def format_failure(row: Row) -> str:
    """Format a failed seed and its replay command on one line."""
    where = f" on {row['node']} at {row['time']:.3f} s" if "node" in row else ""
    return format_violation(row["invariant"], row["words"], row["detail"], where, row["replay"])


def show_text(sweep: Sweep) -> None:
    """Print a line for each failure, a summary, the checks, the exemptions and the marks."""
    result = sweep.result()
    for row in result["failures"]:
        print(format_failure(row))
    suffix = ", interrupted" if sweep.interrupted else ""
    print(
        f"{result['seeds']:,} seeds, {len(result['failures'])} failed{suffix}: "
        f"{result['virtual_seconds'] / 3600:,.1f} virtual hours, {result['messages']:,} datagrams "
        f"in {result['wall_seconds']:,.1f} s, {result['seeds_per_second']:,.1f} seeds a second"
    )
    # Coverage measures the generator of random plans, and says nothing about a single plan.
    if sweep.file is not None:
        return
    counts = {
        key: [f"{name} {count:,}" for name, count in result[key].items() if count]
        for key in ("checks", "exemptions", "marks")
    }
    for heading, names in (
        ("checked", counts["checks"]),
        ("never checked", [name for name, count in result["checks"].items() if not count]),
        ("exempted", counts["exemptions"]),
        ("reached", counts["marks"]),
        ("never reached", result["never"]),
    ):
        if names:
            print(fill(f"{heading}: {', '.join(names)}", width=100, subsequent_indent="  "))
