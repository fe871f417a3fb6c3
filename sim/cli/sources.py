"""Shared arguments that select a run by seed or by plan file."""

import argparse
import re
import sys
from dataclasses import replace
from pathlib import Path

from coterie.node.platform import join_command
from coterie.sim.errors import SimError
from coterie.sim.plans.saved_plans import SavedPlan, load
from coterie.sim.search.swarm import generate_plan


def add_source(parser: argparse.ArgumentParser) -> None:
    """Add the arguments that name one run."""
    parser.add_argument("file", nargs="?", metavar="FILE", help="a saved plan, JSON or TOML")
    help_text = "use the sweep plan for seed K, or run FILE with this seed"
    parser.add_argument("--seed", type=int, metavar="K", help=help_text)
    add_canary(parser)


def add_canary(parser: argparse.ArgumentParser) -> None:
    """Add the argument that plants a defect."""
    parser.add_argument("--canary", default="", metavar="NAME", help="inject this known bug")


def load_with_warnings(file: str) -> SavedPlan:
    """Read a plan file, and print a warning for each part of the plan that has no effect."""
    saved = load(Path(file))
    for warning in saved.plan.warnings():
        print(f"coterie: warning: {file}: {warning}", file=sys.stderr)
    return saved


def selected_run(args: argparse.Namespace) -> SavedPlan:
    """Return the run selected by `args`. `--seed` and `--canary` override the file."""
    if args.file is not None:
        saved = load_with_warnings(args.file)
    elif args.seed is not None:
        saved = SavedPlan(generate_plan(args.seed))
    else:
        raise SimError("a plan file or --seed is required")
    # The recorded result does not apply to a run with another seed or another canary.
    if args.seed not in (None, saved.plan.seed):
        saved = SavedPlan(replace(saved.plan, seed=args.seed), canary=saved.canary)
    if not args.canary or args.canary == saved.canary:
        return saved
    return SavedPlan(saved.plan, canary=args.canary)


def load_seed_or_file(argument: str) -> SavedPlan:
    """Return the run for `argument`, which is a seed if numeric and a file name otherwise."""
    is_seed = re.fullmatch(r"-?\d+", argument)
    return SavedPlan(generate_plan(int(argument))) if is_seed else load_with_warnings(argument)


def source_arguments(args: argparse.Namespace) -> str:
    """Return the command-line arguments that select the same run."""
    arguments = [] if args.file is None else [args.file]
    arguments += [] if args.seed is None else ["--seed", str(args.seed)]
    return join_command([*arguments, *(["--canary", args.canary] if args.canary else [])])
