"""Loads the values and deltas that release 0.1.0 pickled with all their internals."""

from __future__ import annotations

from functools import cached_property
from typing import Any

from coterie._compat.old_pickles import assign, attributes_in

from .clock import HybridClock
from .context import CausalContext
from .fragment import Entry, Fragment, KeyContext
from .values import DELETED


class PickledInternals:
    """Receives the attributes of an internal object whose class no longer exists."""


class PickledKernel:
    """Receives the attributes of a kernel: the object that holds the data of a replicated value."""

    schema: Any
    replica: str
    clock: HybridClock
    context: CausalContext
    entries: dict[bytes, Entry]
    extra: dict[bytes, CausalContext]

    # The pickled key index refers to these two methods. The index is discarded.
    _shown = None
    _steps = None

    @cached_property
    def value(self) -> Any:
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


def restore_value(value: object, state: Any) -> None:
    """Assign the pickled `state` of any release to the `Replicated` instance `value`."""
    attributes = attributes_in(state)
    if isinstance(attributes.get("_kernel"), PickledKernel):
        attributes = _value_attributes(type(value), attributes)
    assign(value, attributes)


def restore_delta(delta: object, state: Any) -> None:
    """Assign the pickled `state` of any release to the empty `delta`."""
    attributes = attributes_in(state)
    if "_event" in attributes:
        attributes = _delta_attributes(type(delta), attributes)
    assign(delta, attributes)


def _value_attributes(cls: Any, old: dict[str, Any]) -> dict[str, Any]:
    outermost = old["_kernel"].value
    view = cls.view_of(outermost._kernel, old["_prefix"], old["_root"])
    view._lock = outermost._lock
    view._outermost = outermost if old["_prefix"] else None
    return attributes_in(object.__getstate__(view))


def _delta_attributes(cls: Any, old: dict[str, Any]) -> dict[str, Any]:
    key = old["_key"]
    fragments = old["_parts"]
    # The delta of a single update kept only what it needed to build its fragment later.
    if old["_event"] is not None:
        entry, counter, base = old["_event"]
        known = base.context.copy()
        known.add_span(base.replica, min(known.last(base.replica) + 1, counter), counter)
        removal = {key: KeyContext(covered=((base.replica, counter, counter),))}
        fragments = [Fragment({key: entry}, known) if entry else Fragment({}, known, removal)]
    delta = cls(old["kind"], tuple(map(_with_shared_sentinel, fragments)))
    return attributes_in(delta.__getstate__())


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
