"""Executes a plan.

A run starts the nodes, and performs the plan's steps. If the plan has a `settle` time, the runner
then heals the core, and checks its convergence and its throughput. The expectations with
`at = "end"` are checked once the core has converged.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from time import perf_counter

from coterie.sim.errors import InvariantViolation
from coterie.sim.plans.actions import Category, write_target
from coterie.sim.plans.clients import Client
from coterie.sim.plans.crash import exceptions_as_violations
from coterie.sim.plans.liveness import settle
from coterie.sim.plans.plan import END, Plan, Step
from coterie.sim.plans.read_your_writes import OwnWriteCheck
from coterie.sim.plans.thresholds import OTHER_THRESHOLDS, RETIRED_THRESHOLDS, lowered_thresholds
from coterie.sim.plans.throughput import check_throughput
from coterie.sim.plans.timing_overrides import build_timing
from coterie.sim.simulation import Simulation

SLICE_SECONDS = 0.1
"""The virtual time between progress checks. Slicing a run does not affect its outcome."""

CAPACITIES = frozenset((*OTHER_THRESHOLDS, *RETIRED_THRESHOLDS))
"""The thresholds that slow down a transfer by design, and are lifted for the throughput check."""

Progress = Callable[[float], None]
"""Called periodically with the current virtual time."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a run."""

    plan: Plan
    simulation: Simulation
    """The final state of the simulation, which can be inspected or continued."""
    violations: tuple[InvariantViolation, ...]
    marks: Mapping[str, int]
    """How often each action had an effect, and how often it was skipped."""
    wall_seconds: float
    core: Sequence[str] = ()
    """The nodes that were healed at the end and converged. Empty without `settle` or on failure."""

    @property
    def trace_hash(self) -> str:
        """The hash of all events."""
        return self.simulation.trace_hash


def run_plan(
    plan: Plan,
    progress: Progress | None = None,
    *,
    keep: bool = False,
    before_boot: Callable[[Simulation], object] | None = None,
    after_boot: Callable[[Simulation], object] | None = None,
    keep_going: bool = False,
) -> Outcome:
    """Run `plan` until it ends or an invariant is violated. An exception counts as a violation.

    Args:
        plan: The plan to run.
        progress: Called periodically with the current virtual time.
        keep: Retain every event in the simulation's `log`.
        before_boot: Called before any node starts. May schedule additional events.
        after_boot: Called after the nodes have started. May schedule additional events.
        keep_going: Continue to the end of the plan after a violation.
    """
    started_at = perf_counter()
    sim = Simulation(
        plan.nodes, plan.seed, plan.faults, keep=keep, timing=build_timing(plan.timing), boot=False
    )
    if before_boot is not None:
        before_boot(sim)
    marks: Counter[str] = Counter()
    core: Sequence[str] = ()
    capacities = {name: value for name, value in plan.thresholds.items() if name in CAPACITIES}
    other_thresholds = {
        name: value for name, value in plan.thresholds.items() if name not in CAPACITIES
    }
    try:
        # Thresholds are patched module constants. The throughput check needs the real capacities.
        with (
            lowered_thresholds(other_thresholds),
            ExitStack() as capacity_patches,
            exceptions_as_violations(sim),
        ):
            capacity_patches.enter_context(lowered_thresholds(capacities))
            _start(sim, plan, marks)
            if after_boot is not None:
                after_boot(sim)
            core = _run(sim, plan, marks, progress, keep_going=keep_going)
            if core and plan.faults.bandwidth:
                capacity_patches.close()
                check_throughput(sim, core, plan.faults)
            violations = sim.violations()
    except InvariantViolation as violation:
        violations = [violation]
    return Outcome(plan, sim, tuple(violations), marks, perf_counter() - started_at, core)


def _start(sim: Simulation, plan: Plan, marks: Counter[str]) -> None:
    """Start the nodes and schedule the steps."""
    steps = [_with_type(step, plan) for step in plan.in_order() if step.at != END]
    # The nodes' settings, and the outcomes (`fate`) of their first datagrams, precede the start.
    initial_steps = [step for step in steps if step.do in ("fate", "configure") and not step.at]
    for step in initial_steps:
        _perform_step(step, marks, plan.seconds, sim)
    sim.boot()
    for step in steps:
        if step not in initial_steps:
            sim.at(step.at, partial(_perform_step, step, marks, plan.seconds))


def _run(
    sim: Simulation,
    plan: Plan,
    marks: Counter[str],
    progress: Progress | None,
    *,
    keep_going: bool,
) -> Sequence[str]:
    """Run the plan and return the nodes that converged. Raise the first `InvariantViolation`."""
    while (remaining := round(plan.seconds - sim.now, 9)) > 0:
        sim.run(min(SLICE_SECONDS, remaining))
        if sim.found() and not keep_going:
            raise sim.found()[0]
        if progress is not None:
            progress(sim.now)
    if not plan.settle and not any(step.do == "expect" for step in plan.steps):
        return ()
    # A plan of zero seconds has not performed its steps yet.
    sim.run(0.0)
    sim.check()
    core: Sequence[str] = ()
    if plan.settle:
        core = settle(sim, plan.settle, heal_all=plan.heal_all)
        marks["settled"] += 1
    for step in plan.steps:
        if step.at == END:
            _perform_step(_with_type(step, plan), marks, END, sim)
    return core


def _with_type(step: Step, plan: Plan) -> Step:
    """Give an expectation without a `type` the type with which `plan` writes the value, if any.

    Without the type, a counter that has received no update yet would be absent instead of 0.
    """
    if step.do != "expect":
        return step
    location = step.arguments["name"], step.arguments.get("path", "")
    writes = [other for other in plan.steps if other.action().category is Category.WRITE]
    targets = [write_target(write.do, write.arguments) for write in writes]
    kinds = sorted({target.kind for target in targets if (target.name, target.path) == location})
    if len(kinds) != 1:
        return step
    return replace(step, arguments={"type": kinds[0], **step.arguments})


def _perform_step(step: Step, marks: Counter[str], plan_end: float, sim: Simulation) -> None:
    """Perform `step` unless the plan has ended, and pass its writes to the checkers."""
    if sim.now > plan_end:
        return
    action = step.action()
    # Each observer reads the state before the step when it is created.
    observers: list[Client | OwnWriteCheck] = []
    if action.category is Category.WRITE:
        observers.append(OwnWriteCheck(sim, step))
    if action.category in (Category.WRITE, Category.BATCH) and sim[step.arguments["node"]].running:
        observers.append(Client(sim, step))
    had_effect = action.perform(sim, **step.arguments)
    if had_effect:
        for observer in reversed(observers):
            observer.after_step()
    marks[step.do if had_effect else f"{step.do} (nothing to do)"] += 1
