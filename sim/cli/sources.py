"""Shared arguments that select a run by seed or by plan file.

A *canary* is a known bug that is planted on purpose, to show that the checkers detect it.
"""

from __future__ import annotations

import argparse
import re
from pathlib import Path

from coterie.sim.plans.saved_plans import SavedPlan, load
from coterie.sim.search.swarm import generate_plan


def add_source(parser: argparse.ArgumentParser) -> None:
    """Add the arguments that name one run."""
    selection = parser.add_mutually_exclusive_group(required=True)
    selection.add_argument("file", nargs="?", metavar="FILE", help="a saved plan, JSON or TOML")
    selection.add_argument("--seed", type=int, metavar="K", help="use the sweep plan for seed K")
    add_canary(parser)


def add_canary(parser: argparse.ArgumentParser) -> None:
    """Add the argument that plants a defect."""
    parser.add_argument("--canary", default="", metavar="NAME", help="inject this known bug")


def selected_run(args: argparse.Namespace) -> SavedPlan:
    """Return the run selected by `args`. `--canary` overrides the canary in the file."""
    saved = load(Path(args.file)) if args.seed is None else SavedPlan(generate_plan(args.seed))
    if not args.canary or args.canary == saved.canary:
        return saved
    # The recorded result does not apply to a run with another canary.
    return SavedPlan(saved.plan, canary=args.canary)


def load_seed_or_file(argument: str) -> SavedPlan:
    """Return the run for `argument`, which is a seed if numeric and a file name otherwise."""
    is_seed = re.fullmatch(r"-?\d+", argument)
    return SavedPlan(generate_plan(int(argument))) if is_seed else load(Path(argument))


def source_arguments(args: argparse.Namespace, canary: str) -> str:
    """Return the command-line arguments that select the same run."""
    selection = args.file if args.seed is None else f"--seed {args.seed}"
    return f"{selection} --canary {canary}" if canary and args.seed is not None else str(selection)
