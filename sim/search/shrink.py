"""Finds the smallest plan that still breaks the same invariant.

A failing plan has a hundred steps, of which a few matter. Each round cuts the plan off after the
failure, removes whole classes of faults, then nodes, then steps (delta debugging: halves, then
quarters, and so on), and simplifies the remaining values. A candidate replaces the plan if it
breaks the same invariant: a different one would be a different bug. Shrinking ends when a round
changes nothing, or when the time is over; the result is the smallest plan so far.

This works because every link and every node has its own random stream: removing a step does not
change what chance does elsewhere.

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
from coterie.sim.plans.runner import play
from coterie.sim.search import reductions
from coterie.sim.search.packet_recording import noted

T = TypeVar("T")

BUDGET_SECONDS = 60.0
"""Default limit on the real seconds that shrinking takes."""


FATES_MAX = 10
"""Limit on `fate` steps in a plan: more of them are harder to read than a probability. Our
choice."""


@dataclass(frozen=True, slots=True)
class Failure:
    """How a plan fails."""

    invariant: str
    time: float
    trace_hash: str


Judge = Callable[[Plan], Failure | None]
"""Plays a plan, and returns how it fails, or None."""

Say = Callable[["Shrinker"], None]
"""Called after every try, to show progress."""


class OutOfTimeError(Exception):
    """Ends shrinking when the budget is spent; the smallest plan so far is kept."""


def judge(invariant: str = "") -> Judge:
    """Make a judge that plays a plan and checks whether it breaks this invariant, or any."""

    def judged(plan: Plan) -> Failure | None:
        outcome = play(plan)
        for violation in outcome.violations:
            if invariant in {"", violation.invariant}:
                return Failure(violation.invariant, violation.time, outcome.trace_hash)
        return None

    return judged


class Shrinker:
    """Shrinks one plan."""

    def __init__(
        self, plan: Plan, failure: Failure, judged: Judge, *, budget: float, say: Say | None = None
    ) -> None:
        """`failure`: how `plan` fails; `judged`: a judge that accepts only this failure."""
        self.plan = plan
        self.failure = failure
        self.tries = 0
        self.budget = budget
        self.complete = False
        """Whether shrinking ended because no candidate was left, not because of the budget."""
        self._judged = judged
        self._began = perf_counter()
        self._say = say
        self._known: dict[str, bool] = {_key(plan): True}

    @property
    def seconds(self) -> float:
        """Real seconds since the start."""
        return perf_counter() - self._began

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
        least(reductions.units(steps), lambda kept: self._with_steps(_in_order(kept)))
        least(self.plan.in_order(), self._with_steps)
        self._single_datagrams()
        self._descend(reductions.simpler_values)

    def _single_datagrams(self) -> None:
        """Replace probabilities by `fate` steps for single datagrams, and remove those that do not
        matter. If more than `FATES_MAX` remain, the plan is not simpler, and the old one is kept.
        """
        before = self.plan, self.failure
        bad = [step for step in self.plan.steps if step.do == "link"]
        if not (self.plan.faults.chancy or bad):
            return
        steps = [step for step in self.plan.in_order() if step.do != "link"]
        fates = noted(self.plan)
        faults = self.plan.faults
        kept = Faults(delay=faults.delay, silent=faults.silent)
        self._certain = replace(self.plan, faults=kept)
        try:
            if fates and self._with_fates(steps, fates):
                least(fates, lambda kept: self._with_fates(steps, kept))
        finally:
            if sum(step.do == "fate" for step in self.plan.steps) > FATES_MAX:
                self.plan, self.failure = before

    def _with_fates(self, steps: Sequence[Step], fates: Sequence[Step]) -> bool:
        return self._fails(replace(self._certain, steps=tuple(_in_order([steps, fates]))))

    def _descend(self, candidates: Callable[[Plan], Iterable[Plan]]) -> None:
        """Replace the plan by the first candidate that still fails; repeat until none does."""
        taken = True
        while taken:
            taken = any(self._fails(candidate) for candidate in candidates(self.plan))

    def _with_steps(self, steps: Sequence[Any]) -> bool:
        return self._fails(replace(self.plan, steps=tuple(steps)))

    def _fails(self, candidate: Plan) -> bool:
        """Whether a candidate fails in the same way; if so, it replaces the plan."""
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
        if self._say is not None:
            self._say(self)
        return failure is not None


def least(items: Sequence[T], fails: Callable[[Sequence[T]], bool]) -> Sequence[T]:
    """The algorithm `ddmin`: a subset that still fails, but not without any one of its items.

    It removes one of n parts at a time, and doubles n whenever no part can be removed.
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
