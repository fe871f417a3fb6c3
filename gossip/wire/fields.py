"""Validators for message fields. Every field is validated before the protocol sees it."""

from collections.abc import Callable
from functools import lru_cache
from typing import Any

from coterie.gossip.member import MEMBER_CACHE_SIZE, is_name

U32 = 2**32 - 1
U64 = 2**64 - 1

Field = Callable[[Any], Any]
"""Returns a field's validated value, or raises `ValueError`."""


def reject_map(_: Any) -> Any:
    """Reject any msgpack map. Use this as the unpacker's `object_pairs_hook`.

    No message contains a map, and a frame full of empty maps would take eighty times its size in
    memory.
    """
    raise ValueError


def integer(limit: int, minimum: int = 0) -> Field:
    """Return a validator for integers from `minimum` to `limit`. Booleans are rejected."""

    def field(value: Any) -> int:
        if type(value) is not int or not minimum <= value <= limit:
            raise ValueError
        return value

    return field


u64 = integer(U64)


def blob(value: Any) -> bytes:
    if type(value) is not bytes:
        raise ValueError
    return value


def blob_of(size: int) -> Field:
    """Return a validator for byte strings of exactly `size` bytes."""

    def field(value: Any) -> bytes:
        if type(value) is not bytes or len(value) != size:
            raise ValueError
        return value

    return field


def name(value: Any) -> str:
    if type(value) is not str or not is_name_cached(value):
        raise ValueError
    return value


is_name_cached = lru_cache(MEMBER_CACHE_SIZE)(is_name)


def tuple_of(item: Field, limit: int) -> Field:
    """Return a validator for tuples of at most `limit` elements, each validated by `item`."""

    def field(value: Any) -> tuple[Any, ...]:
        if type(value) is not tuple or len(value) > limit:
            raise ValueError
        return tuple([item(part) for part in value])

    return field


def pair(value: Any) -> tuple[str, str]:
    """Validate a tag, which is a pair of strings."""
    if type(value) is not tuple or tuple(map(type, value)) != (str, str):
        raise ValueError
    return value[0], value[1]
