"""`coterie sim diff A B`: the first event in which two runs differ.

Exit codes: 0 when they are equal, 1 when they differ, 2 for invalid arguments.
"""

import argparse
from typing import Any

from coterie.sim.analysis.timeline import DIFF_CONTEXT_LINES, first_difference, format_difference
from coterie.sim.canaries import planted
from coterie.sim.cli.sources import add_canary, load_seed_or_file
from coterie.sim.errors import SimError
from coterie.sim.plans.runner import run_plan
from coterie.sim.plans.saved_plans import SavedPlan
from coterie.sim.simulation import Simulation


def add(subparsers: Any) -> None:
    """Register the `diff` subcommand."""
    diff = subparsers.add_parser("diff", help="show the first event in which two runs differ")
    diff.add_argument("a", metavar="A", help="a seed, or the file of a saved plan")
    diff.add_argument("b", metavar="B", help="the seed or plan file to compare with A")
    add_canary(diff)
    help_text = f"number of preceding events to show (default {DIFF_CONTEXT_LINES})"
    diff.add_argument("--before", type=int, default=DIFF_CONTEXT_LINES, metavar="N", help=help_text)
    diff.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """Run both plans and compare their logs. `--canary` applies only to B."""
    if args.before < 0:
        raise SimError(f"--before must be a non-negative integer, got {args.before}")
    plan_a = load_seed_or_file(args.a)
    plan_b = load_seed_or_file(args.b)
    run_a = run_with_log(plan_a, plan_a.canary)
    run_b = run_with_log(plan_b, args.canary or plan_b.canary)
    index = first_difference(run_a.log, run_b.log)
    if index is None:
        print(f"equal: {len(run_a.log):,} events, trace hash {run_a.trace_hash}")
        return 0
    print(f"the runs differ from event {index:,}")
    last_lines = set()
    for heading, sim in ((f"A: {args.a}", run_a), (f"B: {args.b}", run_b)):
        print(f"{heading}, trace hash {sim.trace_hash}")
        lines = format_difference(sim.log, index, sim.wiretap, args.before)
        print("\n".join(lines))
        last_lines.add(lines[-1])
    if len(last_lines) == 1:
        print("the last events read the same, but their bytes differ")
    return 1


def run_with_log(saved: SavedPlan, canary: str) -> Simulation:
    """Run a saved plan with `canary` planted, keeping the log."""
    with planted(canary):
        return run_plan(saved.plan, keep=True).simulation
