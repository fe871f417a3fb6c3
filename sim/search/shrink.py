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

import json
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from math import ceil
from time import perf_counter

from coterie.sim.environment.faults import Faults
from coterie.sim.plans.actions import Category
from coterie.sim.plans.expectations import EXPECTED
from coterie.sim.plans.plan import END, Plan, Step
from coterie.sim.plans.runner import run_plan
from coterie.sim.search import reductions
from coterie.sim.search.packet_recording import record_packet_outcomes

BUDGET_SECONDS = 60.0
"""Default limit on the real seconds that shrinking takes."""

MAX_FATE_STEPS = 10
"""Maximum number of `fate` steps in a plan. Each fixes the loss, delay or duplication of a single
datagram. More would be harder to read than a probability.
"""


@dataclass(frozen=True, slots=True)
class Failure:
    """How a plan fails."""

    invariant: str
    time: float
    trace_hash: str
    node: str = ""
    detail: str = ""


FailureTest = Callable[[Plan], Failure | None]
"""Runs a plan and returns its failure, or None if it passes."""

ProgressCallback = Callable[["Shrinker"], None]
"""Called after every attempt."""


class OutOfTimeError(Exception):
    """Ends shrinking when the budget is spent; the smallest plan so far is kept."""


def find_failure(plan: Plan, invariant: str = "") -> Failure | None:
    """Run `plan` and return its violation of `invariant`, or of any invariant if that is empty."""
    outcome = run_plan(plan)
    for violation in outcome.violations:
        if invariant in {"", violation.invariant}:
            return Failure(
                violation.invariant,
                violation.time,
                outcome.trace_hash,
                violation.node,
                violation.detail,
            )
    return None


def same_failure_test(plan: Plan, failure: Failure) -> FailureTest:
    """Return the test that accepts only the plans that fail as `plan` does.

    Almost any plan fails an expectation: it only has to omit the writes, or read before they have
    replicated. A candidate must therefore read the same wrong value, and keep the writes to that
    value and the time that they have to replicate.
    """
    if failure.invariant != EXPECTED.name:
        return partial(find_failure, invariant=failure.invariant)

    def has_failed(step: Step) -> bool:
        """Return whether the plan still fails if `step` is its only expectation."""
        others = [other for other in plan.steps if other.do != "expect" or other is step]
        return find_failure(replace(plan, steps=tuple(others))) == failure

    failed = next(
        step
        for step in plan.in_order()
        if step.do == "expect"
        and step.arguments["node"] == failure.node
        and failure.detail.startswith(step.arguments["name"])
        and has_failed(step)
    )
    name = failed.arguments["name"]

    def premises(candidate: Plan) -> object:
        writes = [
            step
            for step in candidate.in_order()
            if step.action().category in (Category.WRITE, Category.BATCH)
            and step.arguments.get("name", name) == name
            and step.at <= min(failure.time, plan.seconds)
        ]
        ending = candidate.seconds, candidate.settle, candidate.heal_all
        return failed in candidate.steps, writes, ending if failed.at == END else None

    def test(candidate: Plan) -> Failure | None:
        found = find_failure(candidate) if premises(candidate) == premises(plan) else None
        is_same = found is not None and (found.node, found.detail) == (failure.node, failure.detail)
        return found if is_same else None

    return test


class Shrinker:
    """Shrinks one plan."""

    def __init__(
        self,
        plan: Plan,
        failure: Failure,
        test: FailureTest,
        *,
        budget: float,
        on_progress: ProgressCallback | None = None,
    ) -> None:
        """Start from `plan` and its `failure`. `test` must accept only the same failure."""
        self.plan = plan
        self.failure = failure
        self.attempts = 0
        self.budget = budget
        self.is_complete = False
        """Whether shrinking tried every candidate before the budget ran out."""
        self._test = test
        self._started_at = perf_counter()
        self._on_progress = on_progress
        self._results: dict[str, bool] = {_cache_key(plan): True}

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
                self._run_round()
            self.is_complete = True
        except OutOfTimeError:
            pass
        return self.plan

    def _run_round(self) -> None:
        self._reduce_greedily(lambda plan: reductions.truncated(plan, self.failure.time))
        self._reduce_greedily(reductions.without_classes)
        self._reduce_greedily(reductions.fewer_nodes)
        steps = self.plan.in_order()
        ddmin(reductions.fault_groups(steps), lambda kept: self._try_steps(_in_order(kept)))
        ddmin(self.plan.in_order(), self._try_steps)
        self._isolate_datagram_faults()
        self._reduce_greedily(reductions.simpler_values)

    def _isolate_datagram_faults(self) -> None:
        """Replace fault probabilities with a minimal set of at most `MAX_FATE_STEPS` steps."""
        plan = self.plan
        failure = self.failure
        other_steps = [step for step in plan.in_order() if step.do != "link"]
        has_link_steps = len(other_steps) < len(plan.steps)
        if not (plan.faults.has_faults or has_link_steps):
            return
        fates = record_packet_outcomes(plan)
        faults = Faults(delay=plan.faults.delay, silent=plan.faults.silent)

        def try_fates(kept: Sequence[Step]) -> bool:
            return self._try(replace(plan, faults=faults, steps=_in_order([other_steps, kept])))

        try:
            if fates and try_fates(fates):
                ddmin(fates, try_fates)
        finally:
            if sum(step.do == "fate" for step in self.plan.steps) > MAX_FATE_STEPS:
                self.plan = plan
                self.failure = failure

    def _reduce_greedily(self, candidates: Callable[[Plan], Iterable[Plan]]) -> None:
        """Replace the plan by the first candidate that still fails; repeat until none does."""
        improved = True
        while improved:
            improved = any(self._try(candidate) for candidate in candidates(self.plan))

    def _try_steps(self, steps: Sequence[Step]) -> bool:
        return self._try(replace(self.plan, steps=tuple(steps)))

    def _try(self, candidate: Plan) -> bool:
        """Return whether `candidate` fails in the same way, and adopt it if so."""
        key = _cache_key(candidate)
        if key in self._results:
            # Never return to an earlier failing plan, or the reductions could cycle.
            return self._results[key] and candidate == self.plan
        if self.seconds > self.budget:
            raise OutOfTimeError
        self.attempts += 1
        failure = self._test(candidate)
        self._results[key] = failure is not None
        if failure is not None:
            self.plan = candidate
            self.failure = failure
        if self._on_progress is not None:
            self._on_progress(self)
        return failure is not None


def ddmin[T](items: Sequence[T], fails: Callable[[Sequence[T]], bool]) -> Sequence[T]:
    """Return a failing subset of `items` from which no single item can be removed.

    This is the `ddmin` algorithm: remove one of n parts at a time, and double n whenever no part
    can be removed.
    """
    if items and fails(()):
        return ()
    parts = 2
    while len(items) >= 2:
        size = ceil(len(items) / parts)
        for start in range(0, len(items), size):
            kept = [*items[:start], *items[start + size :]]
            if fails(kept):
                items = kept
                parts = max(parts - 1, 2)
                break
        else:
            if size == 1:
                break
            parts = min(len(items), 2 * parts)
    return items


def _in_order(groups: Iterable[Sequence[Step]]) -> tuple[Step, ...]:
    return tuple(sorted(chain.from_iterable(groups), key=lambda step: step.at))


def _cache_key(plan: Plan) -> str:
    return json.dumps(plan.to_data())
