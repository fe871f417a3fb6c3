"""Paths: the keys of values within values.

A store, and a map of values, keep many named values in one kernel. The key of a leaf there is a
path: for each step the closed name (`keys.py`) and one byte for the type, then the leaf's own key
within the value:

    name type (name type …) leaf

All keys of a value begin with the steps to it, its *section*. A name has one type, unless two
replicas created it concurrently with two; then both sections exist side by side.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple

from .errors import CrdtError
from .key_index import KeyOrder
from .keys import after_prefix, close, decode_key, encode_key, split
from .schema import TYPES, Kind

MAX_PATH_BYTES = 16 * 1024
"""The greatest length of a section: room for thousands of steps, and a few datagrams carry it."""


class Step(NamedTuple):
    """One step of a path."""

    name: bytes
    """The encoded name."""
    kind: Kind
    end: int
    """The offset in the path at which the next step, or the leaf's own key, begins."""


def section(prefix: bytes, name: str | bytes, kind: Kind) -> bytes:
    """The section of a value: the prefix of all its keys. `TypeError` or `ValueError` for a name
    that cannot be encoded.
    """
    path = prefix + close(encode_key(name)) + bytes([kind.KIND])
    if len(path) > MAX_PATH_BYTES:
        raise ValueError(f"a path of {len(path)} bytes is longer than {MAX_PATH_BYTES}")
    return path


def walk(path: bytes, types: Mapping[int, Kind]) -> Iterator[Step]:
    """The steps of a path whose first step has one of `types`; `CrdtError` when it is malformed."""
    end = 0
    while types and end < len(path):
        name, after = split(path, end)
        kind = types.get(path[after]) if after < len(path) else None
        if kind is None or after >= MAX_PATH_BYTES:
            raise CrdtError("malformed path")
        end = after + 1
        yield Step(name, kind, end)
        types = kind.INSIDE


def leaf_type(path: bytes, types: Mapping[int, Kind] = TYPES) -> Kind:
    """The type of the value that a valid path leads to."""
    # Not by `walk`: sorting asks for the type of each key. Most are a name without zero bytes, the
    # type, and the leaf.
    end, kind = path.find(b"\0"), None
    if path[end + 1] == 1:
        kind = types[path[end + 2]]
        if not kind.INSIDE:
            return kind
    end, kind = 0, None
    while types and end < len(path):
        _, after = split(path, end)
        kind = types[path[after]]
        end, types = after + 1, kind.INSIDE
    assert kind is not None, "a path has a step"
    return kind


def check(path: bytes, types: Mapping[int, Kind]) -> Kind:
    """The type of the leaf under an untrusted path; `CrdtError` when it is malformed."""
    step = None
    for step in walk(path, types):
        decode_key(step.name)
    if step is None or step.kind.INSIDE:
        raise CrdtError("malformed path: it leads to no leaf")
    return step.kind.check_key(path[step.end :])


def require_type(order: KeyOrder, path: bytes, types: Mapping[int, Kind]) -> None:
    """`CrdtError` when a name in the path exists, but not with the type that the path gives it."""
    for name, kind, end in walk(path, types):
        named = path[: end - 1]
        if not order.count(path[:end]) and order.count(named):
            found = " and a ".join(there.NAME for there in kinds(order, named))
            raise CrdtError(f"{decode_key(name)!r} is a {found}, not a {kind.NAME}")


def kinds(order: KeyOrder, named: bytes) -> Iterator[Kind]:
    """The types with which a name exists; `named` is its path without the byte for the type."""
    for number in sorted(TYPES):
        if order.count(named + bytes([number])):
            yield TYPES[number]


def sections(order: KeyOrder, prefix: bytes, start: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
    """The names directly after `prefix` that begin with `start`, in order, each with the section of
    its value. A name with several types comes once for each.
    """
    at: bytes | None = prefix + start
    while at is not None and (key := order.first(at, prefix + start)) is not None:
        name, end = split(key, len(prefix))
        yield name, key[: end + 1]
        at = after_prefix(key[: end + 1])
