"""`coterie sim shrink`: saves the smallest plan that still violates the same invariant.

Exit codes: 0 if the plan was saved, 1 if the plan violates no invariant, 2 for invalid arguments.
"""

import argparse
import os
import re
import sys
from contextlib import suppress
from itertools import count
from pathlib import Path
from time import perf_counter
from typing import Any

from coterie.sim.analysis.timeline import format_failure
from coterie.sim.canaries import planted
from coterie.sim.cli.run import REFRESH_SECONDS, write_status
from coterie.sim.cli.sources import add_source, selected_run
from coterie.sim.errors import SimError
from coterie.sim.plans.plan import PlanError
from coterie.sim.plans.runner import run_plan
from coterie.sim.plans.saved_plans import SAVED_PLANS_DIR, SavedPlan, to_toml
from coterie.sim.search.shrink import BUDGET_SECONDS, Shrinker, find_failure, same_failure_test

BAR_WIDTH_CHARS = 20


def add(subparsers: Any) -> None:
    """Register the `shrink` subcommand."""
    help_text = "find the smallest plan that fails in the same way"
    parser = subparsers.add_parser("shrink", help=help_text)
    add_source(parser)
    help_text = f"time limit in real seconds (default {BUDGET_SECONDS:g})"
    parser.add_argument(
        "--budget", type=float, default=BUDGET_SECONDS, metavar="SECONDS", help=help_text
    )
    help_text = f"output file, .toml or .json (default: both formats in {SAVED_PLANS_DIR}/)"
    parser.add_argument("--out", metavar="FILE", help=help_text)
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """Shrink the plan, save it, and print it."""
    if not args.budget > 0:
        raise SimError(f"--budget must be a positive number of seconds, got {args.budget}")
    if args.out and Path(args.out).is_dir():
        raise SimError(f"cannot write {args.out}: it is a directory")
    saved = selected_run(args)
    with planted(saved.canary):
        failure = find_failure(saved.plan, saved.invariant)
        if failure is None:
            subject = saved.invariant or "every invariant"
            print(f"coterie: {subject} held: there is nothing to shrink", file=sys.stderr)
            return 1
        on_progress = ProgressBar().update if sys.stderr.isatty() else None
        test = same_failure_test(saved.plan, failure)
        shrinker = Shrinker(saved.plan, failure, test, budget=args.budget, on_progress=on_progress)
        shrinker.shrink()
        if on_progress is not None:
            write_status("")
        result = SavedPlan(
            shrinker.plan, failure.invariant, shrinker.failure.trace_hash, saved.canary
        )
        path = Path(args.out) if args.out else default_path(result)
        save_error = ""
        # Save before printing, because a closed pipe could terminate the process.
        try:
            result.save(path)
            if not args.out and path.suffix == ".toml":
                result.save(path.with_suffix(".json"))
        except OSError as error:
            save_error = f"{path}: cannot be written ({error.strerror or error})"
        except PlanError as error:
            save_error = str(error)
        show(saved, shrinker, result, path)
        if save_error:
            raise SimError(f"{save_error}; the plan is printed above")
    return 0


def default_path(result: SavedPlan) -> Path:
    """Return a path at which `result` replaces no other content, in either format."""
    first = SAVED_PLANS_DIR / file_name(result)
    path = first
    numbers = count(2)
    while _is_taken(path, result) or _is_taken(path.with_suffix(".json"), result):
        path = first.with_stem(f"{first.stem}-{next(numbers)}")
    return path


def _is_taken(path: Path, result: SavedPlan) -> bool:
    # Compare the text instead of the plan, because the user may have added comments.
    with suppress(OSError, UnicodeError):
        if path.is_file():
            return path.read_text("utf-8") != result.text_for(path)
    return os.path.lexists(path)


def file_name(result: SavedPlan) -> str:
    """Return a file name made of the canary, the invariant and the seed."""
    # The invariant name of a crash includes a function name and punctuation.
    invariant = re.sub(r"[^\w.-]+", "-", result.invariant).strip("-")
    parts = [result.canary, invariant, str(result.plan.seed)]
    return "-".join(part for part in parts if part) + (".toml" if result.fits_toml() else ".json")


def show(saved: SavedPlan, shrinker: Shrinker, result: SavedPlan, path: Path) -> None:
    """Print the shrunk plan, its violation and the replay command."""
    before = len(saved.plan.steps)
    after = len(result.plan.steps)
    note = "" if shrinker.is_complete else "; the budget ran out before all candidates were tried"
    print(
        f"# {before} steps became {after}, {saved.plan.nodes} nodes {result.plan.nodes}, "
        f"in {shrinker.attempts} tries and {shrinker.seconds:.1f} s{note}"
    )
    print(to_toml(result.to_data()), end="")
    outcome = run_plan(result.plan)
    for violation in outcome.violations:
        if violation.invariant == result.invariant:
            print(f"# {format_failure(violation, f'coterie sim replay {path}')}")
            break


class ProgressBar:
    """A terminal progress bar that shows the elapsed time, plan size and number of attempts."""

    def __init__(self) -> None:
        self._shown_at = 0.0

    def update(self, shrinker: Shrinker) -> None:
        """Redraw the bar, at most once every `REFRESH_SECONDS`."""
        if perf_counter() - self._shown_at < REFRESH_SECONDS:
            return
        self._shown_at = perf_counter()
        filled = min(BAR_WIDTH_CHARS, int(BAR_WIDTH_CHARS * shrinker.seconds / shrinker.budget))
        status = (
            f"[{'#' * filled}{'.' * (BAR_WIDTH_CHARS - filled)}] {shrinker.seconds:.0f} of "
            f"{shrinker.budget:g} s, {len(shrinker.plan.steps)} steps, {shrinker.plan.nodes} "
            f"nodes, {shrinker.plan.seconds:g} virtual s, {shrinker.attempts} tries"
        )
        write_status(status)
