"""`coterie sim replay`: reruns a seed or saved plan and shows the events before a violation.

Exit codes: 0 if every invariant held, 1 if an invariant was violated, 2 for invalid arguments.
"""

import argparse
import json
from traceback import print_exception
from typing import Any

from coterie.sim.analysis.timeline import TIMELINE_LINES, format_failure, format_timeline
from coterie.sim.canaries import planted
from coterie.sim.cli.sources import add_source, selected_run, source_arguments
from coterie.sim.errors import InvariantViolation, SimError
from coterie.sim.plans.runner import Outcome, run_plan
from coterie.sim.plans.saved_plans import SavedPlan


def add(subparsers: Any) -> None:
    """Register the `replay` subcommand."""
    replay = subparsers.add_parser("replay", help="rerun a seed or a saved plan")
    add_source(replay)
    help_text = f"number of events to show before a violation, 0 for all (default {TIMELINE_LINES})"
    replay.add_argument("--story", type=int, default=TIMELINE_LINES, metavar="N", help=help_text)
    replay.add_argument("-o", dest="output", default="table", choices=["table", "json"])
    replay.set_defaults(run=run)


def run(args: argparse.Namespace) -> int:
    """Run the plan and report violations."""
    if args.story < 0:
        raise SimError(f"--story must be a non-negative integer, got {args.story}")
    saved = selected_run(args)
    with planted(saved.canary):
        outcome = run_plan(saved.plan, keep=True)
    command = f"coterie sim replay {source_arguments(args)}"
    show = show_json if args.output == "json" else show_text
    show(saved, outcome, command, args.story)
    return 1 if outcome.violations else 0


def show_json(saved: SavedPlan, outcome: Outcome, command: str, max_events: int) -> None:
    """Print one JSON object on one line."""
    result = {
        "trace_hash": outcome.trace_hash,
        "saved_hash": saved.trace_hash or None,
        "same": outcome.trace_hash == saved.trace_hash if saved.trace_hash else None,
        "violations": [
            {**violation.to_data(), "story": timeline_lines(outcome, violation, max_events)}
            for violation in outcome.violations
        ],
        "virtual_seconds": outcome.simulation.now,
        "impossible_steps": outcome.impossible_steps,
        "replay": command,
    }
    print(json.dumps(result))


def show_text(saved: SavedPlan, outcome: Outcome, command: str, max_events: int) -> None:
    """Print each violation with the events before it, and compare the run with the saved one."""
    for violation in outcome.violations:
        print(format_failure(violation, command))
        for line in timeline_lines(outcome, violation, max_events):
            print(f"  {line}")
        if violation.__cause__:
            print_exception(violation.__cause__)
    if not outcome.violations:
        expected = f"; when saved, it violated {saved.invariant}" if saved.invariant else ""
        print(f"every invariant held, to {outcome.simulation.now:g} s{expected}")
    if outcome.impossible_steps:
        print(f"impossible steps: {outcome.impossible_steps:,}")
    print(f"trace hash {outcome.trace_hash}{compare_with_saved(saved, outcome)}")


def timeline_lines(outcome: Outcome, violation: InvariantViolation, max_events: int) -> list[str]:
    """Describe the last `max_events` events at the nodes involved in `violation`."""
    sim = outcome.simulation
    return format_timeline(sim.log, sim.wiretap, violation, max_events)


def compare_with_saved(saved: SavedPlan, outcome: Outcome) -> str:
    """Describe whether the trace hash matches the saved hash."""
    if not saved.trace_hash:
        return ""
    if saved.trace_hash == outcome.trace_hash:
        return ", as saved: the same run, event by event"
    return f", but {saved.trace_hash} was saved: the code or the plan has changed since"
