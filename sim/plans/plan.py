"""A plan: a run as data, with its nodes, its faults, its steps and its seed.

A plan can be written by hand (a scenario, in TOML), drawn from a seed (`swarm.py`), saved, replayed
and made smaller (`shrink.py`). The version, the plan and its seed determine a run completely.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Self

from coterie.gossip import Timing
from coterie.sim.environment.event_queue import nanoseconds
from coterie.sim.environment.host import how_many
from coterie.sim.environment.network import Faults
from coterie.sim.errors import SimError
from coterie.sim.plans.actions import ACTIONS, Action
from coterie.sim.plans.thresholds import THRESHOLDS, checked
from coterie.sim.plans.timing_overrides import tuned

VERSION = 1
"""The version of the format. A plan of another version would be another run."""


class PlanError(SimError):
    """A plan is impossible. Nothing was run."""


@dataclass(frozen=True, slots=True)
class Step:
    """An action (`actions.py`) with its arguments, and the virtual second at which it happens."""

    at: float
    do: str
    arguments: Mapping[str, Any] = field(default_factory=dict)

    def action(self) -> Action:
        """The action of its name."""
        return ACTIONS[self.do]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """A whole run. `PlanError` when it is impossible."""

    nodes: int = 5
    seconds: float = 60.0
    seed: int = 0
    faults: Faults = field(default_factory=Faults)
    """The faults of the network, everywhere, until a step sets others."""
    timing: Mapping[str, float] = field(default_factory=dict)
    """The constants of `gossip.Timing` that differ from the usual (`timing_overrides.py`)."""
    thresholds: Mapping[str, float] = field(default_factory=dict)
    """The size and time thresholds that are lower than usual (`thresholds.py`)."""
    settle: float = 0.0
    """Virtual seconds after `seconds` in which a healed core has to agree (`liveness.py`); 0:
    none."""
    steps: tuple[Step, ...] = ()

    def __post_init__(self) -> None:
        if type(self.seed) is not int:
            raise PlanError(f"seed is an integer, not {self.seed!r}")
        try:
            names = {f"n{index}" for index in range(how_many(self.nodes))}
            nanoseconds(self.seconds, "seconds")
            nanoseconds(self.settle, "settle")
            tuned(self.timing)
            checked(self.thresholds)
            for number, step in enumerate(self.steps, 1):
                _check(number, step, names)
        except PlanError:
            raise
        except SimError as error:
            raise PlanError(str(error)) from None

    def in_order(self) -> list[Step]:
        """The steps by time; those of one moment in the order of the plan."""
        return sorted(self.steps, key=lambda step: step.at)

    def to_data(self) -> dict[str, Any]:
        """Plain data, without the settings that have their default."""
        usual = Plan()
        data: dict[str, Any] = {"version": VERSION}
        for each in fields(self):
            value = getattr(self, each.name)
            value = dict(value) if isinstance(value, Mapping) else value
            if each.name not in {"steps", "faults"} and value != getattr(usual, each.name):
                data[each.name] = value
        faults = {
            name: value for name, value in asdict(self.faults).items()
            if value != getattr(usual.faults, name)
        }  # fmt: skip
        if faults:
            data["faults"] = faults
        if self.steps:
            data["steps"] = [{"at": s.at, "do": s.do, **s.arguments} for s in self.steps]
        return data

    @classmethod
    def from_data(cls, data: Any) -> Self:
        """The plan from `to_data`, or one written by hand. `PlanError` for anything else."""
        known = {each.name for each in fields(cls)} | {"version"}
        table(data, "a plan", known)
        version = data.get("version", VERSION)
        if type(version) is not int or version != VERSION:
            raise PlanError(f"a plan of version {version!r}: this is version {VERSION}")
        given = {key: value for key, value in data.items() if key != "version"}
        faults = given.get("faults", {})
        table(faults, "faults", {each.name for each in fields(Faults)})
        table(given.get("timing", {}), "timing", {each.name for each in fields(Timing)})
        table(given.get("thresholds", {}), "thresholds", {*THRESHOLDS})
        steps = given.get("steps", [])
        if type(steps) is not list:
            raise PlanError(f"steps is a list, not {steps!r}")
        try:
            given["faults"] = Faults(**faults)
        except SimError as error:
            raise PlanError(f"faults: {error}") from None
        given["steps"] = tuple(_step(number, step) for number, step in enumerate(steps, 1))
        return cls(**given)


def table(data: Any, what: str, known: set[str]) -> None:
    """`PlanError` unless `data` is a table with none but these keys."""
    if type(data) is not dict:
        raise PlanError(f"{what} is a table, not {data!r}")
    for key in data:
        if key not in known:
            raise PlanError(f"{what}: unknown key {key!r}; known are {', '.join(sorted(known))}")


def _check(number: int, step: Step, nodes: set[str]) -> None:
    """`PlanError`, with the number of the step, for an impossible one."""
    where = f"step {number} (at {step.at}, {step.do})"
    try:
        nanoseconds(step.at, "at")
        if step.do not in ACTIONS:
            raise SimError(f"there is no such action; there are {', '.join(ACTIONS)}")
        step.action().check(step.arguments, nodes)
    except SimError as error:
        raise PlanError(f"{where}: {error}") from None


def _step(number: int, data: Any) -> Step:
    if type(data) is not dict or "at" not in data or type(data.get("do")) is not str:
        raise PlanError(f"step {number} says when (at) and what (do), and this does not: {data!r}")
    return Step(data["at"], data["do"], {k: v for k, v in data.items() if k not in {"at", "do"}})
