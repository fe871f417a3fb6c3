"""A compact encoding for sparse arrays of mostly small, non-negative integers.

The array is split into runs of equal values. Each run is its value plus one, and then its length,
both in the Elias gamma code: a number of n bits follows n - 1 zero bits. Unlike zlib, the encoding
is the same on every platform, which keeps simulations reproducible.
"""

from collections.abc import Iterator, Mapping
from itertools import groupby

from .errors import CrdtError

MAX_VALUE = 2**63 - 1
"""Maximum value. The values are counters of dots and totals, which have the same limit."""

MAX_BYTES_PER_VALUE = 16
"""The size of the worst case, a run of one `MAX_VALUE`: 127 bits, and one bit for the length."""


def encode_runs(values: Mapping[int, int]) -> bytes:
    """Encode an array, given its values by index. The missing values are 0."""
    array = [values.get(index, 0) for index in range(max(values, default=-1) + 1)]
    numbers = (number for value, run in groupby(array) for number in (value + 1, len(list(run))))
    bits = "".join([f"{number:b}".zfill(2 * number.bit_length() - 1) for number in numbers])
    size = (len(bits) + 7) // 8
    return int(bits.ljust(8 * size, "0") or "0", 2).to_bytes(size, "big")


def decode_runs(data: bytes, max_length: int) -> dict[int, int]:
    """Return the non-zero values of an untrusted array, by index.

    Raises:
        CrdtError: `data` is malformed, or the array is longer than `max_length`.
    """
    if len(data) > MAX_BYTES_PER_VALUE * max_length:
        raise CrdtError(f"malformed array: {len(data)} bytes are too many for {max_length} values")
    values: dict[int, int] = {}
    start = 0
    numbers = _read_numbers(data)
    for number in numbers:
        value = number - 1
        end = start + next(numbers, 0)
        if not start < end <= max_length or value > MAX_VALUE:
            raise CrdtError(f"malformed array: the run at index {start} is out of range")
        if value:
            values.update(dict.fromkeys(range(start, end), value))
        start = end
    return values


def _read_numbers(data: bytes) -> Iterator[int]:
    bits = f"{int.from_bytes(data, 'big'):b}".zfill(8 * len(data))
    position = 0
    while (first_one := bits.find("1", position)) >= 0:
        position = 2 * first_one - position + 1
        if position > len(bits):
            raise CrdtError("malformed array: the last number is truncated")
        yield int(bits[first_one:position], 2)
