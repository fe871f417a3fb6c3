"""The plan step `expect`, which fails the run unless a node holds the expected value.

The failure is reported as a violation, so that every tool for plans handles it. Unlike the other
invariants, it indicates a wrong assumption in the plan and not a bug in coterie.
"""

from collections.abc import Mapping
from functools import reduce
from typing import Any

from coterie.crdt import CrdtError
from coterie.sim.errors import SimError
from coterie.sim.invariants import Invariant
from coterie.sim.plans.values import ABSENT, Unordered, entry_of, previews, read_value, to_plain
from coterie.sim.simulation import Simulation
from coterie.sim.value_paths import NESTABLE_TYPES, ValuePath, values_equal

EXPECTED = Invariant("expected", "an `expect` step must match the value of its node")


def check_arguments(given: Mapping[str, Any]) -> None:
    """Raise `SimError` if the arguments of an `expect` step conflict."""
    if ("value" in given) == given.get("absent", False):
        raise SimError("expect requires either value or absent = true")
    if given.get("path") and given.get("type", "ormap") not in NESTABLE_TYPES:
        raise SimError(f"expect: a {given['type']} cannot be nested in a map; omit path")


def check_expectation(sim: Simulation, given: Mapping[str, Any]) -> None:
    """Raise `InvariantViolation` unless the `expect` step with the arguments `given` holds."""
    node = sim[given["node"]]
    expected = given.get("value", ABSENT)
    target = ValuePath(given.get("type", ""), given["name"], given.get("path", ""))
    keys = target.path.split("/") if target.path else []
    keys += [given["key"]] if "key" in given else []
    subject = f"{'/'.join([target.name, *keys])}: expected"
    try:
        typed = to_plain(target.open(node)) if target.kind else ABSENT
        actual = reduce(entry_of, keys, read_value(node, target.name))
    except (SimError, CrdtError) as error:
        reason = error if node.running else f"{node.name} is down"
        sim.raise_violation(
            EXPECTED, node.name, f"{subject} {previews([expected])[0]}, but {reason}"
        )
    # A disabled flag or an empty set is not stored, but an application can still read it.
    if actual is ABSENT and expected is not ABSENT and "key" not in given:
        actual = typed
    if not is_match(actual, expected):
        if isinstance(actual, Unordered) and isinstance(expected, list):
            expected = sorted(expected, key=repr)
        wanted, found = previews([expected, actual])
        sim.raise_violation(EXPECTED, node.name, f"{subject} {wanted}, got {found}")


def is_match(actual: Any, expected: Any) -> bool:
    """Compare plain data. The order of an `Unordered` does not matter, and true is not 1."""
    if isinstance(actual, dict) and isinstance(expected, dict):
        return actual.keys() == expected.keys() and all(
            is_match(actual[key], expected[key]) for key in actual
        )
    if not isinstance(actual, list) or not isinstance(expected, list):
        is_same_kind = isinstance(actual, bool) == isinstance(expected, bool)
        return is_same_kind and values_equal(actual, expected)
    if isinstance(actual, Unordered):
        return all(any(is_match(a, e) for e in expected) for a in actual) and all(
            any(is_match(a, e) for a in actual) for e in expected
        )
    return len(actual) == len(expected) and all(map(is_match, actual, expected, strict=False))
