"""An optimized observed-remove set (add-wins, without tombstones), and an enable-wins flag.

Each element is a leaf whose key is the encoded element and which needs no payload. An add replaces
the dots it has seen with a new dot, and a remove drops them. An add therefore survives any remove
that has not seen it.

`EWFlag` is the same structure with at most one element, stored under the empty key.

References: Bieniusa et al., "An optimized conflict-free replicated set" (2012); Almeida, Shoker,
Baquero, "Delta state replicated data types" (2018), section 7.3.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import timedelta

from .errors import CrdtError
from .expiry import latest_value
from .fragment import Payload
from .keys import after_prefix
from .mutation_lock import mutator
from .replicated import Delta, Replicated
from .schema import Kind
from .values import (
    DELETED,
    Value,
    check_element,
    element_to_key,
    key_to_element,
    parse_expiring,
)


class ORSet(Replicated):
    """An observed-remove set, in which an add wins over a concurrent remove.

    Elements are plain values and are compared by type and value. Lists become tuples, and dicts are
    not allowed.

    >>> a = ORSet("a")
    >>> delta = a.add("milk")
    >>> b = a.fork("b")
    >>> delta = a.remove("milk")
    >>> delta = b.add("milk")  # Concurrent with the remove.
    >>> a.merge(b), "milk" in a
    (True, True)
    """

    KIND = 7
    NAME = "set"
    __slots__ = ()

    @mutator()
    def add(self, element: Value, ttl: float | timedelta | None = None) -> Delta:
        """Add `element`, and return the delta.

        Args:
            element: The element to add.
            ttl: Seconds until this add expires. By default it never expires.

        Raises:
            TypeError: `element` or `ttl` has an unsupported type.
            ValueError: `element` is too large or too deeply nested, or `ttl` is out of range.
        """
        key = self._prefix + element_to_key(element)
        return self._write(key, None if ttl is None else self._expiring_payload(key, b"", ttl))

    @mutator()
    def remove(self, element: Value) -> Delta:
        """Remove `element`, and return the delta.

        Raises:
            KeyError: `element` is not in the set.
        """
        key = element_to_key(element)
        if not self._has(key):
            raise KeyError(element)
        return self._change([], [self._prefix + key])

    @mutator()
    def discard(self, element: Value) -> Delta:
        """Remove `element` if it is present, and return the delta."""
        key = element_to_key(element)
        return self._change([], [self._prefix + key] if self._has(key) else [])

    @mutator()
    def clear(self) -> Delta:
        """Remove every element that this replica has seen, and return the delta."""
        return self._change([], [self._prefix + key for key in self._keys()])

    def __contains__(self, element: Value) -> bool:
        try:
            return self._has(element_to_key(element))
        except (TypeError, ValueError):
            # An invalid element cannot be in the set.
            return False

    def _has(self, key: bytes) -> bool:
        return latest_value(self._entry(key), self.clock) is not DELETED

    def __len__(self) -> int:
        return self._kernel.count(self._prefix)

    def __iter__(self) -> Iterator[Value]:
        """Iterate over a snapshot of the elements, in an order that all replicas share."""
        return map(key_to_element, self._keys())

    def walk(self) -> Iterator[Value]:
        """Iterate over the elements in pages instead of taking a snapshot.

        This suits slow consumers. Elements added or removed during iteration may or may not appear.
        """
        low = self._prefix
        keys = self._kernel.key_index.walk(low, after_prefix(low))
        return (key_to_element(key[len(low) :]) for key in keys)

    @property
    def value(self) -> frozenset[Value]:
        """The elements. Elements that Python considers equal, such as `1` and `True`, collapse."""
        return frozenset(self)

    @classmethod
    def check_key(cls, key: bytes) -> Kind:
        """Validate an untrusted key, which must be the canonical encoding of an element."""
        check_element(key)
        return cls

    @classmethod
    def check_payload(cls, payload: Payload) -> Payload:
        """Validate an untrusted payload, which must be None or a bare expiry time."""
        if payload is None:
            return None
        match parse_expiring(payload):
            case (_, b"") as expiring:
                return expiring
        raise CrdtError("malformed set")


class EWFlag(Replicated):
    """An enable-wins flag: a boolean in which an enable wins over a concurrent disable.

    >>> a = EWFlag("a")
    >>> delta = a.enable()
    >>> b = a.fork("b")
    >>> delta = a.disable()
    >>> delta = b.enable()  # Concurrent with the disable.
    >>> a.merge(b), a.value
    (True, True)
    """

    KIND = 4
    NAME = "flag"
    __slots__ = ()

    @mutator()
    def enable(self) -> Delta:
        """Enable the flag, and return the delta."""
        return self._write(self._prefix, None)

    @mutator()
    def disable(self) -> Delta:
        """Undo every enable that this replica has seen, and return the delta."""
        return self._change([], [self._prefix] if self.value else [])

    @property
    def value(self) -> bool:
        """Whether the flag is enabled."""
        return bool(self._entry(b""))

    def __bool__(self) -> bool:
        return self.value

    @classmethod
    def check_payload(cls, payload: Payload) -> Payload:
        """Validate an untrusted payload. It must be None, since any write enables the flag."""
        if payload is not None:
            raise CrdtError("malformed flag")
        return None
