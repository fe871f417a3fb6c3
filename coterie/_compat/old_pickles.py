"""Converts the state in pickles of earlier releases to the attributes that the classes have today.

A pickle has the module and name of a class, which `old_names.py` resolves, and the state of an
instance, which `restore_state` assigns. This module is imported only when such a state is loaded.
"""

from __future__ import annotations

from dataclasses import MISSING, fields, is_dataclass
from functools import cached_property
from typing import Any

from coterie._compat.old_names import ADDED_FIELDS
from coterie.crdt import CausalContext, Delta, HybridClock, Replicated
from coterie.crdt.core.fragment import Entry, Fragment, KeyContext
from coterie.crdt.core.values import DELETED


def restore_state(instance: Any, state: Any) -> None:
    """Assign the pickled `state` of any release to the empty `instance`."""
    if is_dataclass(type(instance)):
        attributes = _dataclass_attributes(type(instance), state)
    else:
        attributes = _attributes(state)
    for cls in HybridClock, CausalContext:
        if isinstance(instance, cls):
            # The constructor supplies the attributes that the pickle lacks.
            cls.__init__(instance)  # type: ignore[arg-type]
    if isinstance(attributes.get("_kernel"), PickledKernel):
        attributes = _value_attributes(type(instance), attributes)
    elif isinstance(instance, Delta) and "_event" in attributes:
        attributes = _delta_attributes(attributes)
    for name, value in attributes.items():
        object.__setattr__(instance, name, value)


def _attributes(state: Any) -> dict[str, Any]:
    """Return the attributes in the default state of an object with slots."""
    if isinstance(state, dict):
        # A subclass has defined `__getstate__`.
        return state
    dictionary, slots = state
    return {**(dictionary or {}), **slots}


def _dataclass_attributes(cls: Any, values: list[Any]) -> dict[str, Any]:
    """Name the `values` of a dataclass with slots, which a pickle lists by position.

    If the pickle is n values short, it predates the last n additions, which get their defaults.
    """
    added = next(
        ADDED_FIELDS[base.__name__] for base in cls.__mro__ if base.__name__ in ADDED_FIELDS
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


def config_from_settings(settings: dict[str, Any]) -> object:
    """Rebuild a `Config` of release 0.2.0."""
    from coterie.node.configuration.config import Config

    return Config(**settings)


# Replicated values and deltas. Release 0.1.0 pickled them with all their internals.


class PickledInternals:
    """Receives the attributes of an internal object whose class no longer exists."""


class PickledKernel:
    """Receives the attributes of a kernel: the object that holds the data of a replicated value."""

    schema: type[Replicated]
    replica: str
    clock: HybridClock
    context: CausalContext
    entries: dict[bytes, Entry]
    extra: dict[bytes, CausalContext]

    # The pickled key index refers to these two methods. The index is discarded.
    _shown = None
    _steps = None

    @cached_property
    def value(self) -> Replicated:
        """A value with the same replica name, clock and data, which nested values share."""
        key_contexts = {
            key: KeyContext(beyond=beyond)
            for key, extra in self.extra.items()
            if (beyond := extra.ahead_of(self.context))
        }
        value = self.schema(self.replica, clock=self.clock)
        state = Fragment(self.entries, self.context, key_contexts, complete=True)
        value._join(_with_shared_sentinel(state))
        return value


def _value_attributes(cls: type[Replicated], old: dict[str, Any]) -> dict[str, Any]:
    outermost = old["_kernel"].value
    view = cls.view_of(outermost._kernel, old["_prefix"], old["_root"])
    view._lock = outermost._lock
    view._outermost = outermost if old["_prefix"] else None
    return _attributes(object.__getstate__(view))


def _delta_attributes(old: dict[str, Any]) -> dict[str, Any]:
    key = old["_key"]
    fragments = old["_parts"]
    # The delta of a single update kept only what it needed to build its fragment later.
    if old["_event"] is not None:
        entry, counter, base = old["_event"]
        known = base.context.copy()
        known.add_span(base.replica, min(known.last(base.replica) + 1, counter), counter)
        removal = {key: KeyContext(covered=((base.replica, counter, counter),))}
        fragments = [Fragment({key: entry}, known) if entry else Fragment({}, known, removal)]
    delta = Delta(old["kind"], tuple(map(_with_shared_sentinel, fragments)))
    return _attributes(delta.__getstate__())


def _with_shared_sentinel(fragment: Fragment) -> Fragment:
    """Replace the copies of `DELETED` in `fragment`, because the types compare it by identity."""
    entries = {
        key: tuple(
            (stamp, replica, counter, DELETED if type(payload) is type(DELETED) else payload)
            for stamp, replica, counter, payload in entry
        )
        for key, entry in fragment.entries.items()
    }
    return fragment._replace(entries=entries)
