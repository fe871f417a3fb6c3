"""Prefix compression for the bounds of key ranges.

The bounds are sorted, so adjacent bounds usually differ only in their last bytes. Each is encoded
as the length of the prefix it shares with its predecessor, followed by the remaining bytes.
"""

from collections.abc import Sequence

import msgpack

from coterie.crdt.core.keys import common_prefix_length

from .envelope import Dropped

MAX_SHARED_PREFIX_BYTES = 127
"""Maximum length of a shared prefix. This also limits how much a message expands when decoded. The
encoder repeats the rest of a longer prefix.
"""


def pack_bounds(bounds: Sequence[bytes]) -> bytes:
    """Encode sorted `bounds`. An empty last bound stands for the end of the key space."""
    parts: list[int | bytes] = []
    previous = b""
    for bound in bounds:
        shared = common_prefix_length(bound[:MAX_SHARED_PREFIX_BYTES], previous)
        parts += (shared, bound[shared:])
        previous = bound
    # The msgpack string type is one byte shorter per bound than the binary type.
    data: bytes = msgpack.packb(parts, use_bin_type=False)
    return data


def unpack_bounds(data: bytes, max_count: int) -> list[bytes]:
    """Decode up to `max_count` bounds. Raise `Dropped` if they are invalid or unsorted."""
    bounds: list[bytes] = []
    previous = b""
    try:
        parts = msgpack.unpackb(data, raw=True, max_array_len=2 * max_count, max_map_len=0)
        if type(parts) is not list:
            raise ValueError
        for shared, rest in zip(parts[::2], parts[1::2], strict=True):
            max_shared = min(MAX_SHARED_PREFIX_BYTES, len(previous))
            if type(shared) is not int or not 0 <= shared <= max_shared:
                raise ValueError
            bound = previous[:shared] + rest
            is_open_end = not bound and len(bounds) + 1 == len(parts) // 2
            if bound < previous and not is_open_end:
                raise ValueError
            bounds.append(bound)
            previous = bound
    except ValueError, TypeError, RecursionError, msgpack.UnpackException:
        raise Dropped("malformed") from None
    return bounds
