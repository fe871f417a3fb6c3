"""Bounds of key ranges in few bytes: each without what it shares with the one before it.

They are in order, so neighbours mostly differ in their last bytes only.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgpack

from coterie.crdt.keys import common_bytes

from .envelope import Dropped

SHARED_MAX = 127
"""The most bytes that a bound shares with the one before it. It also bounds how much larger the
bounds can be in memory than in the message."""


def pack_bounds(bounds: Sequence[bytes]) -> bytes:
    """Bounds in order; an empty last one is the end of all keys."""
    parts: list[int | bytes] = []
    before = b""
    for bound in bounds:
        shared = common_bytes(bound[:SHARED_MAX], before)
        parts += (shared, bound[shared:])
        before = bound
    data: bytes = msgpack.packb(parts, use_bin_type=False)  # one byte less for each bound
    return data


def unpack_bounds(data: bytes, most: int) -> list[bytes]:
    """At most so many bounds, from an untrusted message; `Dropped` when they are malformed, or not
    in order.
    """
    bounds: list[bytes] = []
    before = b""
    try:
        parts = msgpack.unpackb(data, raw=True, max_array_len=2 * most, max_map_len=0)
        if type(parts) is not list:
            raise ValueError
        for shared, rest in zip(parts[::2], parts[1::2], strict=True):
            if type(shared) is not int or not 0 <= shared <= min(SHARED_MAX, len(before)):
                raise ValueError
            bound = before[:shared] + rest
            if bound < before and (bound or 2 * len(bounds) + 2 < len(parts)):
                raise ValueError
            bounds.append(bound)
            before = bound
    except (ValueError, TypeError, RecursionError, msgpack.UnpackException):
        raise Dropped("malformed") from None
    return bounds
