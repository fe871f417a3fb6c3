"""The `Plan` class, and its conversion from and to plain data.

A plan can be written by hand as a TOML scenario or generated from a seed (`sim/search/swarm.py`).
Plans can be saved, replayed and minimized (`sim/search/shrink.py`). Together with the version of
coterie, a plan fully determines a run.
"""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields
from math import inf
from typing import Any, Self

from coterie.gossip import Timing
from coterie.sim.environment.event_queue import nanoseconds
from coterie.sim.environment.host import check_node_count
from coterie.sim.environment.network import Faults
from coterie.sim.errors import SimError
from coterie.sim.plans.actions import ACTIONS, Action
from coterie.sim.plans.thresholds import THRESHOLDS, check_thresholds
from coterie.sim.plans.timing_overrides import build_timing

VERSION = 1
"""The version of the plan format. A plan with a different version would produce a different run."""

END = inf
"""The time of an expectation that is checked after `settle`. A file spells it `at = "end"`."""


class PlanError(SimError):
    """A plan is invalid. Nothing was run."""


@dataclass(frozen=True, slots=True)
class Step:
    """An action from `actions.py`, its arguments, and its virtual time in seconds."""

    at: float
    do: str
    arguments: Mapping[str, Any] = field(default_factory=dict)

    def action(self) -> Action:
        """Return the action that `do` names."""
        return ACTIONS[self.do]


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The description of a complete run. The constructor raises `PlanError` if it is invalid."""

    nodes: int = 5
    seconds: float = 60.0
    seed: int = 0
    faults: Faults = field(default_factory=Faults)
    """The network-wide faults. Steps can override these for individual links."""
    timing: Mapping[str, float] = field(default_factory=dict)
    """Overrides for the fields of `gossip.Timing`. See `timing_overrides.py`."""
    thresholds: Mapping[str, float] = field(default_factory=dict)
    """Lowered size and time thresholds. See `thresholds.py`."""
    settle: float = 0.0
    """The virtual seconds after the end of the plan in which the healed nodes must converge. Zero
    skips this check. See `liveness.py`.
    """
    heal_all: bool = False
    """Whether `settle` heals every node, instead of a majority that the seed selects."""
    steps: tuple[Step, ...] = ()

    def __post_init__(self) -> None:
        if type(self.seed) is not int:
            raise PlanError(f"seed must be an integer, got {self.seed!r}")
        if type(self.heal_all) is not bool:
            raise PlanError(f"heal_all must be true or false, got {self.heal_all!r}")
        try:
            names = {f"n{index}" for index in range(check_node_count(self.nodes))}
            nanoseconds(self.seconds, "seconds")
            nanoseconds(self.settle, "settle")
            build_timing(self.timing)
            check_thresholds(self.thresholds)
            for number, step in enumerate(self.steps, 1):
                _check_step(number, step, names)
        except SimError as error:
            raise PlanError(str(error)) from None

    def in_order(self) -> list[Step]:
        """Return the steps sorted by time. Simultaneous steps keep their order in the plan."""
        return sorted(self.steps, key=lambda step: step.at)

    def warnings(self) -> list[str]:
        """Describe the parts of the plan that are valid but have no effect."""
        warnings = []
        late = [(n, step) for n, step in enumerate(self.steps, 1) if self.seconds < step.at < END]
        if late:
            number, step = late[0]
            others = f" and {len(late) - 1} more" if len(late) > 1 else ""
            hint = ', or use at = "end"' if step.do == "expect" else ""
            warnings.append(
                f"step {number} (at {step.at}, {step.do}){others} will not run, because the plan "
                f"ends at {self.seconds:g} s; try: increase seconds{hint}"
            )
        if self.heal_all and not self.settle:
            warnings.append("heal_all has no effect without settle; try: add settle = 30")
        return warnings

    def to_data(self) -> dict[str, Any]:
        """Return the plan as plain data, omitting settings that have their default values."""
        defaults = Plan()
        data: dict[str, Any] = {"version": VERSION}
        for declared in fields(self):
            value = getattr(self, declared.name)
            value = dict(value) if isinstance(value, Mapping) else value
            is_default = value == getattr(defaults, declared.name)
            if declared.name not in {"steps", "faults"} and not is_default:
                data[declared.name] = value
        faults = {
            name: value for name, value in asdict(self.faults).items()
            if value != getattr(defaults.faults, name)
        }  # fmt: skip
        if faults:
            data["faults"] = faults
        if self.steps:
            data["steps"] = [
                {"at": _spell_time(step), "do": step.do, **step.arguments} for step in self.steps
            ]
        return data

    @classmethod
    def from_data(cls, data: Any) -> Self:
        """Parse the output of `to_data` or a hand-written plan. Raise `PlanError` if invalid."""
        known = {declared.name for declared in fields(cls)} | {"version"}
        check_table(data, "a plan", known)
        version = data.get("version", VERSION)
        # JSON has a single number type, and some tools write 1 as 1.0.
        if type(version) not in (int, float) or version != VERSION:
            raise PlanError(f"unsupported plan version {version!r}; expected version {VERSION}")
        values = {key: value for key, value in data.items() if key != "version"}
        faults = values.get("faults", {})
        check_table(faults, "faults", {declared.name for declared in fields(Faults)})
        check_table(
            values.get("timing", {}), "timing", {declared.name for declared in fields(Timing)}
        )
        check_table(values.get("thresholds", {}), "thresholds", set(THRESHOLDS))
        steps = values.get("steps", [])
        if type(steps) is not list:
            raise PlanError(f"steps must be a list, got {steps!r}")
        try:
            values["faults"] = Faults(**faults)
        except SimError as error:
            raise PlanError(f"faults: {error}") from None
        values["steps"] = tuple(_parse_step(number, step) for number, step in enumerate(steps, 1))
        return cls(**values)


def check_table(data: Any, label: str, known: set[str]) -> None:
    """Raise `PlanError` unless `data` is a table whose keys are all in `known`."""
    if type(data) is not dict:
        raise PlanError(f"{label} must be a table, got {data!r}")
    for key in data:
        if key not in known:
            expected = ", ".join(sorted(known))
            raise PlanError(f"{label}: unknown key {key!r}; expected one of {expected}")


def _check_step(number: int, step: Step, nodes: set[str]) -> None:
    """Raise a `PlanError` that includes the step's `number` if `step` is invalid."""
    location = f"step {number} (at {_spell_time(step)}, {step.do})"
    try:
        if step.at != END:
            nanoseconds(step.at, "at")
        elif step.do != "expect":
            raise SimError("at must be a number of seconds; only expect can run at the end")
        if step.do not in ACTIONS:
            raise SimError(f"unknown action; expected one of {', '.join(ACTIONS)}")
        step.action().check(step.arguments, nodes)
    except SimError as error:
        raise PlanError(f"{location}: {error}") from None


def _parse_step(number: int, data: Any) -> Step:
    if type(data) is not dict or "at" not in data or type(data.get("do")) is not str:
        raise PlanError(f"step {number} must have a time (at) and an action (do), got {data!r}")
    at = END if data["at"] == "end" else data["at"]
    return Step(at, data["do"], {k: v for k, v in data.items() if k not in {"at", "do"}})


def _spell_time(step: Step) -> float | str:
    return "end" if step.at == END else step.at
