"""Generators of the simpler plans that the shrinker tries.

Each function takes a plan and yields valid candidates, smallest first. The caller checks whether a
candidate still fails.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import fields, replace
from math import ceil, floor
from typing import Any

from coterie.sim.environment.faults import Faults
from coterie.sim.errors import SimError
from coterie.sim.plans.actions import ACTIONS
from coterie.sim.plans.arguments import FREE_TEXT_CHECKS
from coterie.sim.plans.plan import Plan, Step

Rename = Callable[[str], str | None]
"""Maps a node name to its new name, or to None if the node was removed."""

SEPARATELY_REDUCED_FIELDS = frozenset({"nodes", "seconds", "seed", "steps", "faults"})
"""Plan fields that have dedicated reductions instead of being reset to their defaults."""


def changed(plan: Plan, **values: Any) -> Iterator[Plan]:
    """Yield `plan` with `values` replaced, if the result is valid and different."""
    try:
        candidate = replace(plan, **values)
    except SimError:
        return
    if candidate != plan:
        yield candidate


# Fewer parts.


def cut(plan: Plan, time: float) -> Iterator[Plan]:
    """Yield `plan` truncated after the failure at `time`."""
    end = min(plan.seconds, float(ceil(time)))
    before = tuple(step for step in plan.in_order() if step.at <= time)
    settle = plan.settle if time > plan.seconds else 0.0
    yield from changed(plan, seconds=end, steps=before, settle=settle)


def without_classes(plan: Plan) -> Iterator[Plan]:
    """Yield plans with a fault class removed or a setting reset to its default."""
    yield from changed(plan, faults=Faults())
    for sort in ("fault", "data", "messaging"):
        kept = tuple(step for step in plan.steps if getattr(step.action(), sort))
        yield from changed(plan, steps=kept)
    for sort in ("data", "messaging"):
        kept = tuple(step for step in plan.steps if not getattr(step.action(), sort))
        yield from changed(plan, steps=kept)
    for each in fields(Plan):
        if each.name not in SEPARATELY_REDUCED_FIELDS:
            yield from changed(plan, **{each.name: getattr(Plan(), each.name)})
            yield from _without_keys(plan, each.name)
    for each in fields(Faults):
        default = getattr(Faults(), each.name)
        yield from changed(plan, faults=replace(plan.faults, **{each.name: default}))
    for name in dict.fromkeys(step.do for step in plan.steps):
        kept = tuple(step for step in plan.steps if step.do != name)
        yield from changed(plan, steps=kept)


def _without_keys(plan: Plan, name: str) -> Iterator[Plan]:
    """Yield plans with one entry removed from the mapping field `name`."""
    table = getattr(plan, name)
    for removed in table if isinstance(table, Mapping) else ():
        yield from changed(plan, **{name: {k: v for k, v in table.items() if k != removed}})


def fewer_nodes(plan: Plan) -> Iterator[Plan]:
    """Yield plans without unreferenced nodes, then plans without one node and its steps."""
    named = [int(name[1:]) for step in plan.steps for name in _names(step, plan)]
    for count in dict.fromkeys((2, 3, 1 + max(named, default=0))):
        if count < plan.nodes and count > max(named, default=0):
            yield from changed(plan, nodes=count)
    for removed in range(plan.nodes - 1, -1, -1):
        yield from _renamed(plan, _remove_node(removed), plan.nodes - 1)


def units(steps: Iterable[Step]) -> list[tuple[Step, ...]]:
    """Pair the steps that start and end each fault, and return the groups in start order."""
    groups: list[list[Step]] = []
    for step in steps:
        started = step.action().ends
        for unit in reversed(groups):
            if len(unit) == 1 and unit[0].do in started and _has_same_target(step, unit[0]):
                unit.append(step)
                break
        else:
            groups.append([step])
    return [tuple(unit) for unit in groups]


# Simpler values.


def simpler_values(plan: Plan) -> Iterator[Plan]:
    """Yield plans with one simpler time, argument, duration, intensity or node number."""
    yield from _shorter(plan)
    for position, step in enumerate(plan.steps):
        for at in _rounder(step.at):
            yield from _with_step(plan, position, replace(step, at=at))
        for key, value in step.arguments.items():
            less = {k: v for k, v in step.arguments.items() if k != key}
            yield from _with_step(plan, position, replace(step, arguments=less))
            for other in _smaller(value):
                yield from _with_step(
                    plan, position, replace(step, arguments={**step.arguments, key: other})
                )
    for each in fields(Faults):
        given = getattr(plan.faults, each.name)
        for value in _smaller(given) if given != getattr(Faults(), each.name) else ():
            try:
                faults = replace(plan.faults, **{each.name: value})
            except SimError:
                continue
            yield from changed(plan, faults=faults)
    yield from _lower_numbers(plan)


def _shorter(plan: Plan) -> Iterator[Plan]:
    """Yield plans with less time between two steps or after the last step.

    The settling time is unchanged, because a core that merely needs longer to converge has not
    failed.
    """
    steps = tuple(plan.in_order())
    moments = [0.0, *(step.at for step in steps), plan.seconds]
    for position in range(1, len(moments)):
        gap = moments[position] - moments[position - 1]
        for surplus in (floor(gap), floor(gap - 1), floor(gap / 2)):
            if surplus > 0:
                later = tuple(
                    step if index < position - 1 else replace(step, at=round(step.at - surplus, 9))
                    for index, step in enumerate(steps)
                )
                yield from changed(plan, steps=later, seconds=round(plan.seconds - surplus, 9))


def _with_step(plan: Plan, position: int, step: Step) -> Iterator[Plan]:
    steps = (*plan.steps[:position], step, *plan.steps[position + 1 :])
    yield from changed(plan, steps=tuple(sorted(steps, key=lambda each: each.at)))


def _rounder(value: float) -> Iterator[float]:
    """Yield `value` rounded to integers, then to fewer digits. Yield nothing for an integer."""
    if value != int(value):
        yield from dict.fromkeys((float(round(value)), float(floor(value)), float(ceil(value))))
        yield from (each for each in (round(value, 1), round(value, 2)) if each != value)


def _smaller(value: Any) -> Iterator[Any]:
    """Yield smaller or rounder numbers, or lists with one entry removed."""
    if isinstance(value, list):
        for position, entry in enumerate(value):
            yield [*value[:position], *value[position + 1 :]]
            for other in _smaller(entry) if isinstance(entry, list) else ():
                yield [*value[:position], other, *value[position + 1 :]]
        return
    if isinstance(value, bool) or not isinstance(value, int | float) or not value:
        return
    if isinstance(value, int):
        yield from dict.fromkeys(less for less in (0, 1, value // 2) if abs(less) < abs(value))
        return
    yield 0.0
    yield from _rounder(value)
    rough = float(f"{value:.1g}")
    yield from dict.fromkeys(less for less in (rough, rough / 2) if abs(less) < abs(value))


# The names of nodes.


def _lower_numbers(plan: Plan) -> Iterator[Plan]:
    """Yield plans that swap a referenced node with a lower-numbered unreferenced node."""
    named = {name for step in plan.steps for name in _names(step, plan)}
    for high in range(plan.nodes - 1, 0, -1):
        for low in range(high):
            if f"n{high}" in named and f"n{low}" not in named:
                yield from _renamed(plan, _swap_nodes(f"n{high}", f"n{low}"), plan.nodes)


def _swap_nodes(a: str, b: str) -> Rename:
    """Return a renaming that swaps nodes `a` and `b`."""
    places = {a: b, b: a}
    return lambda name: places.get(name, name)


def _remove_node(removed: int) -> Rename:
    """Return a renaming that removes node `removed` and renumbers the higher nodes."""

    def rename(name: str) -> str | None:
        index = int(name[1:])
        return None if index == removed else f"n{index - (index > removed)}"

    return rename


def _renamed(plan: Plan, rename: Rename, nodes: int) -> Iterator[Plan]:
    """Yield `plan` with its nodes renamed, dropping steps that need a removed node."""
    names = {f"n{index}" for index in range(nodes)}
    steps = []
    for step in plan.steps:
        try:
            arguments = {
                key: value if _is_text(step, key) else _rename(value, rename, plan)
                for key, value in step.arguments.items()
            }
            step.action().check(arguments, names)
        except (KeyError, SimError):
            continue
        steps.append(replace(step, arguments=arguments))
    if nodes:
        yield from changed(plan, steps=tuple(steps), nodes=nodes)


def _rename(value: Any, rename: Rename, plan: Plan) -> Any:
    """Rename the nodes in `value`, dropping removed nodes from lists.

    Raises `KeyError` if `value` itself is a removed node.
    """
    if isinstance(value, list):
        kept = (each for each in value if not _is_node(each, plan) or rename(each) is not None)
        return [_rename(each, rename, plan) for each in kept]
    if not _is_node(value, plan):
        return value
    name = rename(value)
    if name is None:
        raise KeyError(value)
    return name


def _names(step: Step, plan: Plan) -> Iterator[str]:
    """Yield the nodes that `step` refers to."""
    for key, value in step.arguments.items():
        if not _is_text(step, key):
            yield from _nodes_in(value, plan)


def _nodes_in(value: Any, plan: Plan) -> Iterator[str]:
    if isinstance(value, list):
        for each in value:
            yield from _nodes_in(each, plan)
    elif _is_node(value, plan):
        yield value


def _is_node(value: Any, plan: Plan) -> bool:
    digits = value[1:] if isinstance(value, str) and value[:1] == "n" else ""
    return digits.isdecimal() and int(digits) < plan.nodes


def _is_text(step: Step, key: str) -> bool:
    """Return whether an argument is free text, in which "n1" is not a node name."""
    return ACTIONS[step.do].arguments[key].check in FREE_TEXT_CHECKS


def _has_same_target(end: Step, start: Step) -> bool:
    """Return whether two steps target the same node, link or cut. An untargeted end matches all."""
    return _subject(end) in {(), _subject(start)}


def _subject(step: Step) -> tuple[Any, ...]:
    return tuple(step.arguments[key] for key in ("node", "a", "b", "name") if key in step.arguments)
