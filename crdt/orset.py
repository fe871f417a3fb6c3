"""An optimised OR-set: of a concurrent add and remove, the add wins, and there are no tombstones.

Each element is a leaf without payload, whose key is the element. An add replaces the dots that it
has seen by a new one, a remove deletes them. So an add that a remove has not seen survives it.

An `EWFlag` is such a set of at most one element: its one leaf has an empty key.

References: Bieniusa et al., "An optimized conflict-free replicated set" (2012); Almeida, Shoker,
Baquero, "Delta state replicated data types" (2018), section 7.3.
"""

from __future__ import annotations

from collections.abc import Iterator

from .errors import CrdtError
from .expiry import latest
from .fragment import Payload
from .keys import after_prefix
from .mutation_lock import changes
from .replicated import Delta, Replicated
from .schema import Kind
from .values import DELETED, END_BYTES, Timed, Value, check_element, element_to_key, key_to_element


class ORSet(Replicated):
    """A set of plain values (no dicts; lists become tuples), compared by type and value.

    >>> a = ORSet("a")
    >>> change = a.add("milk")
    >>> b = a.fork("b")
    >>> change = a.remove("milk")
    >>> change = b.add("milk")  # concurrent: the remove has not seen this add
    >>> a.merge(b), "milk" in a
    (True, True)
    """

    KIND = 7
    NAME = "set"
    __slots__ = ()

    @changes()
    def add(self, element: Value, ttl: float | None = None) -> Delta:
        """Add an element; with `ttl`, for that many seconds. `TypeError` or `ValueError` for an
        element or time that cannot be carried.
        """
        key = self._prefix + element_to_key(element)
        return self._write(key, None if ttl is None else self._ending(key, b"", ttl))

    @changes()
    def remove(self, element: Value) -> Delta:
        """Remove an element; `KeyError` when it is not in the set."""
        key = element_to_key(element)
        if not self._has(key):
            raise KeyError(element)
        return self._change([], [self._prefix + key])

    @changes()
    def discard(self, element: Value) -> Delta:
        """Remove an element if it is in the set."""
        key = element_to_key(element)
        return self._change([], [self._prefix + key] if self._has(key) else [])

    @changes()
    def clear(self) -> Delta:
        """Remove every element that this replica has seen."""
        return self._change([], [self._prefix + key for key in self._keys()])

    def __contains__(self, element: Value) -> bool:
        try:
            return self._has(element_to_key(element))
        except (TypeError, ValueError):  # what cannot be carried cannot be in it
            return False

    def _has(self, key: bytes) -> bool:
        return latest(self._entry(key), self.clock) is not DELETED

    def __len__(self) -> int:
        return self._kernel.count(self._prefix)

    def __iter__(self) -> Iterator[Value]:
        """The elements, in a canonical order."""
        return map(key_to_element, self._keys())

    def walk(self) -> Iterator[Value]:
        """Like `iter`, for a slow reader: others may write in between. Elements that come or go
        meanwhile may be among these or not.
        """
        low = self._prefix
        keys = self._kernel.order.walk(low, after_prefix(low))
        return (key_to_element(key[len(low) :]) for key in keys)

    @property
    def value(self) -> frozenset[Value]:
        """The elements; those that are equal in Python (`1` and `True`) coincide."""
        return frozenset(self)

    @classmethod
    def check_key(cls, key: bytes) -> Kind:
        """The key is the canonical encoding of an element."""
        check_element(key)
        return cls

    @classmethod
    def check_payload(cls, payload: Payload) -> Payload:
        """There is at most an end: the element is the key."""
        if payload is not None and not (type(payload) is Timed and len(payload.data) == END_BYTES):
            raise CrdtError("malformed set")
        return payload


class EWFlag(Replicated):
    """A flag that every replica can enable and disable.

    >>> a = EWFlag("a")
    >>> change = a.enable()
    >>> b = a.fork("b")
    >>> change = a.disable()
    >>> change = b.enable()  # concurrent: the disabling has not seen it
    >>> a.merge(b), a.value
    (True, True)
    """

    KIND = 4
    NAME = "flag"
    __slots__ = ()

    @changes()
    def enable(self) -> Delta:
        """Enable the flag."""
        return self._write(self._prefix, None)

    @changes()
    def disable(self) -> Delta:
        """Disable the flag: remove every enable that this replica has seen."""
        return self._change([], [self._prefix] if self.value else [])

    @property
    def value(self) -> bool:
        """Whether the flag is enabled."""
        return bool(self._entry(b""))

    def __bool__(self) -> bool:
        return self.value

    @classmethod
    def check_payload(cls, payload: Payload) -> Payload:
        """There is no payload: the write itself enables the flag."""
        if payload is not None:
            raise CrdtError("malformed flag")
        return None
