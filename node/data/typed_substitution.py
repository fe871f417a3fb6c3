"""Replaces the instances of other classes in a typed value with instances of the declared ones.

For example, an application writes an `Order` whose field `user: User` holds a `UserRow`. The caller
validates `to_input(order)`, and `substitute` takes only the `User` from the result. `SchemaFacts`
lists the declared classes, and `Comparison` finds the places that hold another class.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from copy import copy
from enum import Enum
from typing import Any

from pydantic import RootModel

from coterie.node.data.typed_comparison import (
    SEQUENCES,
    Comparison,
    field_values,
    fields_of,
    is_record,
)
from coterie.node.data.typed_schema import SchemaFacts


def to_input(value: Any, facts: SchemaFacts) -> Any:
    """Return `value` with dictionaries in place of objects, so that pydantic can validate it."""
    if isinstance(value, RootModel):
        return to_input(value.root, facts)
    if isinstance(value, Enum):
        return value if isinstance(value, facts.classes) else value.value
    if isinstance(value, Mapping):
        return {key: to_input(item, facts) for key, item in value.items()}
    if isinstance(value, facts.classes):
        return to_input(field_values(value), facts)
    if is_record(value, facts):
        return to_input(field_values(value, facts.field_names), facts)
    if isinstance(value, (*SEQUENCES, set, frozenset)):
        return [to_input(item, facts) for item in value]
    return value


def substitute(value: Any, validated: Any, comparison: Comparison) -> Any:
    """Return a copy of `value` that takes its parts of another class from `validated`.

    All other parts are kept, so that they are not coerced. If there is nothing to replace, the
    result is `value` itself.
    """
    if not comparison.has_any_wrong_class(comparison.differences(value, validated)):
        return value
    if comparison.has_wrong_class(value, validated) or isinstance(value, set | frozenset):
        return validated
    if isinstance(value, SEQUENCES):
        items = [substitute(a, b, comparison) for a, b in zip(value, validated, strict=True)]
        if isinstance(value, deque):
            return deque(items, value.maxlen)
        return getattr(value, "_make", type(value))(items)
    result = copy(value)
    if isinstance(value, Mapping):
        for key, item in value.items():
            result[key] = substitute(item, validated.get(key), comparison)
    else:
        ours, theirs = field_values(value), field_values(validated)
        for name in fields_of(type(value)) & ours.keys():
            # The class may be frozen.
            object.__setattr__(result, name, substitute(ours[name], theirs.get(name), comparison))
    return result
