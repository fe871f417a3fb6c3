"""Finds the smallest plan that still violates the same invariant.

A failing plan has around a hundred steps, of which only a few matter. Each round truncates the plan
after the failure, removes fault classes, then nodes, then steps (by delta debugging), and
simplifies the remaining values. A candidate is accepted only if it violates the same invariant,
since another invariant indicates another bug. Shrinking stops when a round changes nothing or the
time budget runs out, and returns the smallest plan found.

This works because every link and node has its own random stream, so removing a step does not change
random decisions elsewhere.

Reference: Zeller, Hildebrandt: Simplifying and Isolating Failure-Inducing Input (2002).
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from time import perf_counter
from typing import Any, TypeVar

from coterie.sim.environment.faults import Faults
from coterie.sim.plans.plan import Plan, Step
from coterie.sim.plans.runner import run_plan
from coterie.sim.search import reductions
from coterie.sim.search.packet_recording import record_packet_outcomes

T = TypeVar("T")

BUDGET_SECONDS = 60.0
"""Default limit on the real seconds that shrinking takes."""


MAX_FATE_STEPS = 10
"""Maximum number of `fate` steps in a plan. More would be harder to read than a probability."""


@dataclass(frozen=True, slots=True)
class Failure:
    """How a plan fails."""

    invariant: str
    time: float
    trace_hash: str


Judge = Callable[[Plan], Failure | None]
"""Runs a plan and returns its failure, or None if it passes."""

ProgressCallback = Callable[["Shrinker"], None]
"""Progress callback, called after every attempt."""


class OutOfTimeError(Exception):
    """Ends shrinking when the budget is spent; the smallest plan so far is kept."""


def judge(invariant: str = "") -> Judge:
    """Return a judge that checks for a violation of `invariant`, or of any invariant if empty."""

    def judged(plan: Plan) -> Failure | None:
        outcome = run_plan(plan)
        for violation in outcome.violations:
            if invariant in {"", violation.invariant}:
                return Failure(violation.invariant, violation.time, outcome.trace_hash)
        return None

    return judged


class Shrinker:
    """Shrinks one plan."""

    def __init__(
        self,
        plan: Plan,
        failure: Failure,
        judged: Judge,
        *,
        budget: float,
        on_progress: ProgressCallback | None = None,
    ) -> None:
        """Start from `plan` and its `failure`. `judged` must accept only the same failure."""
        self.plan = plan
        self.failure = failure
        self.tries = 0
        self.budget = budget
        self.complete = False
        """Whether shrinking tried every candidate before the budget ran out."""
        self._judged = judged
        self._started_at = perf_counter()
        self._on_progress = on_progress
        self._known: dict[str, bool] = {_key(plan): True}

    @property
    def seconds(self) -> float:
        """Real seconds since the start."""
        return perf_counter() - self._started_at

    def shrink(self) -> Plan:
        """Run rounds until one changes nothing, or the budget is spent."""
        try:
            before = None
            while before != self.plan:
                before = self.plan
                self._round()
            self.complete = True
        except OutOfTimeError:
            pass
        return self.plan

    def _round(self) -> None:
        self._descend(lambda plan: reductions.cut(plan, self.failure.time))
        self._descend(reductions.without_classes)
        self._descend(reductions.fewer_nodes)
        steps = self.plan.in_order()
        ddmin(reductions.units(steps), lambda kept: self._with_steps(_in_order(kept)))
        ddmin(self.plan.in_order(), self._with_steps)
        self._single_datagrams()
        self._descend(reductions.simpler_values)

    def _single_datagrams(self) -> None:
        """Replace fault probabilities with a minimal set of `fate` steps.

        If more than `MAX_FATE_STEPS` remain, the result is no simpler and the previous plan is
        kept.
        """
        before = self.plan, self.failure
        bad = [step for step in self.plan.steps if step.do == "link"]
        if not (self.plan.faults.chancy or bad):
            return
        steps = [step for step in self.plan.in_order() if step.do != "link"]
        fates = record_packet_outcomes(self.plan)
        faults = self.plan.faults
        kept = Faults(delay=faults.delay, silent=faults.silent)
        self._deterministic_plan = replace(self.plan, faults=kept)
        try:
            if fates and self._with_fates(steps, fates):
                ddmin(fates, lambda kept: self._with_fates(steps, kept))
        finally:
            if sum(step.do == "fate" for step in self.plan.steps) > MAX_FATE_STEPS:
                self.plan, self.failure = before

    def _with_fates(self, steps: Sequence[Step], fates: Sequence[Step]) -> bool:
        return self._fails(
            replace(self._deterministic_plan, steps=tuple(_in_order([steps, fates])))
        )

    def _descend(self, candidates: Callable[[Plan], Iterable[Plan]]) -> None:
        """Replace the plan by the first candidate that still fails; repeat until none does."""
        improved = True
        while improved:
            improved = any(self._fails(candidate) for candidate in candidates(self.plan))

    def _with_steps(self, steps: Sequence[Any]) -> bool:
        return self._fails(replace(self.plan, steps=tuple(steps)))

    def _fails(self, candidate: Plan) -> bool:
        """Return whether `candidate` fails in the same way, and adopt it if so."""
        key = _key(candidate)
        if key in self._known:
            return self._known[key] and candidate == self.plan
        if self.seconds > self.budget:
            raise OutOfTimeError
        self.tries += 1
        failure = self._judged(candidate)
        self._known[key] = failure is not None
        if failure is not None:
            self.plan, self.failure = candidate, failure
        if self._on_progress is not None:
            self._on_progress(self)
        return failure is not None


def ddmin(items: Sequence[T], fails: Callable[[Sequence[T]], bool]) -> Sequence[T]:
    """Return a failing subset of `items` from which no single item can be removed.

    This is the `ddmin` algorithm: remove one of n parts at a time, and double n whenever no part
    can be removed.
    """
    if items and fails(()):
        return ()
    parts = 2
    while len(items) >= 2:
        size = -(-len(items) // parts)
        for start in range(0, len(items), size):
            kept = [*items[:start], *items[start + size :]]
            if fails(kept):
                items, parts = kept, max(parts - 1, 2)
                break
        else:
            if size == 1:
                break
            parts = min(len(items), 2 * parts)
    return items


def _in_order(kept: Iterable[Sequence[Any]]) -> list[Any]:
    return sorted((step for unit in kept for step in unit), key=lambda step: step.at)


def _key(plan: Plan) -> str:
    return json.dumps(plan.to_data())
