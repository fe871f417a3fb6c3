"""Converts the state in pickles of earlier releases to the attributes that the classes have today.

A pickle has the module and name of a class, which `old_names.py` resolves, and the state of an
instance, which `restore_state` assigns. `crdt/core/old_pickles.py` converts values and deltas.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import MISSING, fields, is_dataclass
from typing import Any

CONSTRUCTED_CLASSES = ("CausalContext", "HybridClock")
"""The classes whose constructors supply the attributes that an old pickle lacks."""


def restore_state(instance: Any, state: Any, added_fields: Mapping[str, str]) -> None:
    """Assign the pickled `state` of any release to the empty `instance`."""
    if is_dataclass(type(instance)):
        attributes = _dataclass_attributes(type(instance), state, added_fields)
    else:
        attributes = attributes_in(state)
    for cls in type(instance).__mro__:
        if cls.__name__ in CONSTRUCTED_CLASSES and cls.__module__.startswith("coterie."):
            vars(cls)["__init__"](instance)
    assign(instance, attributes)


def assign(instance: object, attributes: Mapping[str, Any]) -> None:
    """Set `attributes`, even if `instance` is frozen."""
    for name, value in attributes.items():
        object.__setattr__(instance, name, value)


def attributes_in(state: Any) -> dict[str, Any]:
    """Return the attributes in the default state of an object with slots."""
    if isinstance(state, dict):
        # A subclass has defined `__getstate__`.
        return state
    dictionary, slots = state
    return {**(dictionary or {}), **slots}


def _dataclass_attributes(
    cls: Any, values: list[Any], added_fields: Mapping[str, str]
) -> dict[str, Any]:
    """Name the `values` of a dataclass with slots, which a pickle lists by position.

    If the pickle is n values short, it predates the last n additions, which get their defaults.
    """
    added = next(
        added_fields[base.__name__] for base in cls.__mro__ if base.__name__ in added_fields
    )
    newest_first = added.split()[::-1]
    absent = newest_first[: len(fields(cls)) - len(values)]
    present = [field.name for field in fields(cls) if field.name not in absent]
    defaults = {
        field.name: field.default if field.default_factory is MISSING else field.default_factory()
        for field in fields(cls)
        if field.name in absent
    }
    return dict(zip(present, values, strict=True)) | defaults
