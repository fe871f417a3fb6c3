"""`coterie sim run`: runs a cluster, or a scenario, and reports the result.

The exit code is 0 when every invariant held, 1 when one was broken, and 2 for impossible arguments.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from time import perf_counter
from typing import Any

from coterie.sim.analysis.determinism import differences
from coterie.sim.canaries import CANARIES, DETERMINISTIC, canary, planted
from coterie.sim.environment.faults import ROWS, Faults
from coterie.sim.environment.host import how_many
from coterie.sim.errors import InvariantViolation, SimError
from coterie.sim.plans.plan import Plan, PlanError
from coterie.sim.plans.runner import Outcome, play
from coterie.sim.plans.saved_plans import load
from coterie.sim.plans.workload import Workload
from coterie.sim.simulation import Simulation

NODES, SECONDS = 5, 60.0
"""The defaults of a run."""

REFRESH_SECONDS = 0.2
"""Real seconds between two lines of progress."""

Say = Callable[[str], None]


def add(verbs: Any) -> None:
    """Add the verb."""
    run_parser = verbs.add_parser("run", help="let a cluster run for a while")
    run_parser.add_argument("--nodes", type=int, help=f"how many members (default {NODES})")
    run_parser.add_argument("--seconds", type=float, help=f"virtual seconds (default {SECONDS:g})")
    run_parser.add_argument("--seed", type=int, help="all of its chance (default 0, or the file's)")
    text = "a plan in TOML or JSON, instead of the other options"
    run_parser.add_argument("--scenario", metavar="FILE", help=text)
    text = "change data at random nodes all the while"
    run_parser.add_argument("--workload", action="store_true", help=text)
    text = "plant a defect that has to make it fail, or list them"
    run_parser.add_argument("--canary", default="", metavar="NAME|list", help=text)
    network = run_parser.add_argument_group(
        "the network", "P is the probability for each datagram, S a time in seconds; 0 is off"
    )
    for name, row in ROWS.items():
        network.add_argument(*flags(name), type=float, metavar=row.unit, help=row.words)
    run_parser.add_argument("-o", dest="output", default="table", choices=["table", "json"])
    run_parser.set_defaults(run=run)


def flags(name: str) -> list[str]:
    """The spellings of the option of a fault: with hyphens, and as in `Faults`."""
    return [*dict.fromkeys((f"--{name.replace('_', '-')}", f"--{name}"))]


def run(args: argparse.Namespace) -> int:
    """Run the cluster that the arguments describe, and print the result."""
    started = perf_counter()
    if args.canary == "list":
        list_canaries(args.output)
        return 0
    try:
        plan, has_users = left_to_itself(args) if args.scenario is None else (scenario(args), False)
    except PlanError as error:
        print(f"coterie: {error}; try: one of examples/scenarios", file=sys.stderr)
        return 2

    def prepare(sim: Simulation) -> None:
        sim.replay = f"coterie sim run --scenario {args.scenario} --seed {plan.seed}"
        if args.scenario is None:
            sim.replay = sim.command(plan.seconds) + " --workload" * args.workload
        sim.replay += f" --canary {args.canary}" if args.canary else ""

    teller = Teller(plan.seconds, say) if sys.stderr.isatty() else None
    try:
        with planted(args.canary):
            begin = Workload if has_users else None
            to_end = args.scenario is None
            outcome = play(plan, teller, before=prepare, begin=begin, to_end=to_end)
    finally:
        if teller is not None:
            say("")
    violations = [*outcome.violations, *leaked(args, outcome.simulation)]
    content = result(outcome, violations, perf_counter() - started)
    if args.output == "json":
        print(json.dumps(content))
    else:
        show_table(content)
    return 1 if violations else 0


def left_to_itself(args: argparse.Namespace) -> tuple[Plan, bool]:
    """The plan of a cluster that only its canary disturbs, and whether its users write."""
    bird = canary(args.canary) if args.canary else None
    nodes = NODES if args.nodes is None else args.nodes
    if bird is not None and how_many(nodes) < bird.nodes:
        few = f"this run has {nodes}"
        raise SimError(f"the canary {bird.name} needs at least {bird.nodes} nodes, {few}")
    given = {name: getattr(args, name) for name in ROWS}
    try:
        plan = Plan(
            nodes=nodes,
            seconds=SECONDS if args.seconds is None else args.seconds,
            seed=args.seed or 0,
            faults=Faults(**{name: value for name, value in given.items() if value is not None}),
            steps=bird.steps if bird is not None else (),
        )
    except PlanError as error:  # the flags are wrong, and no file
        raise SimError(str(error)) from None
    return plan, args.workload or (bird is not None and bird.workload)


def scenario(args: argparse.Namespace) -> Plan:
    """The plan in a file, which sets everything; `--seed` may replace the seed."""
    for name in ("nodes", "seconds", "workload", *ROWS):
        if getattr(args, name) not in {None, False}:
            raise SimError(f"--{name} and --scenario: the file says that; change it there")
    plan = load(Path(args.scenario)).plan
    return plan if args.seed is None else replace(plan, seed=args.seed)


def list_canaries(output: str) -> None:
    """Print every canary, with its defect and the invariant that it breaks."""
    if output == "json":
        birds = [(name, bird.words, bird.invariant) for name, bird in CANARIES.items()]
        told = [{"name": n, "defect": words, "invariant": i} for n, words, i in birds]
        print(json.dumps({"canaries": told}))
        return
    width = max(map(len, CANARIES))
    for name, bird in CANARIES.items():
        print(f"{name:{width}}  {bird.words} ({bird.invariant})")


def leaked(args: argparse.Namespace, sim: Simulation) -> list[InvariantViolation]:
    """The violation by a canary that breaks determinism: it shows only in other processes."""
    if not args.canary or not canary(args.canary).leak:
        return []
    found = differences([Plan(nodes=len(sim.nodes), seconds=sim.now, seed=sim.seed)], args.canary)
    return [
        InvariantViolation(
            invariant=DETERMINISTIC.name,
            words=DETERMINISTIC.words,
            detail=f"{each.variant} the trace hash is {each.found}, not {each.expected}",
            node="n0",
            time=sim.now,
            seed=sim.seed,
            replay=sim.replay,
        )
        for each in found[:1]
    ]


class Teller:
    """Prints the progress of a run now and then."""

    def __init__(self, total: float, tell: Say) -> None:
        self._total = total
        self._tell = tell
        self._started = self._shown = perf_counter()

    def __call__(self, now: float) -> None:
        """The virtual time is `now`."""
        if perf_counter() - self._shown > REFRESH_SECONDS:
            self._shown = perf_counter()
            speed = now / (self._shown - self._started)
            self._tell(f"{now:.1f} of {self._total:g} virtual seconds, {speed:,.1f} x real time")


def say(text: str) -> None:
    """Overwrite the last line of a terminal."""
    print(f"\r\x1b[K{text}", end="", file=sys.stderr, flush=True)


def result(outcome: Outcome, violations: list[InvariantViolation], wall: float) -> dict[str, Any]:
    """The result as JSON data."""
    sim = outcome.simulation
    crashed = any(violation.__cause__ for violation in violations)  # then the nodes cannot be read
    return {
        "trace_hash": sim.trace_hash,
        "violations": [violation.to_data() for violation in violations],
        "messages": sim.messages,
        "virtual_seconds": sim.now,
        "wall_seconds": round(wall, 3),
        "speed_up": round(sim.now / wall, 1),
        "nodes": len(sim.nodes),
        "seed": sim.seed,
        "converged": not crashed and sim.converged(),
        "core": [*outcome.core],
        "events": len(sim.events),
        "replay": sim.replay,
    }


def show_table(result: dict[str, Any]) -> None:
    """Print a table."""
    agreed = "all members see each other and hold the same data"
    if 0 < len(result["core"]) < result["nodes"]:
        converged = f"yes: {', '.join(result['core'])} do, and the others were cut off for good"
    else:
        converged = f"yes: {agreed}" if result["converged"] else f"no: not {agreed}"
    rows = [
        ("members", f"{result['nodes']:,}"),
        ("converged", converged),
        ("events", f"{result['events']:,} membership events at all members together"),
        ("datagrams", f"{result['messages']:,}"),
        ("virtual time", f"{result['virtual_seconds']:g} s"),
        ("wall time", f"{result['wall_seconds']:g} s, {result['speed_up']:,} x real time"),
        ("trace hash", result["trace_hash"]),
        ("violations", str(len(result["violations"]) or "none")),
    ]
    for violation in result["violations"]:
        rows.append((f"  {violation['time']:.3f} s", f"{violation['node']}: {violation['words']}"))
        rows.append(("", f"seen: {violation['detail']}"))
    if result["violations"]:
        rows.append(("replay", result["replay"]))
    for label, text in rows:
        print(f"{label:14}{text}".rstrip())
