"""Plain data as values: copied in and copied out, with one encoding for equal values.

A value is anything that msgpack carries: None, bool, int from -2**63 to 2**64-1, float, str, bytes,
list, and dict with str or bytes keys. A replica keeps it *normalised* (tuples as lists, dict keys
in order), so equal values have equal bytes, and as a copy, so a caller's later change of a list
does not change the replica.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import msgpack

from . import keys
from .errors import CrdtError

Value = Any
"""Plain data, as described at the top of this module."""

MAX_VALUE_BYTES = 16 * 1024 * 1024
"""The greatest size of an encoded value: some 15,000 datagrams carry it."""

MAX_ELEMENT_BYTES = 4096
"""The greatest size of an encoded set element. It is small because elements are keys."""

MAX_DEPTH = 64
"""The greatest number of lists and dicts within each other. It bounds the recursion where a value
is copied. Versions with different limits would refuse each other's values.
"""

DELETED = msgpack.ExtType(0, b"")
"""The payload of a deleted entry of a map: always this one object, which no user can store."""

REMOVED = msgpack.ExtType(1, b"")
"""The payload of a removal that a store keeps beside the writes of its key: always this object."""

TIMED, END_BYTES = 2, 6
"""The extension of msgpack for a payload with an end, and the size of that end in it."""


class Timed(msgpack.ExtType):
    """The payload of a write that ends: when, in tenths of a second since 1970, and its content."""

    __slots__ = ()

    @classmethod
    def of(cls, end: int, content: bytes) -> Timed:
        """The payload that ends at `end`, with an encoded value, or with nothing."""
        return cls(TIMED, end.to_bytes(END_BYTES, "big") + content)

    @property
    def end(self) -> int:
        """When it ends."""
        return int.from_bytes(self.data[:END_BYTES], "big")

    @property
    def value(self) -> Value:
        """A copy of the value; None when there is nothing beside the end."""
        content = self.data[END_BYTES:]
        return unpack(content) if content else None


class Ended(Timed):
    """The same payload, with equal bytes, when its end has passed by the clock of a replica."""

    __slots__ = ()


ENDING = frozenset((Timed, Ended))
"""The types of the payloads with an end."""

SCALARS = frozenset((type(None), bool, int, float, str, bytes))
"""The types whose values are immutable and already normalised."""

SMALL_TEXT = MAX_VALUE_BYTES // 4
"""A text with fewer characters is within `MAX_VALUE_BYTES`: UTF-8 takes at most 4 bytes for one."""

_SMALL = frozenset((type(None), bool, float))
_CONTAINERS = (list, dict)

_MIN_INT, _MAX_INT = -(2**63), 2**64 - 1


def normalise(value: Value) -> Value:
    """A normalised copy of `value`. `TypeError` for a type that cannot be carried, `ValueError` for
    a size, depth or integer out of range.
    """
    if type(value) is str and value.isascii() and len(value) <= MAX_VALUE_BYTES:
        return value
    normal = _Copy("a value", MAX_VALUE_BYTES).of(value, MAX_DEPTH)
    if type(normal) in _CONTAINERS and len(pack(normal)) > MAX_VALUE_BYTES:
        raise ValueError(f"a value of {len(pack(normal))} bytes is larger than {MAX_VALUE_BYTES}")
    return normal


_NO_COPY: tuple[Value, int, int] = (None, 0, MAX_DEPTH + 1)


class _Copy:
    """A copy of a value that stops as soon as the value is too large to be carried.

    Every item counts as one byte at least, so the walk also ends in a list that contains itself. A
    list that is in a million places is copied once, and counts for each.
    """

    __slots__ = ("_copies", "_left", "_limit", "_what")

    def __init__(self, what: str, limit: int) -> None:
        self._what = what
        self._limit = self._left = limit
        self._copies: dict[int, tuple[Value, int, int]] = {}
        """The copies of lists and dicts by the identities of these: what each counts beside its own
        byte, and the levels that it might have.
        """

    def of(self, value: Value, depth: int) -> Value:
        """The copy of a part that may have `depth` levels of lists and dicts."""
        kind = type(value)
        self._take(1)
        if kind in _SMALL:
            return value
        if kind is int:
            if not _MIN_INT <= value <= _MAX_INT:
                why = "an integer outside -2**63..2**64-1 cannot be carried"
                raise ValueError(f"{why}; try: str(value)")
            return value
        if kind is str or kind is bytes:
            self._take((len(value) if kind is bytes else len(value.encode())) - 1)
            return value
        if kind not in (list, tuple, dict):
            raise TypeError(f"{self._what} {unfit(value)}")
        if depth == 0:
            raise ValueError(
                f"{self._what} nested deeper than {MAX_DEPTH} levels cannot be carried"
            )
        if len(value) > self._left:
            self._take(len(value))  # each item has a byte
        copy, size, levels = self._copies.get(id(value), _NO_COPY)
        if levels <= depth:
            self._take(size)
            return copy
        left = self._left
        if kind is dict:
            if self._what == "an element":
                why = "a dict cannot be an element of a set"
                raise TypeError(f"{why}; try: a map, or json.dumps(element, sort_keys=True)")
            copy = {key: self.of(value[key], depth - 1) for key in _in_order(value)}
        else:
            copy = [self.of(item, depth - 1) for item in value]
        self._copies[id(value)] = copy, left - self._left, depth
        return copy

    def _take(self, size: int) -> None:
        self._left -= size
        if self._left < 0:
            raise ValueError(f"{self._what} is larger than {self._limit} bytes")


INSTEAD = {
    "isoformat": "value.isoformat()",  # datetime, date, time
    "total_seconds": "value.total_seconds()",
    "_asdict": "value._asdict()",
    "model_dump": 'value.model_dump(mode="json")',  # pydantic
    "__dataclass_fields__": "dataclasses.asdict(value)",
    "tolist": "value.tolist()",  # numpy, array
    "keys": "dict(value)",
}
"""What to write in place of an object with such an attribute."""

BASES = {
    set: "sorted(value)",
    frozenset: "sorted(value)",
    bytearray: "bytes(value)",
    memoryview: "bytes(value)",
    str: "str(value)",
    int: "int(value)",
    float: "float(value)",
    bytes: "bytes(value)",
    list: "list(value)",
    tuple: "list(value)",
    dict: "dict(value)",
}
"""The same for its type, or one that this is derived from."""


def unfit(value: object) -> str:
    """Why a value of this type is refused, and what to store in its place."""
    kind = type(value)
    found = ["value.value"] if hasattr(kind, "__members__") else []  # an enumeration
    found += [text for name, text in INSTEAD.items() if hasattr(kind, name)]
    found += [text for base, text in BASES.items() if issubclass(kind, base)]
    data = "plain data is text, numbers, bytes, True, None, and lists and dicts of these"
    return f"of type {kind.__name__} cannot be carried ({data}); try: {[*found, 'str(value)'][0]}"


def _in_order(mapping: dict[Any, Any]) -> list[str | bytes]:
    for key in mapping:
        if type(key) is not str and type(key) is not bytes:
            raise TypeError(f"a dict key {keys.unfit(key)}")
        if type(key) is str:
            key.encode()  # a lone surrogate is a ValueError here, not later on the wire
    return sorted(mapping, key=lambda key: (type(key) is bytes, key))


def check_value(value: Value) -> Value:
    """An untrusted value, normalised; `CrdtError` when it is malformed."""
    try:
        return normalise(value)
    except (TypeError, ValueError) as error:
        raise CrdtError(f"malformed value: {error}") from None


def check_timed(payload: Timed) -> Timed:
    """An untrusted payload with an end and a value, normalised, or `CrdtError`."""
    return Timed.of(payload.end, pack(check_value(payload.value)))


def detached(value: Value) -> Value:
    """A copy for a reader, so that changing it does not change the replica."""
    if type(value) is list:
        return [detached(item) for item in value]
    if type(value) is dict:
        return {key: detached(item) for key, item in value.items()}
    return value


def pack(value: Value) -> bytes:
    """The bytes of a normalised value; equal values give equal bytes."""
    data: bytes = msgpack.packb(value)
    return data


def unpack(data: bytes, *, tuples: bool = False) -> Value:
    """Plain data from untrusted bytes; `CrdtError` when they are malformed. The size of `data`
    bounds what is allocated.
    """
    try:
        return msgpack.unpackb(data, use_list=not tuples, strict_map_key=True, ext_hook=_extension)
    except (ValueError, TypeError, msgpack.UnpackException, RecursionError) as error:
        raise CrdtError(f"malformed bytes: {type(error).__name__}") from None


def unpack_all(items: Collection[bytes], each: int) -> list[Value]:
    """The plain data of many untrusted bytes, `each` values in each, in a quarter of the time."""
    many = b"\xdd" + (each * len(items)).to_bytes(4, "big") + b"".join(items)  # one array of all
    values: list[Value] = unpack(many)
    return values


def _extension(code: int, data: bytes) -> Value:
    for known in (DELETED, REMOVED):
        if (code, data) == known:
            return known
    if code == TIMED and len(data) >= END_BYTES:
        return Timed(code, data)
    raise ValueError("an extension of msgpack that has no meaning here")


def element_to_key(element: Value, most: int = MAX_ELEMENT_BYTES) -> bytes:
    """The key of a set element: its encoding, so that `1`, `1.0` and `True` are three elements. It
    may have more bytes where it is not kept.
    """
    data = pack(_Copy("an element", most).of(element, MAX_DEPTH))
    if len(data) > most:
        raise ValueError(f"an element of {len(data)} bytes is larger than {most}")
    return data


def key_to_element(key: bytes) -> Value:
    """The set element of a key: the inverse of `element_to_key`."""
    return unpack(key, tuples=True)


def check_element(key: bytes) -> None:
    """`CrdtError` unless an untrusted key is the canonical encoding of a set element."""
    try:
        canonical = element_to_key(unpack(key, tuples=True)) == key
    except (TypeError, ValueError):
        canonical = False
    if not canonical:
        raise CrdtError("malformed set element")
