"""Generators of the simpler plans that the shrinker tries.

Each function takes a plan and yields valid candidates, smallest first. The caller checks whether a
candidate still fails.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import fields, replace
from math import ceil, floor
from typing import Any

from coterie.sim.environment.faults import Faults
from coterie.sim.errors import SimError
from coterie.sim.plans.actions import ACTIONS, Category
from coterie.sim.plans.arguments import FREE_TEXT_CHECKS
from coterie.sim.plans.plan import END, Plan, Step

Rename = Callable[[str], str | None]
"""Maps a node name to its new name, or to None if the node was removed."""

SEPARATELY_REDUCED_FIELDS = frozenset({"nodes", "seconds", "seed", "steps", "faults"})
"""Plan fields that have dedicated reductions instead of being reset to their defaults."""


def _variant(plan: Plan, **values: Any) -> Iterator[Plan]:
    """Yield `plan` with `values` replaced, if the result is valid and different."""
    try:
        candidate = replace(plan, **values)
    except SimError:
        return
    if candidate != plan:
        yield candidate


# Fewer parts.


def truncated(plan: Plan, time: float) -> Iterator[Plan]:
    """Yield `plan` truncated after the failure at `time`."""
    end = min(plan.seconds, float(ceil(time)))
    last = END if time >= plan.seconds else time
    before = tuple(step for step in plan.in_order() if step.at <= time or step.at == last)
    settle = plan.settle if time > plan.seconds else 0.0
    yield from _variant(plan, seconds=end, steps=before, settle=settle)


def without_classes(plan: Plan) -> Iterator[Plan]:
    """Yield plans with a fault class removed or a setting reset to its default."""
    yield from _variant(plan, faults=Faults())
    for category in (Category.FAULT, Category.WRITE, Category.CALL):
        kept = tuple(step for step in plan.steps if step.action().category is category)
        yield from _variant(plan, steps=kept)
    for category in (Category.WRITE, Category.CALL):
        kept = tuple(step for step in plan.steps if step.action().category is not category)
        yield from _variant(plan, steps=kept)
    for field in fields(Plan):
        if field.name not in SEPARATELY_REDUCED_FIELDS:
            yield from _variant(plan, **{field.name: getattr(Plan(), field.name)})
            yield from _without_keys(plan, field.name)
    for field in fields(Faults):
        default = getattr(Faults(), field.name)
        yield from _variant(plan, faults=replace(plan.faults, **{field.name: default}))
    for name in dict.fromkeys(step.do for step in plan.steps):
        kept = tuple(step for step in plan.steps if step.do != name)
        yield from _variant(plan, steps=kept)


def _without_keys(plan: Plan, name: str) -> Iterator[Plan]:
    """Yield plans with one entry removed from the mapping field `name`."""
    table = getattr(plan, name)
    if isinstance(table, Mapping):
        for removed in table:
            yield from _variant(plan, **{name: {k: v for k, v in table.items() if k != removed}})


def fewer_nodes(plan: Plan) -> Iterator[Plan]:
    """Yield plans without unreferenced nodes, then plans without one node and its steps."""
    referenced = [int(name[1:]) for step in plan.steps for name in _referenced_nodes(step, plan)]
    min_count = 1 + max(referenced, default=0)
    for count in dict.fromkeys((2, 3, min_count)):
        if min_count <= count < plan.nodes:
            yield from _variant(plan, nodes=count)
    for removed in range(plan.nodes - 1, -1, -1):
        yield from _renamed(plan, _remove_node(removed), plan.nodes - 1)


def fault_groups(steps: Iterable[Step]) -> list[tuple[Step, ...]]:
    """Pair the steps that start and end each fault, and return the groups in start order."""
    groups: list[list[Step]] = []
    for step in steps:
        undone = step.action().undoes
        for group in reversed(groups):
            if len(group) == 1 and group[0].do in undone and _has_same_target(step, group[0]):
                group.append(step)
                break
        else:
            groups.append([step])
    return [tuple(group) for group in groups]


# Simpler values.


def simpler_values(plan: Plan) -> Iterator[Plan]:
    """Yield plans with one simpler time, argument, duration, intensity or node number."""
    yield from _shorter(plan)
    for position, step in enumerate(plan.steps):
        for at in _rounder(step.at):
            yield from _with_step(plan, position, replace(step, at=at))
        for key, value in step.arguments.items():
            remaining = {k: v for k, v in step.arguments.items() if k != key}
            yield from _with_step(plan, position, replace(step, arguments=remaining))
            for smaller in _smaller(value):
                arguments = {**step.arguments, key: smaller}
                yield from _with_step(plan, position, replace(step, arguments=arguments))
    for field in fields(Faults):
        current = getattr(plan.faults, field.name)
        if current == getattr(Faults(), field.name):
            continue
        for value in _smaller(current):
            try:
                faults = replace(plan.faults, **{field.name: value})
            except SimError:
                continue
            yield from _variant(plan, faults=faults)
    yield from _lower_numbers(plan)


def _shorter(plan: Plan) -> Iterator[Plan]:
    """Yield plans with less time between two steps or after the last step.

    `plan.settle` is unchanged, because nodes that merely need longer to converge have not failed.
    """
    steps = tuple(plan.in_order())
    times = [0.0, *(step.at for step in steps if step.at != END), plan.seconds]
    for position in range(1, len(times)):
        gap = times[position] - times[position - 1]
        for saving in (floor(gap), floor(gap - 1), floor(gap / 2)):
            if saving > 0:
                shifted = tuple(
                    step if index < position - 1 else replace(step, at=round(step.at - saving, 9))
                    for index, step in enumerate(steps)
                )
                yield from _variant(plan, steps=shifted, seconds=round(plan.seconds - saving, 9))


def _with_step(plan: Plan, position: int, step: Step) -> Iterator[Plan]:
    steps = (*plan.steps[:position], step, *plan.steps[position + 1 :])
    yield from _variant(plan, steps=tuple(sorted(steps, key=lambda other: other.at)))


def _rounder(value: float) -> Iterator[float]:
    """Yield `value` rounded to integers, then to fewer digits. Yield nothing for an integer."""
    if value != END and value != int(value):
        yield from dict.fromkeys((float(round(value)), float(floor(value)), float(ceil(value))))
        yield from (rounded for rounded in (round(value, 1), round(value, 2)) if rounded != value)


def _smaller(value: Any) -> Iterator[Any]:
    """Yield smaller or rounder numbers, or lists with one entry removed."""
    if isinstance(value, list):
        for position, entry in enumerate(value):
            yield [*value[:position], *value[position + 1 :]]
            if isinstance(entry, list):
                for other in _smaller(entry):
                    yield [*value[:position], other, *value[position + 1 :]]
        return
    if isinstance(value, bool) or not isinstance(value, int | float) or not value:
        return
    if isinstance(value, int):
        yield from dict.fromkeys(lower for lower in (0, 1, value // 2) if abs(lower) < abs(value))
        return
    yield 0.0
    yield from _rounder(value)
    rough = float(f"{value:.1g}")
    yield from dict.fromkeys(lower for lower in (rough, rough / 2) if abs(lower) < abs(value))


# The names of nodes.


def _lower_numbers(plan: Plan) -> Iterator[Plan]:
    """Yield plans that swap a referenced node with a lower-numbered unreferenced node."""
    referenced = {name for step in plan.steps for name in _referenced_nodes(step, plan)}
    for high in range(plan.nodes - 1, 0, -1):
        for low in range(high):
            if f"n{high}" in referenced and f"n{low}" not in referenced:
                yield from _renamed(plan, _swap_nodes(f"n{high}", f"n{low}"), plan.nodes)


def _swap_nodes(a: str, b: str) -> Rename:
    swapped = {a: b, b: a}
    return lambda name: swapped.get(name, name)


def _remove_node(removed: int) -> Rename:
    """Return a renaming that removes node `removed` and renumbers the higher nodes."""

    def rename(name: str) -> str | None:
        index = int(name[1:])
        if index == removed:
            return None
        return f"n{index - 1}" if index > removed else name

    return rename


def _renamed(plan: Plan, rename: Rename, nodes: int) -> Iterator[Plan]:
    """Yield `plan` with its nodes renamed, dropping steps that need a removed node."""
    names = {f"n{index}" for index in range(nodes)}
    steps = []
    for step in plan.steps:
        try:
            arguments = {
                key: value if _is_free_text(step, key) else _rename(value, rename, plan)
                for key, value in step.arguments.items()
            }
            step.action().check(arguments, names)
        except KeyError, SimError:
            continue
        steps.append(replace(step, arguments=arguments))
    if nodes:
        yield from _variant(plan, steps=tuple(steps), nodes=nodes)


def _rename(value: Any, rename: Rename, plan: Plan) -> Any:
    """Rename the nodes in `value`, dropping removed nodes from lists.

    Raises `KeyError` if `value` itself is a removed node.
    """
    if isinstance(value, list):
        kept = (item for item in value if not _is_node(item, plan) or rename(item) is not None)
        return [_rename(item, rename, plan) for item in kept]
    if not _is_node(value, plan):
        return value
    name = rename(value)
    if name is None:
        raise KeyError(value)
    return name


def _referenced_nodes(step: Step, plan: Plan) -> Iterator[str]:
    for key, value in step.arguments.items():
        if not _is_free_text(step, key):
            yield from _nodes_in(value, plan)


def _nodes_in(value: Any, plan: Plan) -> Iterator[str]:
    if isinstance(value, list):
        for item in value:
            yield from _nodes_in(item, plan)
    elif _is_node(value, plan):
        yield value


def _is_node(value: Any, plan: Plan) -> bool:
    digits = value[1:] if isinstance(value, str) and value[:1] == "n" else ""
    return digits.isdecimal() and int(digits) < plan.nodes


def _is_free_text(step: Step, key: str) -> bool:
    """Return whether an argument is free text, in which "n1" is not a node name."""
    return ACTIONS[step.do].arguments[key].check in FREE_TEXT_CHECKS


def _has_same_target(end: Step, start: Step) -> bool:
    """Return whether two steps target the same node, link or cut. An untargeted end matches all."""
    return _target(end) in {(), _target(start)}


def _target(step: Step) -> tuple[Any, ...]:
    return tuple(step.arguments[key] for key in ("node", "a", "b", "name") if key in step.arguments)
