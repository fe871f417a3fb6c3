"""Plays a plan."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from time import perf_counter

from coterie.sim.errors import InvariantViolation
from coterie.sim.plans.clients import Client
from coterie.sim.plans.crash import nothing_raises
from coterie.sim.plans.liveness import settle
from coterie.sim.plans.plan import Plan, Step
from coterie.sim.plans.read_your_writes import User
from coterie.sim.plans.thresholds import lowered
from coterie.sim.plans.timing_overrides import tuned
from coterie.sim.simulation import Simulation

SLICE_SECONDS = 0.1
"""Virtual seconds between two looks at the progress. Splitting a run changes nothing in it."""

Progress = Callable[[float], None]
"""Called with the virtual time, now and then."""


@dataclass(frozen=True, slots=True)
class Outcome:
    """The result of a run."""

    plan: Plan
    simulation: Simulation
    """The simulation at its end, to be read or continued."""
    violations: tuple[InvariantViolation, ...]
    marks: Mapping[str, int]
    """How often each action had an effect, and how often it had none."""
    wall_seconds: float
    core: Sequence[str] = ()
    """The nodes that were healed at the end, and agreed; empty without `settle`, and after a
    failure."""

    @property
    def trace_hash(self) -> str:
        """The hash of all events."""
        return self.simulation.trace_hash


def play(
    plan: Plan,
    progress: Progress | None = None,
    *,
    keep: bool = False,
    before: Callable[[Simulation], object] | None = None,
    begin: Callable[[Simulation], object] | None = None,
    to_end: bool = False,
) -> Outcome:
    """Run a plan to its end, to the first broken invariant (unless `to_end`), or to an exception,
    which counts as one. With `keep`, every event is kept in the simulation's `log`.

    `before` is called before any node starts, `begin` when all have started. Both may put more into
    the event queue.
    """
    began = perf_counter()
    sim = Simulation(
        plan.nodes, plan.seed, plan.faults, keep=keep, timing=tuned(plan.timing), boot=False
    )
    if before is not None:
        before(sim)
    marks: Counter[str] = Counter()
    core: Sequence[str] = ()
    try:
        with lowered(plan.thresholds), nothing_raises(sim):
            _start(sim, plan, marks)
            if begin is not None:
                begin(sim)
            core = _run(sim, plan, marks, progress, to_end=to_end)
            violations = sim.violations()
    except InvariantViolation as violation:
        violations = [violation]
    return Outcome(plan, sim, tuple(violations), marks, perf_counter() - began, core)


def _start(sim: Simulation, plan: Plan, marks: Counter[str]) -> None:
    """Start every node, and put every step into the event queue. A `fate` or a `configure` at 0 s
    is performed first, because it concerns the start.
    """
    steps = plan.in_order()
    early = [step for step in steps if step.do in ("fate", "configure") and not step.at]
    for step in early:
        perform(step, marks, plan.seconds, sim)
    sim.boot()
    for step in steps:
        if step not in early:
            sim.at(step.at, partial(perform, step, marks, plan.seconds))


def _run(
    sim: Simulation,
    plan: Plan,
    marks: Counter[str],
    progress: Progress | None,
    *,
    to_end: bool,
) -> Sequence[str]:
    """Let time pass until the plan ends; `InvariantViolation` for the first broken invariant."""
    while (left := round(plan.seconds - sim.now, 9)) > 0:
        sim.run(min(SLICE_SECONDS, left))
        if sim.found() and not to_end:
            raise sim.found()[0]
        if progress is not None:
            progress(sim.now)
    if not plan.settle:
        return ()
    sim.check()
    core = settle(sim, plan.settle)
    marks["settled"] += 1
    return core


def perform(step: Step, marks: Counter[str], until: float, sim: Simulation) -> None:
    """Perform a step, unless the plan is over, and check that a user reads its change."""
    if sim.now > until:
        return
    action = step.action()
    user = User(sim, step) if action.data else None
    is_client = (action.data or action.batch) and sim[step.arguments["node"]].running
    client = Client(sim, step) if is_client else None
    effective = action.perform(sim, **step.arguments)
    for observer in (client, user):
        if effective and observer is not None:
            observer.done()
    marks[step.do if effective else f"{step.do} (nothing to do)"] += 1
