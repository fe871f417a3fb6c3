"""Locates the replicated values that plan steps modify, by name and by path within a map."""

from collections.abc import Mapping
from math import isnan
from typing import Any, NamedTuple, Protocol

from coterie.crdt import ORMap, Replicated
from coterie.crdt.core.schema import TYPES

TYPES_BY_NAME: Mapping[str, type[Replicated]] = {kind.NAME: kind for kind in TYPES.values()}
"""All replicated types, by name."""

NESTABLE_TYPES = frozenset(kind.NAME for kind in ORMap.INSIDE.values())
"""The names of the types that can be nested in an `ORMap`."""


class ValueSource(Protocol):
    """An object that holds named values, such as a node handle or a peer."""

    def open_value[T: Replicated](self, name: str, kind: type[T]) -> T:
        """Return the value called `name`."""


class ValuePath(NamedTuple):
    """The type and location of a replicated value."""

    kind: str
    name: str
    path: str = ""
    """The keys within the map called `name`, joined by "/". Empty for a top-level value."""

    @property
    def label(self) -> str:
        """The name and the path, for use in messages."""
        return f"{self.name}/{self.path}" if self.path else self.name

    def open(self, source: ValueSource) -> Any:
        """Return the live value. Raise `CrdtError` if the value exists with a different type."""
        if not self.path:
            return source.open_value(self.name, TYPES_BY_NAME[self.kind])
        *outer, last = self.path.split("/")
        parent = source.open_value(self.name, ORMap)
        for key in outer:
            parent = parent.map(key)
        return getattr(parent, "map" if self.kind == ORMap.NAME else self.kind)(last)

    def contains(self, other: ValuePath, key: str) -> bool:
        """Return whether `other` is at or below `key` of this map."""
        prefix = f"{self.path}/{key}" if self.path else key
        return self.name == other.name and f"{other.path}/".startswith(f"{prefix}/")


def values_equal(left: Any, right: Any) -> bool:
    """Compare plain data like `==`, except that NaN equals NaN."""
    if left == right:
        return True
    if isinstance(left, float) and isinstance(right, float):
        return isnan(left) and isnan(right)
    if isinstance(left, Mapping) and isinstance(right, Mapping):
        return left.keys() == right.keys() and all(
            values_equal(left[key], right[key]) for key in left
        )
    if isinstance(left, list | tuple) and isinstance(right, list | tuple):
        return len(left) == len(right) and all(map(values_equal, left, right, strict=False))
    return False
