"""`coterie sim report`: writes a run as one HTML page.

The run is a saved plan, a plan drawn from a seed, or one with the flags of `coterie sim run`. Exit
codes: 0 when every invariant held, 1 when one was broken (the page is written too), 2 for invalid
arguments.
"""

from __future__ import annotations

import argparse
import shlex
import sys
from pathlib import Path
from typing import Any

from coterie.sim.canaries import canary, planted
from coterie.sim.cli.run import NODES, SECONDS, flags, plan_from_flags
from coterie.sim.cli.sources import add_canary, selected_run
from coterie.sim.environment.faults import FAULT_SPECS
from coterie.sim.errors import SimError
from coterie.sim.plans.saved_plans import SavedPlan


def add(subparsers: Any) -> None:
    """Register the `report` subcommand."""
    parser = subparsers.add_parser(
        "report", help="write a run as one HTML page, with every datagram"
    )
    parser.add_argument("file", nargs="?", metavar="FILE", help="a saved plan, JSON or TOML")
    parser.add_argument("--scenario", metavar="FILE", help="same as the FILE argument")
    text = "use the sweep plan for seed K; with any flag below, same as `sim run --seed K`"
    parser.add_argument("--seed", type=int, metavar="K", help=text)
    parser.add_argument("--nodes", type=int, metavar="N", help=f"number of members ({NODES})")
    parser.add_argument("--seconds", type=float, metavar="S", help=f"virtual seconds ({SECONDS:g})")
    parser.add_argument("--workload", action="store_true", help="change data during the run")
    for name in FAULT_SPECS:
        words = "network fault, as in `sim run`"
        parser.add_argument(*flags(name), type=float, metavar="X", help=words)
    add_canary(parser)
    text = "output file (default report.html)"
    parser.add_argument("-o", dest="output", default="report.html", metavar="PAGE", help=text)
    parser.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """Run the plan, write the page and print its path."""
    from coterie.sim.analysis.report import report

    output = Path(args.output)
    saved, has_workload = resolve_run(args)
    if output.is_dir() or not output.absolute().parent.is_dir():
        raise SimError(f"cannot write {output}: it is a directory, or its parent does not exist")
    with planted(saved.canary):
        outcome, page = report(saved.plan, command(args), workload=has_workload)
    try:
        output.write_text(page, "utf-8")
    except OSError as error:
        print(
            f"coterie: cannot write {output} ({error.strerror or error}); try: change -o",
            file=sys.stderr,
        )
        return 2
    print(output)
    for violation in outcome.violations:
        print(f"coterie: {violation}", file=sys.stderr)
    return 1 if outcome.violations else 0


def resolve_run(args: argparse.Namespace) -> tuple[SavedPlan, bool]:
    """Return the run that `args` describes, and whether it needs a `Workload`.

    Raises `SimError` if the arguments are invalid or conflict.
    """
    flags_of_run = [getattr(args, name) for name in ("nodes", "seconds", *FAULT_SPECS)]
    plain = args.workload or any(value is not None for value in flags_of_run)
    files = [name for name in (args.file, args.scenario) if name is not None]
    if len(files) > 1 or (files and (plain or args.seed is not None)):
        raise SimError("cannot combine a saved plan with another file, a seed or other flags")
    if files or (args.seed is not None and not plain):
        # `--scenario` is an alias for the positional argument.
        args.file, args.scenario = files[0] if files else None, None
        return selected_run(args), False
    if args.canary and canary(args.canary).breaks_determinism:
        raise SimError(f"cannot report {args.canary}; use coterie sim run --canary {args.canary}")
    plan, has_workload = plan_from_flags(args)
    return SavedPlan(plan, canary=args.canary), has_workload


def command(args: argparse.Namespace) -> str:
    """Return the command line that reproduces this run."""
    words = ["coterie", "sim", "report", *([args.file] if args.file else [])]
    for name in ("scenario", "seed", "nodes", "seconds", *FAULT_SPECS):
        value = getattr(args, name)
        if value is not None:
            words += [f"--{name.replace('_', '-')}", str(value)]
    words += ["--workload"] * args.workload
    words += ["--canary", args.canary] * bool(args.canary)
    return shlex.join(words)
